"""Finds leaks in a member's memory: counters that drift, and entries that outlive their request.

The members of a run stay far below their production limits, so no client would notice a leak.
"""

# ruff: noqa: SLF001 - a leak shows only in private state

import sys
from collections import Counter, deque
from collections.abc import Container, Iterable, Iterator
from typing import Final

from bitnexus.cluster.simulation.machine import Machine
from bitnexus.consensus.log import Log
from bitnexus.node.member.intake import Intake
from bitnexus.node.member.pending_submissions import PendingSubmissions, Submission
from bitnexus.storage.index.recent import ids_of

type Count = tuple[str, int, int]
"""The name of a counter, its value, and the value that its collection gives."""

OWNERS: Final = ("bitnexus.consensus.", "bitnexus.node.member.")
_COLLECTIONS: Final = (dict, set, list, deque)
CACHES: Final = {
    "Log._recent": "WINDOW_BLOCKS",
    "CatchUp._late": "MAX_LATE",
    "ExpirySchedule._next_holds": "EXPIRIES_PER_BLOCK",
    "SignatureChecks._newer": "REMEMBERED",
    "SignatureChecks._older": "REMEMBERED",
    "Tail._accounts": "_SPARE_ACCOUNTS",
}
"""The collections that an idle member keeps, each with the constant that limits its length."""
KEPT: Final = frozenset(
    {"Roster", "TransferCache", "Log._term_starts", "Log._tips", "BlockFetcher._memberships"}
    # The next block frees these reads. A leader makes them for ended holds that the index lists.
    | {"IndexedBooks._found", "IndexedBooks._covered"}
)
"""The classes and attributes that describe the chain, or that are limited in another way."""


def check_counters(machine: Machine) -> None:
    """Compare each counter of a running member with the collection that it counts."""
    for name, counted, actual in _counts(machine):
        assert counted == actual, f"{name} of {machine.name} is {counted}, but should be {actual}"


def leftovers(machine: Machine, members: Container[object]) -> list[str]:
    """Describe the entries in a member's collections, except caches and the entries per member.

    The search needs no list of the collections, so it also covers a new collection.
    """
    found = []
    parts: list[object] = [machine.driver]
    seen = set()
    while parts:
        part = parts.pop()
        owner = type(part)
        if id(part) in seen or not owner.__module__.startswith(OWNERS) or owner.__name__ in KEPT:
            continue
        seen.add(id(part))
        for attribute in getattr(part, "__dict__", ()) or getattr(part, "__slots__", ()):
            name = f"{owner.__name__}.{attribute}"
            value = getattr(part, attribute)
            if name in KEPT or isinstance(value, Counter) or getattr(value, "maxlen", None):
                continue
            if not isinstance(value, _COLLECTIONS):
                parts.append(value)
                continue
            count = _count_entries(value, members)
            limit = getattr(sys.modules[owner.__module__], CACHES[name]) if name in CACHES else 0
            if count > max(limit, 0):
                found.append(f"{count} in {name}")
            elif isinstance(value, dict) and not limit:
                parts += value.values()
    return found


def _count_entries(collection: Iterable[object], members: Container[object]) -> int:
    """Count a collection's entries. A member's entry counts only the collection that it holds."""
    count = 0
    for key in collection:
        if not isinstance(key, bytes) or key not in members:
            count += 1
        elif isinstance(collection, dict) and isinstance(collection[key], _COLLECTIONS):
            count += _count_entries(collection[key], members)
    return count


def _counts(machine: Machine) -> Iterator[Count]:
    replica = machine.running
    log = replica.raft.log
    block_bytes = sum(block.size_bytes for block in log._recent.values())
    yield "Log._recent_bytes", log._recent_bytes, block_bytes
    yield "the number of tips before the window", len(log._tips.keys() - log._recent.keys()), 1
    for progress in replica.raft.leadership.followers.values() if replica.raft.leadership else ():
        blocks = sum(append.blocks for append in progress.inflight)
        yield "Progress.inflight_blocks", progress.inflight_blocks, blocks
        size_bytes = sum(append.size_bytes for append in progress.inflight)
        yield "Progress.inflight_bytes", progress.inflight_bytes, size_bytes
    queue = machine.driver.submissions
    queued = [raw for submission in queue._waiting for raw in submission.transactions]
    yield "SubmitQueue._count", queue._count, len(queued)
    yield "SubmitQueue._size_bytes", queue._size_bytes, _size(queued)
    yield from _pending_counts(replica._pending)
    if replica._intake is not None:
        yield from _intake_counts(replica._intake, log)
    recent = replica._recent
    weight = sum(entry.weight for entry in recent._unread)
    yield "RecentIndex._unread_transactions", recent._unread_transactions, weight
    size_bytes = sum(entry.size_bytes for entry in recent._unread)
    yield "RecentIndex._unread_bytes", recent._unread_bytes, size_bytes
    serving = replica.fetching._reading.total() - len(replica.fetching._servings)
    yield "BlockFetcher._reading", serving, machine.reads.servings


def _pending_counts(pending: PendingSubmissions) -> Iterator[Count]:
    held: Counter[Submission] = Counter()
    size_bytes = 0
    for transaction_id, entry in pending._entries.items():
        if isinstance(entry, Submission):
            held[entry] += 1
            size_bytes += len(entry.transactions[entry.ids.index(transaction_id)])
        else:
            held.update(waiter.submission for waiter in entry.waiters)
            size_bytes += _size({waiter.raw for waiter in entry.waiters})
    yield "PendingSubmissions.size_bytes", pending.size_bytes, size_bytes
    for submission, count in held.items():
        yield "Submission._held", submission._held, count
        yield "Submission._open", submission._open, submission._outcomes.count(None)


def _intake_counts(intake: Intake, log: Log) -> Iterator[Count]:
    mempool = intake.mempool
    yield "Mempool.size_bytes", mempool.size_bytes, _size(mempool._queue.values())
    yield "Mempool._overflow_bytes", mempool._overflow_bytes, sum(mempool._overflow.values())
    stale = (mempool.authors.keys() | mempool.guarded) - mempool._queue.keys()
    yield "the number of authors without a queued transaction", len(stale), 0
    if intake._raft.leadership is intake._leadership and log.window_start <= log.applied_index + 1:
        blocks = [block for index, block in log._recent.items() if index > log.applied_index]
        stale = intake.dedup.unapplied.difference(*map(ids_of, blocks))
        yield "the number of ids in flight without a block", len(stale), 0


def _size(transactions: Iterable[bytes]) -> int:
    return sum(map(len, transactions))
