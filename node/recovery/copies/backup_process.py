"""The child process of a node that performs one backup run.

    python -m bitnexus.node.recovery.copies.backup_process
        CHAIN_DIRECTORY LOCATION THROUGH write|check [first]

It sends the messages of `backup_messages`, and ends at its next message if the node was killed.
After a failure it prints one line on stderr and exits with 1.
"""

import asyncio
import os
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Final

from bitnexus.consensus.block import Block
from bitnexus.node.recovery.copies.backup_messages import (
    Checked,
    Compared,
    Damaged,
    Reached,
    Unreachable,
)
from bitnexus.node.recovery.copies.compare import compare
from bitnexus.node.recovery.copies.copy import Comparison, Contained, Empty, Forked, Point
from bitnexus.node.recovery.copies.repository import RepositoryCopy
from bitnexus.node.recovery.repository.check import RepositoryCheck, require_new
from bitnexus.node.recovery.repository.errors import (
    RepositoryError,
    RepositoryUnavailableError,
)
from bitnexus.node.recovery.repository.recoveries import (
    collect_recoveries,
    overrides_branch,
    publish_recovery,
)
from bitnexus.node.recovery.repository.repository import Repository, open_repository
from bitnexus.node.recovery.repository.writer import append_blocks, newest_block
from bitnexus.node.system.children import send_to_parent
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import ChainDamage, DamagedBlockError, StorageError

_NICENESS: Final = 10


def main(
    chain_dir: Path, location: str, through: int, *, may_write: bool, is_first: bool = False
) -> None:
    """With `may_write`, append the blocks up to `through`. Then check part of the repository."""
    repository = open_repository(location)
    if is_first and repository.objects.is_unreachable():
        send_to_parent(Unreachable())
    with closing(_open_chain(chain_dir)) as chain:
        defect = collect_recoveries(repository, chain, chain_dir.parent)
        last = _compare_end(repository, chain, through, may_write=may_write)
        if last is None:
            require_new(repository, chain_dir.parent)
        _report(last)
        if may_write:
            for written in append_blocks(repository, chain, after=last, through=through):
                _report(last := written.last)
            publish_recovery(repository, chain, through)
        if last is None:
            return
        check = RepositoryCheck(
            repository, chain, chain_dir.parent, through=through, now_s=time.time()
        )
        try:
            result = check.run(last, lambda: _report(last))
        finally:
            check.save()
    send_to_parent(Checked(result.rewritten_blocks, result.unchecked_blocks, result.has_due_work))
    if result.damage is not None:
        raise result.damage
    if defect is not None:
        raise RepositoryError(f"{location}: {defect}")


def _open_chain(chain_dir: Path) -> ChainStore:
    """Open the node's chain, and report its damage, so that the node repairs it."""
    try:
        chain = ChainStore.open(chain_dir, readonly=True)
    except DamagedBlockError as error:
        send_to_parent(Damaged(ChainDamage(error.index, error.what)))
        raise
    chain.on_damage = lambda damage: send_to_parent(Damaged(damage))
    return chain


def _compare_end(
    repository: Repository, chain: ChainStore, through: int, *, may_write: bool
) -> Block | None:
    """Send the comparison, and return the repository's last block if the run may continue."""
    try:
        last = newest_block(repository, chain, through, may_repair=True)
    except RepositoryUnavailableError:
        raise
    except RepositoryError:
        found = _send_comparison(repository, chain)
        if (
            may_write
            and isinstance(found, Forked)
            and found.is_harmless
            and overrides_branch(repository, chain, found.first)
        ):
            publish_recovery(repository, chain, through)
        raise
    if last is None:
        send_to_parent(Compared(Empty()))
    elif last.index <= through:  # a search would only repeat the requests of `newest_block`
        send_to_parent(Compared(Contained(Point(last.index, last.hash))))
    else:
        _send_comparison(repository, chain)
    return last


def _send_comparison(repository: Repository, chain: ChainStore) -> Comparison:
    found = asyncio.run(compare(RepositoryCopy(repository, chain.cluster_id), chain))
    send_to_parent(Compared(found))
    return found


def _report(last: Block | None) -> None:
    send_to_parent(Reached(-1, 0) if last is None else Reached(last.index, last.timestamp_us))


if __name__ == "__main__":
    os.nice(_NICENESS)
    modes = {"may_write": sys.argv[4] == "write", "is_first": sys.argv[5:] == ["first"]}
    try:
        main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), **modes)
    except (RepositoryError, StorageError, OSError) as error:
        sys.exit(" ".join(str(error).split()))
