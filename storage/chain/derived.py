"""Verifies and repairs the rows that the chain store derives from its blocks.

History-tree nodes and term boundaries can be recomputed by scanning the chain from genesis, so
repairing them needs no peer.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from bitnexus.consensus.block import Block, Tip
from bitnexus.consensus.merkle import CompactRange, leaf_hash
from bitnexus.storage.chain.history import completed_by
from bitnexus.storage.chain.rows import NODE, NUMBER
from bitnexus.storage.lmdb.environment import Environment, Transaction
from bitnexus.storage.lmdb.page_check import check_overwrite
from bitnexus.storage.lmdb.pages import PageFile

ROW_BYTES = 4 * 4096
"""The space needed to rewrite one row, because LMDB copies every page on the path to the row."""


class Row(NamedTuple):
    """The expected content of a row. A value of None means that the row must not exist."""

    database: str
    key: bytes
    value: bytes | None


class Derived:
    """Checks and repairs the rows that an open chain store derives from its blocks."""

    def __init__(self, environment: Environment) -> None:
        self._environment = environment

    def faults(self, parent: Tip | None, blocks: Sequence[Block]) -> list[Row]:
        """Check the derived rows of these verified blocks and return a fix for each wrong row.

        `parent` is the tip before the first block, or None if the first block is genesis.
        """
        history = CompactRange.EMPTY if parent is None else parent.history
        term = None if parent is None else parent.term
        wanted: list[Row] = []
        for block in blocks:
            leaf = leaf_hash(block.hash)
            wanted += [
                Row("history", NODE.pack(node.level, node.position), node.hash)
                for node in completed_by(history, leaf)
            ]
            key = NUMBER.pack(block.index)
            if term is None or block.term > term:
                # A term without blocks has no row.
                first = 0 if term is None else term + 1
                wanted += [Row("terms", NUMBER.pack(one), None) for one in range(first, block.term)]
                wanted.append(Row("terms", NUMBER.pack(block.term), key))
            history, term = history.append(leaf), block.term

        def work(txn: Transaction) -> list[Row]:
            databases = self._environment.databases
            return [
                row for row in wanted if txn.get(row.key, db=databases[row.database]) != row.value
            ]

        return self._environment.read(work)

    def repair(self, rows: Iterable[Row]) -> None:
        """Write corrected rows in one transaction.

        Raises NoSpaceError, StorageFailedError, or DamagedStoreError if their pages are damaged.
        """
        put = tuple(rows)
        check_overwrite(PageFile(self._environment.path), put)

        def work(txn: Transaction) -> None:
            for row in put:
                database = self._environment.databases[row.database]
                if row.value is None:
                    txn.delete(row.key, db=database)
                else:
                    txn.put(row.key, row.value, db=database)

        self._environment.write(work, needed_bytes=len(put) * ROW_BYTES, may_use_reserve=True)
