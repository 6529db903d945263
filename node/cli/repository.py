"""`bitnexus backup --repository`, and the options that name a repository or a point in it."""

from __future__ import annotations

import os
import re
from datetime import datetime
from pathlib import Path
from typing import Annotated

import typer

from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.group import check_path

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
        time = datetime.fromisoformat(text)
    except ValueError:
        time = None
    if time is None or time.tzinfo is None:
        detail = "is neither a block index nor a time with an offset, such as 2026-03-01T12:00:00Z"
        raise CommandError(f"--until: {text!r} {detail}", ExitCode.USAGE)
    return time


def back_up_to_repository(data_dir: Path, location: str, *, as_json: bool) -> None:
    """Append the new committed blocks of a data directory to a repository, and print a summary."""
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
        last = newest_block(repository, chain, through)
        first = 0 if last is None else last.index + 1
        with progress_bar("back up", total=max(1, through + 1 - first)) as move:
            for written in append_blocks(repository, chain, after=last, through=through):
                last = written.last
                blocks += written.blocks
                segments += bool(written.blocks)
                size_bytes += written.size_bytes
                move(min(last.index, through) + 1 - first)
        recovery_key = check_recovery_key(chain)
    assert last is not None, "every chain has block 0"
    sealed = time_text(last.timestamp_us)
    warning = stale and f"the backup may lack transactions after {sealed}, because {stale}"
    if warning:
        warn(warning)
    document = {"repository": location, "cluster_id": cluster_id.hex()}
    head = {"through": last.index, "hash": last.hash.hex(), "last_block_time": sealed}
    added = {"new_blocks": blocks, "new_segments": segments, "new_bytes": size_bytes}
    print_result(
        document | head | added | {"warning": warning, "recovery_key": recovery_key},
        f"{location} contains the chain through block {last.index}, {last.hash.hex()}",
        f"      this run added {counted(blocks, 'block')} in {counted(segments, 'segment')}, "
        f"{counted(size_bytes, 'byte')}",
        f"      its last block was sealed at {sealed}",
        as_json=as_json,
    )
