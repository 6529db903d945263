"""`bitnexus node adopt`: compares another member's files with the cluster, and adopts them."""

from __future__ import annotations

import filecmp
import os
import tempfile
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from bitnexus.cluster.calls import call
from bitnexus.cluster.cli.node_options import JsonOption, TimeoutOption, node_urls
from bitnexus.cluster.offline.adoption import Adoption
from bitnexus.cluster.offline.backup import blocks_through
from bitnexus.cluster.offline.export_lines import What, lines_of
from bitnexus.cluster.output import counted, print_result, warn
from bitnexus.consensus.membership.changes import is_internal_block
from bitnexus.node.client.errors import UnavailableError
from bitnexus.node.config import LOCK_FILE, load_config
from bitnexus.node.process.errors import (
    CommandError,
    ExitCode,
    cleaning_up,
    error_text,
    known_errors,
)
from bitnexus.node.system.files.directory_sync import sync_directory
from bitnexus.node.system.files.folder_lock import DirectoryLock

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bitnexus.consensus.block import Block
    from bitnexus.node.client.ledger import LedgerClient
    from bitnexus.node.protocol.shapes import Cluster
    from bitnexus.storage.chain.store import ChainStore


@cleaning_up()
def adopt_command(
    *,
    data_dir: Annotated[Path, typer.Option(help="The new node, which has never started.")],
    source: Annotated[
        Path,
        typer.Option("--from", help="The data directory to empty, on the same mount."),
    ],
    node: Annotated[
        str,
        typer.Option("--node", metavar="URL", help="The HTTP address of a node of the cluster."),
    ],
    save_tail: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Save the transactions of blocks that the cluster lacks, then discard the blocks.",
        ),
    ] = None,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Move the chain and the indexes of a snapshot or a retired node into a new node.

    The new node keeps its own key, and audits the files while it runs. The old key is deleted.
    Repeat the command if it is interrupted. Never adopt the files of a compromised machine.
    """
    new, donor, urls = load_config(data_dir), load_config(source), node_urls([node])
    for option, path in (("--data-dir", new.data_dir), ("--save-tail", save_tail)):
        if path is not None and path.resolve().is_relative_to(donor.data_dir.resolve()):
            raise CommandError(f"{option} must be outside {donor.data_dir}", ExitCode.USAGE)
    with (
        known_errors(includes_os_errors=True),
        DirectoryLock(new.data_dir / LOCK_FILE),
        DirectoryLock(donor.data_dir / LOCK_FILE),
    ):
        adoption = Adoption(new, donor)
        with adoption.open_chain() as chain:
            inheritance = adoption.check(chain)
            cluster, last = call(urls, partial(_compare, adoption, chain), timeout_s=timeout)
            adoption.check_key(chain, cluster.members)
            saved, last_hash = _keep_tail(chain, last, save_tail), chain.tip(last).hash.hex()
        if inheritance is not None and inheritance.last_index > last:
            inheritance = None  # an index cannot be truncated
        adoption.move(last, inheritance)
    if inheritance is None:
        warn(f"{donor.name} has no index of just these blocks, so the first start will build one")
    if not adoption.deletes_key:
        warn(f"the old key {donor.identity_file} was kept, because it is outside {donor.data_dir}")
    donors = () if inheritance is None else inheritance.donors
    members = [one.name for one in cluster.members if bytes.fromhex(one.public_key) in donors]
    action = "can be promoted" if new.read_replica else "votes"
    print_result(
        {"through": last, "hash": last_hash, "has_index": bool(donors), "saved": saved},
        f"{new.name} has adopted the chain of {donor.name} through block {last}, {last_hash}",
        *([f"reconcile the {counted(saved, 'transaction')} in {save_tail}"] if saved else []),
        *(f"it {action} after its audit, or once the old {name} is removed" for name in members),
        "next: start the node, and run `bitnexus member replace` or `bitnexus member add`",
        as_json=as_json,
    )


async def _compare(
    adoption: Adoption, chain: ChainStore, ledger: LedgerClient
) -> tuple[Cluster, int]:
    """Return the cluster's status, and the last block of `chain` that the cluster has committed."""
    cluster, invitation = await ledger.cluster(), adoption.bootstrap.invitation
    assert invitation is not None, "`Adoption` requires a joining node"
    if cluster.incarnation != invitation.incarnation.hex():
        raise CommandError(
            f"--node runs incarnation {cluster.incarnation} of cluster {cluster.cluster_id}, but "
            f"the new node was created for incarnation {invitation.incarnation.hex()}. Pass a node "
            "of that incarnation, or create the new node again",
            ExitCode.OTHER_CLUSTER,
        )
    try:  # a linearizable read proves that a majority exists without the locked directory
        read_index = (await ledger.history_page("cluster", limit=1)).read_index
    except UnavailableError as error:
        raise CommandError(
            f"no majority confirmed the cluster's chain: {error_text(error)}. The cluster may "
            "still need the old node, so nothing was changed",
            ExitCode.UNREACHABLE,
        ) from error
    common, index = 0, min(read_index, chain.last_index)
    differing = index + 1
    while index > common:
        page = await ledger.blocks(index, limit=1)
        if [one.hash for one in page.blocks] == [chain.tip(index).hash.hex()]:
            common = index
        else:
            differing = index
        index = (common + differing) // 2
    return await ledger.cluster(), common  # the first status may predate a promotion


def _keep_tail(chain: ChainStore, last_index: int, file: Path | None) -> int:
    """Durably save the transactions after block `last_index`, and return their number."""
    count = sum(len(block.transactions) for block in _tail(chain, last_index))
    if not count:
        return 0
    if file is None:
        raise CommandError(
            f"the cluster lacks the blocks of {chain.path} after block {last_index}, which have "
            f"{counted(count, 'transaction')}. This may be the last copy of an acknowledged "
            "payment, so nothing was changed. Pass --save-tail FILE, and reconcile that file",
            ExitCode.OTHER_CLUSTER,
        )
    with tempfile.TemporaryDirectory(dir=file.parent, prefix=f"{file.name}.") as directory:
        (staged := Path(directory, file.name)).touch(mode=0o600)
        with staged.open("wb") as stream:
            for block in _tail(chain, last_index):
                stream.writelines(lines_of(block, What.TRANSACTIONS))
            stream.flush()
            os.fsync(stream)
        if file.exists() and not filecmp.cmp(staged, file, shallow=False):
            detail = f"--save-tail: {file} already exists with other content. Choose another file"
            raise CommandError(detail, ExitCode.ALREADY_THERE)
        staged.replace(file)
    sync_directory(file.parent)
    return count


def _tail(chain: ChainStore, last_index: int) -> Iterator[Block]:
    blocks = blocks_through(chain, last_index + 1, chain.last_index)
    return (block for block in blocks if not is_internal_block(block))
