"""Writes blocks directly into the data directories of a stopped cluster.

One process decides and seals each block with a member's key, as that member would as the leader.
This is several times faster than sending the same operations to three running nodes.
"""

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Final

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.consensus.accounts.blocks import BlockChanges, decide_block
from bitnexus.consensus.accounts.results import (
    AccountState,
    Decision,
    decode_decision,
)
from bitnexus.consensus.block import FORMAT_VERSION, Block, Sealer, Tip, tip_after
from bitnexus.consensus.ready import HardState
from bitnexus.node.config import CHAIN_DIRECTORY
from bitnexus.node.index.batches import BatchReader, apply_through
from bitnexus.node.index.stored import open_index
from bitnexus.storage.chain.store import ChainStore

_OPERATIONS_PER_SAVE: Final = 20_000
_INDEXER: Final = (
    f"import pathlib, sys; from {__name__} import _index; _index(pathlib.Path(sys.argv[1]))"
)


def save_blocks(stores: Sequence[ChainStore], sealed: Iterator[Block], per_block: int) -> None:
    """Append blocks of `per_block` operations to each store, and mark them as committed."""
    while blocks := list(islice(sealed, _OPERATIONS_PER_SAVE // per_block)):
        hard_state = HardState(blocks[-1].header.term, commit_index=blocks[-1].index)
        for store in stores:
            store.save(hard_state=hard_state, truncate_from=None, blocks=blocks)


def build_indexes(data_dirs: Sequence[Path], python: str) -> None:
    """Index the chains of stopped nodes with the release in `python`. Raises BenchError."""
    indexers = [subprocess.Popen([python, "-P", "-c", _INDEXER, one]) for one in data_dirs]
    statuses = [indexer.wait() for indexer in indexers]
    if any(statuses):
        raise BenchError("indexing the prepared chain failed")


class OfflineLeader:
    """Seals blocks, and serves as their `Books`. A follow-up directly follows its original."""

    def __init__(self, sealer: Sealer, tip: Tip, term: int) -> None:
        self.tip = tip
        self._sealer = sealer
        self._term = term
        self._accounts: dict[str, AccountState] = {}
        self._previous = BlockChanges(())

    def decide(self, time_us: int, requests: Sequence[bytes]) -> Block:
        """Decide the requests, and seal them as the next block."""
        time_us = max(time_us, self.tip.timestamp_us + 1)
        salts = self._sealer.salts(self.tip, self._term)
        self._previous = changes = decide_block(
            requests, self, timestamp_us=time_us, due_holds=(), salts=salts
        )
        transactions = (*changes.records, *changes.decisions.values())
        assert len(transactions) == len(requests), "a batch fits in a block"
        self._accounts.update(changes.accounts)
        return self.seal(time_us, transactions, FORMAT_VERSION)

    def seal(self, time_us: int, transactions: Sequence[bytes], version: int) -> Block:
        block = self._sealer.seal(
            self.tip, term=self._term, transactions=transactions, wall_us=time_us, version=version
        )
        self.tip = tip_after(self.tip, block)
        return block

    def account(self, name: str) -> AccountState | None:
        return self._accounts.get(name)

    def decision(self, operation_id: bytes) -> Decision | None:
        raw = self._previous.decisions.get(operation_id)
        return None if raw is None else decode_decision(raw)

    def status_change(self, _key: object, /) -> None:
        """No transfer has a second follow-up, and no record has a condition."""

    last_record = status_change

    def locked_through(self) -> None:
        """Any lock precedes every booking date, so it changes no decision."""


def _index(data_dir: Path) -> None:
    def report(event: str, _index: int, text: str) -> None:
        if event != "applied":
            raise BenchError(f"{data_dir}: indexing failed: {text}")

    with (
        closing(ChainStore.open(data_dir / CHAIN_DIRECTORY, readonly=True)) as store,
        closing(open_index(data_dir, cluster_id=store.cluster_id, readonly=False)) as index,
    ):
        blocks = BatchReader(store, index.applied_index + 1, store.last_index)
        apply_through(blocks, index, store.last_index, report=report)
