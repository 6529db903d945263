"""`bitnexus backup`: copies the committed chain to a full backup or to a backup repository."""

import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from bitnexus.cluster.cli.node_options import LOCATION, JsonOption
from bitnexus.cluster.errors import CommandError, ExitCode, cleaning_up
from bitnexus.cluster.files import checked_location
from bitnexus.cluster.offline.backup import (
    LAST_PART,
    chain_in,
    committed_index,
    head_at,
    is_backup,
    make_backup,
    warn_of_duplicate,
)
from bitnexus.cluster.offline.chain_builder import ChainRefusedError, roster_of
from bitnexus.cluster.offline.force_recovery import NO_RECOVERY_KEY
from bitnexus.cluster.offline.freshness import require_current, wait_until_current
from bitnexus.cluster.output import counted, print_result, progress_bar, warn
from bitnexus.consensus.block import Block
from bitnexus.node.api.messages.serializers import time_text
from bitnexus.node.config import CHAIN_DIRECTORY, load_config
from bitnexus.node.recovery.repository.check import CheckResult, RepositoryCheck, require_new
from bitnexus.node.recovery.repository.repository import Repository, open_repository
from bitnexus.node.recovery.repository.writer import append_blocks, newest_block
from bitnexus.node.system.files.chain_origin import is_copy
from bitnexus.node.system.files.staged import require_empty_directory
from bitnexus.storage.chain.store import ChainStore


def backup_command(
    *,
    data_dir: Annotated[
        Path, typer.Option("--data-dir", help="A node's data directory, or a backup.")
    ],
    repository: Annotated[
        str | None,
        typer.Option(metavar=LOCATION, help="Add the new blocks to this backup repository."),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="Create a full backup here. Never overwritten."),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Back up and verify the committed blocks of a running or stopped node.

    A backup contains no key and no votes. Restore it with --from-backup in `bitnexus cluster add`,
    `node init` or `node recover`. If the node may lack the newest transactions, the command writes
    the backup and exits with 15. S3 settings come from the AWS_* environment variables.

    --output copies a chain with a reused id and warns, but no node can be restored from that copy.
    """
    if repository is not None and output is None:
        back_up_to_repository(data_dir, repository, as_json=as_json)
    elif output is not None and repository is None:
        back_up(data_dir, output, as_json=as_json)
    else:
        raise CommandError("specify exactly one of --repository and --output", ExitCode.USAGE)


@cleaning_up()
def back_up(data_dir: Path, output: Path, *, as_json: bool) -> None:
    """Create a backup and print a summary. A failure never leaves a valid-looking backup."""
    require_empty_directory(output, last=LAST_PART)
    created = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
    try:
        with chain_in(data_dir) as chain:
            stale = wait_until_current(chain, data_dir)
            head = head_at(chain, committed_index(chain, data_dir))
            sealed = time_text(chain.tip(head.index).timestamp_us)
            with progress_bar("back up", total=head.index + 1) as move:
                manifest = make_backup(
                    chain,
                    head,
                    output,
                    created=created,
                    on_block=lambda index: move(index + 1),
                    on_duplicate=warn_of_duplicate,
                )
            recovery_key = check_recovery_key(chain)
    except ChainRefusedError as error:
        raise CommandError(f"the chain failed verification: {error}", ExitCode.CORRUPT) from error
    size_bytes = sum(file.bytes for file in manifest.files)
    held = f"{counted(manifest.transactions, 'transaction')}, {counted(size_bytes, 'byte')}"
    document = {"folder": str(output.absolute()), "manifest": manifest}
    print_result(
        document | {"last_block_time": sealed, "warning": stale, "recovery_key": recovery_key},
        f"{output} contains the cluster {manifest.cluster!r} through block {manifest.through}, "
        f"{manifest.hash}",
        f"      {held}; every block was verified",
        f"      its last block was sealed at {sealed}",
        as_json=as_json,
    )
    require_current(stale, "the backup")


def back_up_to_repository(data_dir: Path, location: str, *, as_json: bool) -> None:
    """Append a data directory's new committed blocks to a repository, and check a part of it."""
    repository = open_repository(checked_location(location, option="--repository"))
    blocks = segments = size_bytes = 0
    with cleaning_up(), chain_in(data_dir) as chain:
        stale = wait_until_current(chain, data_dir)
        through, cluster_id = committed_index(chain, data_dir), chain.cluster_id
        last = newest_block(repository, chain, through, may_repair=True)
        if last is None:
            if stale:
                _refuse_own_repository(data_dir, location)
            require_new(repository, data_dir, is_stale=stale is not None)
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
    document = {"repository": location, "cluster_id": cluster_id.hex()}
    head = {"through": last.index, "hash": last.hash.hex(), "last_block_time": sealed}
    added = {"new_blocks": blocks, "new_segments": segments, "new_bytes": size_bytes}
    unchecked = check.unchecked_blocks + check.newer_blocks
    checked = {"rewritten_blocks": check.rewritten_blocks, "unchecked_blocks": unchecked}
    print_result(
        document | head | added | checked | {"warning": stale, "recovery_key": recovery_key},
        f"{location} ends at block {last.index}, {last.hash.hex()}",
        f"      this run added {counted(blocks, 'block')} in {counted(segments, 'segment')}, "
        f"{counted(size_bytes, 'byte')}",
        f"      its last block was sealed at {sealed}",
        f"      the check read {counted(check.read_segments, 'segment')} and rewrote "
        f"{counted(check.rewritten_blocks, 'missing block')}; "
        f"{counted(unchecked, 'block')} still unchecked",
        as_json=as_json,
    )
    require_current(stale, "the backup")


def _refuse_own_repository(data_dir: Path, location: str) -> None:
    """Keep a copied chain out of its node's empty repository, which would confirm that chain."""
    if not is_copy(data_dir, data_dir / CHAIN_DIRECTORY):
        return
    own = load_config(data_dir).backup_repository
    if own is not None and Path(own).resolve() == Path(location).resolve():
        raise CommandError(
            f"{location} has no blocks, and {data_dir} is a copy that may lack payments. Check the "
            "repository's mount, or back up to another location",
            ExitCode.REPOSITORY_UNAVAILABLE,
        )


def _check(
    repository: Repository, chain: ChainStore, data_dir: Path, *, last: Block, through: int
) -> CheckResult:
    """Check a part of the repository. Raises DamagedRepositoryError unless it can be repaired."""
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


def check_recovery_key(chain: ChainStore) -> str | None:
    """Return the chain's recovery key in hex, or print a warning if it has none."""
    key = roster_of(chain).recovery_key
    if key is None:
        warn(NO_RECOVERY_KEY)
    return None if key is None else key.hex()
