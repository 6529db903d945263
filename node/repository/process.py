"""The child process of a node that performs one backup run.

    python -m bitnexus.node.repository.process CHAIN_DIRECTORY LOCATION THROUGH write|check

After each segment it prints the index and the timestamp of the repository's last block, or "-1 0"
for an empty repository. After a failure it prints one line on stderr and exits with 1. If the node
is killed, the process ends at its next line of output.
"""

from __future__ import annotations

import os
import sys
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bitnexus.node.repository.errors import RepositoryError
from bitnexus.node.repository.repository import open_repository
from bitnexus.node.repository.writer import append_blocks, newest_block
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import StorageError

if TYPE_CHECKING:
    from bitnexus.consensus.block import Block

_NICENESS: Final = 10


def main(chain_dir: Path, location: str, through: int, *, may_write: bool) -> None:
    """Report the end of the repository. With `may_write`, append the blocks up to `through`."""
    repository = open_repository(location)
    with closing(ChainStore.open(chain_dir, readonly=True)) as chain:
        last = newest_block(repository, chain, through)
        _report(last)
        if may_write:
            for written in append_blocks(repository, chain, after=last, through=through):
                _report(written.last)


def _report(last: Block | None) -> None:
    sys.stdout.write("-1 0\n" if last is None else f"{last.index} {last.timestamp_us}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    os.nice(_NICENESS)
    try:
        main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), may_write=sys.argv[4] == "write")
    except (RepositoryError, StorageError) as error:
        sys.exit(" ".join(str(error).split()))
