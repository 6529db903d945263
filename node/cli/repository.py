"""`bitnexus backup --repository`, and the options that name a repository or a point in it."""

from __future__ import annotations

import os
import re
import time
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.group import check_path

if TYPE_CHECKING:
    from bitnexus.consensus.block import Block
    from bitnexus.node.repository.check import CheckResult
    from bitnexus.node.repository.repository import Repository
    from bitnexus.storage.chain.store import ChainStore

LOCATION = "PATH|s3://BUCKET/PREFIX"
FromBackupOption = Annotated[
    str | None,
    typer.Option(
        metavar=LOCATION, help="Verify this backup or repository, and start from its blocks."
    ),
]
VerifiedRepositoryOption = Annotated[
    str | None,
    typer.Option(metavar=LOCATION, help="Verify a backup repository, without making a copy."),
]
BackupOfOption = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR",
        help="Verify the backup_repository of this data directory, and compare it with the chain.",
    ),
]
UntilOption = Annotated[
    str | None,
    typer.Option(
        metavar="BLOCK|TIME",
        help="Restore a repository only up to this block index or this time, inclusive. A time "
        "needs an offset, as in 2026-03-01T12:00:00Z.",
    ),
]


def checked_location(location: str, *, option: str) -> str:
    """Return a repository's location. Raises CommandError unless it is a path or an S3 URL."""
    from bitnexus.node.config import split_bucket

    try:
        if split_bucket(location) is not None:
            return location
    except ValueError as error:
        raise CommandError(f"{option}: {error}", ExitCode.USAGE) from error
    check_path(location, option, may_be_remote=False)
    return os.path.expanduser(location)  # noqa: PTH111 - Path raises for an unknown `~name`


def parse_until(text: str | None) -> int | datetime | None:
    """Parse `--until` as a block index or a time with an offset. Raises CommandError."""
    if text is None:
        return None
    if re.fullmatch(r"[0-9]{1,18}", text):
        return int(text)
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None:
        detail = "is neither a block index nor a time with an offset, such as 2026-03-01T12:00:00Z"
        raise CommandError(f"--until: {text!r} {detail}", ExitCode.USAGE)
    return moment


def back_up_to_repository(data_dir: Path, location: str, *, as_json: bool) -> None:
    """Append a data directory's new committed blocks to a repository, and check a part of it."""
    from bitnexus.node.api.serializers import time_text
    from bitnexus.node.cli.errors import cleaning_up
    from bitnexus.node.cli.export import chain_in, check_recovery_key, warn
    from bitnexus.node.cli.output import counted, print_result, progress_bar
    from bitnexus.node.offline.backup import committed_index, is_backup
    from bitnexus.node.offline.freshness import wait_until_current
    from bitnexus.node.repository.repository import open_repository
    from bitnexus.node.repository.writer import append_blocks, newest_block

    repository = open_repository(checked_location(location, option="--repository"))
    blocks = segments = size_bytes = 0
    with cleaning_up(), chain_in(data_dir) as chain:
        stale = None if is_backup(data_dir) else wait_until_current(chain, data_dir)
        through, cluster_id = committed_index(chain, data_dir), chain.cluster_id
        last = newest_block(repository, chain, through, may_repair=True)
        first = 0 if last is None else last.index + 1
        with progress_bar("back up", total=max(1, through + 1 - first)) as move:
            for written in append_blocks(repository, chain, after=last, through=through):
                last = written.last
                blocks += written.blocks
                segments += bool(written.blocks)
                size_bytes += written.size_bytes
                move(min(last.index, through) + 1 - first)
        assert last is not None, "every chain has block 0"
        check = _check(repository, chain, data_dir, last=last, through=through)
        recovery_key = check_recovery_key(chain)
    sealed = time_text(last.timestamp_us)
    warning = stale and f"the backup may lack transactions after {sealed}, because {stale}"
    if warning:
        warn(warning)
    document = {"repository": location, "cluster_id": cluster_id.hex()}
    head = {"through": last.index, "hash": last.hash.hex(), "last_block_time": sealed}
    added = {"new_blocks": blocks, "new_segments": segments, "new_bytes": size_bytes}
    unchecked = check.unchecked_blocks + check.newer_blocks
    checked = {"rewritten_blocks": check.rewritten_blocks, "unchecked_blocks": unchecked}
    print_result(
        document | head | added | checked | {"warning": warning, "recovery_key": recovery_key},
        f"{location} ends at block {last.index}, {last.hash.hex()}",
        f"      this run added {counted(blocks, 'block')} in {counted(segments, 'segment')}, "
        f"{counted(size_bytes, 'byte')}",
        f"      its last block was sealed at {sealed}",
        f"      the check read {counted(check.read_segments, 'segment')} and rewrote "
        f"{counted(check.rewritten_blocks, 'missing block')}; "
        f"{counted(unchecked, 'block')} still unchecked",
        as_json=as_json,
    )


def _check(
    repository: Repository, chain: ChainStore, data_dir: Path, *, last: Block, through: int
) -> CheckResult:
    """Check a part of the repository. Raises DamagedRepositoryError unless it can be repaired."""
    from bitnexus.node.cli.export import warn
    from bitnexus.node.offline.backup import is_backup
    from bitnexus.node.repository.check import RepositoryCheck

    check = RepositoryCheck(repository, chain, data_dir, through=through, now_s=time.time())
    result = check.run(last)
    try:
        if not is_backup(data_dir):
            check.save()
    except OSError as error:
        warn(f"the next run must repeat this check, because its progress was not saved: {error}")
    if result.damage is not None:
        raise result.damage
    return result
