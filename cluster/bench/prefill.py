"""Writes accounts and transfers directly into the data directories of a stopped cluster.

One process decides and seals each block with a member's key, as that member would as the leader.
This is several times faster than sending the same operations to three running nodes.
"""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import ExitStack, closing
from itertools import chain, islice
from random import Random
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.bench.bank import FLOOR, NAME
from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.stage import BATCH
from bitnexus.consensus.accounts.blocks import BlockChanges, decide_block
from bitnexus.consensus.accounts.operations import ACCOUNTS_FORMAT
from bitnexus.consensus.accounts.results import decode_account, decode_decision
from bitnexus.consensus.accounts.table import AccountTable
from bitnexus.consensus.block import FORMAT_VERSION, Sealer, tip_after
from bitnexus.consensus.ready import HardState
from bitnexus.node.config import CHAIN_DIRECTORY, IDENTITY_FILE
from bitnexus.node.index.batches import BatchReader, apply_through
from bitnexus.node.index.stored import open_index
from bitnexus.node.keys.identity import load_identity
from bitnexus.node.protocol.input.operations import (
    open_operation,
    simple_postings,
    transfer_operation,
)
from bitnexus.node.protocol.input.uuid7 import new_transaction_ids
from bitnexus.storage.chain.store import ChainStore

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from bitnexus.consensus.accounts.results import AccountState, Decision
    from bitnexus.consensus.block import Block, Tip

BUSY: Final = "account-busy"
"""The account whose number of entries is chosen."""
_OPERATIONS_PER_SAVE: Final = 20_000
_ID: Final = b"an id of 16 byte"
_INDEXER: Final = (
    f"import pathlib, sys; from {__name__} import _index; _index(pathlib.Path(sys.argv[1]))"
)


def prefill(
    data_dirs: Sequence[Path],
    *,
    accounts: int,
    transfers: int,
    busy: int,
    python: str = sys.executable,
) -> None:
    """Open the accounts, record the transfers and index both. Raises BenchError.

    `busy` of the transfers credit the account `BUSY`. All other accounts are chosen at random.
    The release in `python` writes the index, because each release has its own index format.
    """
    with ExitStack() as stack:
        stores = [
            stack.enter_context(closing(ChainStore.open(one / CHAIN_DIRECTORY, cache_bytes=0)))
            for one in data_dirs
        ]
        key = load_identity(data_dirs[0] / IDENTITY_FILE).signing_key
        newest = max(stores, key=lambda store: store.last_index)
        term = max(store.hard_state.term for store in stores) + 1
        for store in stores:
            missing = range(store.last_index + 1, newest.last_index + 1)
            blocks = list(map(newest.block, missing))
            store.save(hard_state=HardState(term), truncate_from=None, blocks=blocks)
        names = chain([BUSY], (NAME % number for number in range(accounts)))
        openings = (open_operation(name, currency="EUR", floor=FLOOR) for name in names)
        sealer = Sealer(key, newest.cluster_id, Random())
        leader = OfflineLeader(sealer, newest.tip(newest.last_index), term)
        save_blocks(stores, _blocks(leader, openings, _transfers(accounts, transfers, busy)), BATCH)
    build_indexes(data_dirs, python)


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


def _transfers(accounts: int, count: int, busy: int) -> Iterator[bytes]:
    """Yield encoded transfers. Filling in a template is ten times faster than encoding."""
    source, target = (NAME % 1).encode(), (NAME % 2).encode()

    def template(credited: str) -> bytes:
        postings = simple_postings(source.decode(), credited, "12.34", "EUR")
        raw = transfer_operation(postings, operation_id=_ID).replace(_ID, b"%b")
        return raw.replace(source, NAME.encode()).replace(target, NAME.encode())

    to_any, to_busy = template(target.decode()), template(BUSY)
    random, step = Random(1).random, max(1, count // max(1, busy))
    ids = chain.from_iterable(new_transaction_ids(BATCH) for _ in range(0, count, BATCH))
    for number, transfer_id in enumerate(islice(ids, count)):
        debited = int(random() * accounts)
        if number < busy * step and number % step == 0:
            yield to_busy % (transfer_id, debited, debited)
        else:
            credited = (debited + 1 + int(random() * (accounts - 1))) % accounts
            yield to_any % (transfer_id, debited, debited, credited)


def _blocks(leader: OfflineLeader, *loads: Iterator[bytes]) -> Iterator[Block]:
    """Yield the format switch, and then each load's operations in blocks of `BATCH`."""
    yield leader.seal(time.time_ns() // 1_000, (), ACCOUNTS_FORMAT)
    for load in loads:
        while operations := list(islice(load, BATCH)):
            yield leader.decide(time.time_ns() // 1_000, operations)


class OfflineLeader:
    """Seals blocks, and serves as their `ChainBooks`. A follow-up directly follows its original."""

    def __init__(self, sealer: Sealer, tip: Tip, term: int) -> None:
        self.tip = tip
        self._sealer = sealer
        self._term = term
        self._states = AccountTable()
        self._previous = BlockChanges(())

    def decide(self, time_us: int, requests: Sequence[bytes]) -> Block:
        """Decide the requests, and seal them as the next block."""
        time_us = max(time_us, self.tip.timestamp_us + 1)
        salts = self._sealer.salts(self.tip, self._term)
        self._previous = changes = decide_block(
            requests, self, timestamp_us=time_us, due_holds=(), salts=salts, cache=[self._states]
        )
        transactions = (*changes.records, *changes.decisions.values())
        assert len(transactions) == len(requests), "a batch fits in a block"
        self._states.merge(changes.states)
        return self.seal(time_us, transactions, FORMAT_VERSION)

    def seal(self, time_us: int, transactions: Sequence[bytes], version: int) -> Block:
        block = self._sealer.seal(
            self.tip, term=self._term, transactions=transactions, wall_us=time_us, version=version
        )
        self.tip = tip_after(self.tip, block)
        return block

    def account(self, name: str) -> AccountState | None:
        state = self._states.get(name)
        return None if state is None else decode_account(state)

    def unchanged_decision(self, transfer_id: bytes) -> bytes | None:
        return self._previous.decisions.get(transfer_id)

    def decision(self, operation_id: bytes) -> Decision | None:
        raw = self.unchanged_decision(operation_id)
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
