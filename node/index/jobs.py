"""Builds or checks a part of an index in a worker process. Each call opens the stores by path."""

from collections.abc import Mapping
from contextlib import closing, suppress
from itertools import takewhile
from pathlib import Path
from typing import Final

from bitnexus.consensus.payload import DECODE_ERRORS, InvalidTransactionError
from bitnexus.node.index.batches import BatchReader, apply_through
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import IndexUnusableError, StorageError
from bitnexus.storage.index.store import IndexStore, remove_index

_READ_BYTES: Final = 16 << 20


def extend_index(chain_dir: Path, index_dir: Path, secret: bytes, sums: Mapping[int, int]) -> None:
    """Index all blocks of a chain that is being restored. `sums` has the `sum_of` some bodies.

    A storage error only ends the call. The node completes the index, and reports the error then.
    """
    with suppress(StorageError), closing(ChainStore.open(chain_dir, readonly=True)) as chain:
        try:
            index = IndexStore.open(index_dir, cluster_id=chain.cluster_id, secret=secret)
        except IndexUnusableError:  # an interrupted restore used another key
            remove_index(index_dir)
            index = IndexStore.open(index_dir, cluster_id=chain.cluster_id, secret=secret)
        with closing(index):
            last = chain.last_index
            first = index.applied_index + 1
            known = takewhile(sums.__contains__, range(first, last + 1))
            source = BatchReader(chain, first, last, [sums[number] for number in known])
            apply_through(source, index, last, report=lambda *_: None)


def confirm_index(
    chain_dir: Path, index_dir: Path, secret: bytes | None, wanted: range
) -> tuple[list[int], set[bytes]] | None:
    """Compare the index with the blocks `wanted` of a verified chain. Return None on any error.

    Return the number of transactions of each block, and the holds that the blocks open or end.
    """
    counts: list[int] = []
    holds: set[bytes] = set()
    with (
        suppress(StorageError, InvalidTransactionError, *DECODE_ERRORS),
        closing(ChainStore.open(chain_dir, readonly=True)) as chain,
        closing(
            IndexStore.open(index_dir, cluster_id=chain.cluster_id, secret=secret, readonly=True)
        ) as index,
    ):
        while rest := wanted[len(counts) :]:
            blocks = chain.blocks_for_audit(rest.start, max_blocks=len(rest), max_bytes=_READ_BYTES)
            if not blocks or index.applied_index < rest[-1]:
                return None
            holds.update(index.check(blocks, has_unique_ids=True))
            counts += [len(block.transactions) for block in blocks]
        return counts, holds
    return None
