"""Counts the evictions from each node's caches, and compares some caches with the chain.

Clients read balances and blocks, which tests those caches. A wrong state of a transfer would show
only if a follow-up arrived between two evictions, so each eviction is checked directly. The
same applies to the books of unapplied blocks after a truncation.
"""

from bisect import bisect_left
from collections.abc import Mapping

from bitnexus.cluster.chaos.clients.payment_teller import EXTRA_ACCOUNTS
from bitnexus.cluster.chaos.clients.teller import ACCOUNTS
from bitnexus.cluster.simulation.members_watch import Watched
from bitnexus.cluster.simulation.record import Trace
from bitnexus.consensus.accounts.blocks import BlockChanges
from bitnexus.consensus.accounts.results import StatusChange, decisions_in
from bitnexus.consensus.block import Block
from bitnexus.storage.index.recent import Place, id_of


class CachesWatch:
    def __init__(self, places: Mapping[bytes, Place], trace: Trace) -> None:
        self._places, self._trace = places, trace
        self._follow_ups: list[tuple[int, StatusChange]] = []
        self._oldest: dict[tuple[int, int, str], int] = {}
        """The oldest block that a cache covers, by machine, life and cache."""

    def committed(self, block: Block) -> None:
        for position, decision in decisions_in(block.transactions):
            change = decision.status_change
            if change is not None and change.transfer != id_of(block.transactions[position]):
                self._follow_ups.append((block.index, change))

    def applied(self, machine: Watched) -> None:
        """Inspect the caches of a machine that has just applied blocks."""
        log, books = machine.running.raft.log, machine.running.books.applied
        self._count_eviction(machine, "block", log.window_start)
        self._count_eviction(machine, "account", books.contents.unscanned)
        if books.transfers.covers(log.applied_index):
            oldest = bisect_left(range(log.applied_index), 1, key=books.transfers.covers)
            if self._count_eviction(machine, "transfer", oldest):
                self._check_transfers(machine)

    def truncated(self, machine: Watched, blocks: Mapping[bytes, Block]) -> None:
        """Check that the tail has no state from lost blocks. `blocks` has the log's, by hash.

        The tail's own methods would read the disk, which changes the node's caches and budget.
        """
        log, tail = machine.running.raft.log, machine.running.books._tail  # noqa: SLF001 - see above
        unapplied, ids, lock = tail._blocks, tail._ids, tail._lock  # noqa: SLF001 - see above
        last = unapplied[-1].block if unapplied else None
        if last is None or last.hash not in blocks or last.index > log.last_index:
            return
        if log.hash_at(last.index) != last.hash:
            return  # the tail follows the log when it is used
        chain = [blocks[log.hash_at(index)] for index in range(1, last.index + 1)]
        changes = list(map(BlockChanges.of, chain))
        failure = f"after a truncation, {machine.name} has a wrong"
        locks = [each.lock for each in changes if each.lock is not None]
        assert lock is None or [lock] == locks[-1:], f"{failure} period lock: {lock}"
        expected_ids = {one for each in changes[log.applied_index :] for one in each.ids}
        assert ids == expected_ids, f"{failure} set of unapplied ids"
        for name in (*ACCOUNTS, *EXTRA_ACCOUNTS):
            states = [each.accounts[name] for each in changes if name in each.accounts]
            own = tail._accounts.get(name)  # noqa: SLF001 - see above
            assert own is None or [own] == states[-1:], f"{failure} state of {name}"

    def _count_eviction(self, machine: Watched, cache: str, oldest: int) -> bool:
        """Return True if the oldest block that a cache covers has advanced."""
        key = machine.number, machine.life, cache
        has_advanced = oldest > self._oldest.get(key, oldest)
        self._oldest[key] = oldest
        self._trace.coverage[f"evictions from the {cache} cache"] += has_advanced
        return has_advanced

    def _check_transfers(self, machine: Watched) -> None:
        """Check the state of each transfer for which the node would not read the chain."""
        cache, applied = machine.running.books.applied.transfers, machine.running.applied_index
        newest = {one.transfer: one for index, one in self._follow_ups if index <= applied}
        for transfer, change in newest.items():
            cached = cache.change(transfer)
            if cached or cache.hold(transfer) or cache.covers(self._places[transfer].index):
                assert cached == change, (
                    f"the cache of {machine.name} lacks the last follow-up of {transfer.hex()}"
                )
