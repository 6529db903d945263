"""The child process of a node that performs one backup run.

    python -m bitnexus.node.recovery.repository.process
        CHAIN_DIRECTORY LOCATION THROUGH write|check [first]

It prints these lines, and ends at its next line if the node was killed:

    unreachable                         with `first`, if S3 accepts no connection. The run retries.
    diverges JSON                       if the repository has a block that the chain lacks
    INDEX TIMESTAMP                     the repository's last block after each step, or "-1 0"
    checked REWRITTEN UNCHECKED IS_DUE  the result of the check, which ends the run

After a failure it prints one line on stderr and exits with 1.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.node.recovery.repository.check import RepositoryCheck
from bitnexus.node.recovery.repository.divergence import repository_divergence
from bitnexus.node.recovery.repository.errors import RepositoryError, RepositoryUnavailableError
from bitnexus.node.recovery.repository.recoveries import collect_recoveries, publish_recovery
from bitnexus.node.recovery.repository.repository import open_repository
from bitnexus.node.recovery.repository.writer import append_blocks, newest_block
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import StorageError

if TYPE_CHECKING:
    from bitnexus.consensus.block import Block
    from bitnexus.node.recovery.repository.repository import Repository

_NICENESS: Final = 10


def main(
    chain_dir: Path, location: str, through: int, *, may_write: bool, is_first: bool = False
) -> None:
    """With `may_write`, append the blocks up to `through`. Then check part of the repository."""
    repository = open_repository(location)
    if is_first and repository.objects.is_unreachable():
        sys.stdout.write("unreachable\n")
        sys.stdout.flush()
    with closing(ChainStore.open(chain_dir, readonly=True)) as chain:
        defect = collect_recoveries(repository, chain, chain_dir.parent)
        last = _compare_end(repository, chain, through)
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
    counts = result.rewritten_blocks, result.unchecked_blocks, result.has_due_work
    sys.stdout.write("checked {} {} {:d}\n".format(*counts))
    sys.stdout.flush()
    if result.damage is not None:
        raise result.damage
    if defect is not None:
        raise RepositoryError(f"{location}: {defect}")


def _compare_end(repository: Repository, chain: ChainStore, through: int) -> Block | None:
    """Return the repository's last block. Report a divergence unless the chain has that block."""
    try:
        last = newest_block(repository, chain, through, may_repair=True)
    except RepositoryError as error:
        if not isinstance(error, RepositoryUnavailableError):
            _report_divergence(repository, chain)
        raise
    if last is not None and last.index > through:
        _report_divergence(repository, chain)
    return last


def _report_divergence(repository: Repository, chain: ChainStore) -> None:
    if (found := repository_divergence(repository, chain)) is not None:
        sys.stdout.write(f"diverges {msgspec.json.encode(found).decode()}\n")
        sys.stdout.flush()


def _report(last: Block | None) -> None:
    sys.stdout.write("-1 0\n" if last is None else f"{last.index} {last.timestamp_us}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    os.nice(_NICENESS)
    modes = {"may_write": sys.argv[4] == "write", "is_first": sys.argv[5:] == ["first"]}
    try:
        main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), **modes)
    except (RepositoryError, StorageError, OSError) as error:
        sys.exit(" ".join(str(error).split()))
