"""A member's books: decides the leader's blocks and verifies the blocks of other members.

An account's applied state is its newest result in the chain, which the index locates. A bounded
cache holds recently used accounts. A read that misses the cache blocks the event loop, so each pump
has a budget for such reads. When the budget is spent or a block is damaged, the work is postponed
and nothing is decided. Damage is therefore never mistaken for a missing account.

The cache has two generations. When the newer generation is full, it replaces the older generation,
so the accounts that have not changed since the previous replacement are evicted together.

After a restart, the member scans its chain backwards, which loads accounts up to 200 times faster
than such reads. Once the cache holds every account, nothing is read any more.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from bitnexus.consensus.accounts.blocks import decide_block
from bitnexus.consensus.accounts.operations import ACCOUNTS_FORMAT
from bitnexus.consensus.accounts.results import (
    decode_account,
    decode_decision,
    encode_result,
)
from bitnexus.consensus.accounts.signatures import maybe_signed
from bitnexus.consensus.accounts.table import AccountTable
from bitnexus.consensus.accounts.tail import Tail
from bitnexus.consensus.block import InvalidBlockError, Rule, transaction_id
from bitnexus.consensus.decisions import OPERATION_MARK, has_decisions, is_decision
from bitnexus.node.member.signature_checks import SignatureChecks
from bitnexus.storage.errors import DamagedBlockError, IndexMismatchError
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.subjects import ACCOUNT, HOLD_KEY, TRANSFER

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from bitnexus.consensus.accounts.results import AccountState, Decision, StatusChange
    from bitnexus.consensus.block import Block
    from bitnexus.consensus.log import Log
    from bitnexus.consensus.raft import Raft
    from bitnexus.storage.index.recent import Lookup

CACHED_ACCOUNTS: Final = 1_100_000
_CACHED_BYTES: Final = 128 << 20
"""The capacity of each of the cache's two generations, in accounts and in bytes."""
READS_PER_PUMP: Final = 100
"""The budget of a pump, in reads that miss the cache."""
_READ_US: Final = 150
"""The usual duration of a read. A read that waits for the disk costs more of the budget."""
DECISIONS_PER_READ: Final = 8
"""The number of decisions that cost as much of the budget as one read."""
DECISIONS_PER_BLOCK: Final = 1_000
"""The limit on requests in a block with operations. Twice as many would stall the event loop."""
EXPIRIES_PER_BLOCK: Final = 200
SLOW_DECISIONS_PER_BLOCK: Final = 400
"""The limit on operations that do not take the fast path. Deciding each takes about 30 µs."""
SCANNED_PER_READ: Final = 200
"""The number of transactions that take as long to scan as one read of an account.

The scan earns this much credit for each account that it finds and for each read of an account. It
therefore continues as long as it loads accounts faster than reads would.
"""
_MAX_SCAN_CREDIT: Final = 200_000
SCANNED_PER_PUMP: Final = 3_000
_SCANNED_PER_BLOCK: Final = 25
"""The number of transactions that take as long to scan as an empty block."""
_SCANNED_PER_FIND: Final = 10
"""A scan that finds an account in fewer transactions than this takes precedence over reads."""
_PUMPS_PER_RETRY: Final = 12
LONG_CHAIN_BLOCKS: Final = 1_000
"""With this many blocks, the scan begins after a restart without waiting for a read."""


class DiskReads(NamedTuple):
    """Fast paths for reading the chain. Each returns None if it cannot verify what it has read."""

    row: Callable[[Place], bytes | None] = lambda _place: None
    transactions: Callable[[int], Sequence[bytes] | None] = lambda _index: None
    clock_us: Callable[[], int] = lambda: 0
    """Only measures the duration of reads."""


class _BudgetSpentError(Exception):
    """A read must wait for the next pump."""


class IndexedBooks:
    """The books as of the last applied block. Reads raise the errors of the index and the chain."""

    def __init__(
        self,
        lookup: Lookup,
        log: Log,
        *,
        read: Callable[[Place], bytes],
        read_block: Callable[[int], Sequence[bytes]],
        clock_us: Callable[[], int],
    ) -> None:
        """`read` returns one verified transaction, and `read_block` all those of a block."""
        self.budget = self.reads_per_pump = READS_PER_PUMP
        self.max_cached = CACHED_ACCOUNTS
        self._lookup = lookup
        self._read = read
        self._clock_us = clock_us
        self._read_block = read_block
        self.cache = AccountTable(), AccountTable()
        """The accounts that were changed or read recently, and the generation before them."""
        self._log = log
        self._unscanned = log.applied_index
        """The cache has every account that changed after this block."""
        self._older_through = log.applied_index
        """The newer generation has every account that changed after this block."""
        self._scan_credit = _MAX_SCAN_CREDIT if log.applied_index >= LONG_CHAIN_BLOCKS else 0
        self._pauses = 0
        """The number of pumps that postponed work leaves to a scan that finds many accounts."""
        self._found: dict[str | bytes, bytes | None] = {}
        """The transactions read since the last applied block, so that postponed work advances."""

    def cached_account(self, name: str) -> AccountState | None:
        """Return an account if it is in the cache. None does not mean that it does not exist."""
        state = self.cache[0].get(name) or self.cache[1].get(name)
        return None if state is None else decode_account(state)

    def queried_account(self, name: str) -> AccountState | None:
        """Like `cached_account`, for a client's query. A miss lets the scan continue."""
        account = self.cached_account(name)
        if account is None:
            self._scan_credit = min(self._scan_credit + SCANNED_PER_READ, _MAX_SCAN_CREDIT)
        return account

    def account(self, name: str) -> AccountState | None:
        """See `Books.account`."""
        account = self.cached_account(name)
        if account is not None or self._has_all_accounts:
            return account
        if (raw := self._find(ACCOUNT + name, before=Place(self._unscanned + 1, 0))) is not None:
            changed = decode_decision(raw).accounts if is_decision(raw) else []
            account = next((one for one in changed if one.name == name), None)
            if account is None:
                raise IndexMismatchError(f"the index lists a wrong entry for account {name!r}")
            self.cache[0].put(name, encode_result(account))
        return account

    def decision(self, operation_id: bytes) -> Decision | None:
        """See `Books.decision`."""
        raw = self._find(operation_id)
        if raw is not None and transaction_id(raw) != operation_id:
            raise IndexMismatchError("the index maps an id to the wrong transaction")
        return decode_decision(raw) if raw is not None and is_decision(raw) else None

    def status_change(self, transfer_id: bytes) -> StatusChange | None:
        """See `Books.status_change`."""
        raw = self._find(TRANSFER + transfer_id.hex())
        if raw is None:
            return None
        change = decode_decision(raw).status_change if is_decision(raw) else None
        if change is None or change.transfer != transfer_id:
            raise IndexMismatchError("the index lists a wrong entry for a transfer")
        return change

    def last_record(self, user_id: str) -> bytes | None:
        """See `Books.last_record`."""
        raw = self._find(user_id)
        return None if raw is None else transaction_id(raw)

    def first_recorded(self, ids: Sequence[bytes]) -> bytes | None:
        """See `AppliedBooks.first_recorded`."""
        places = self._lookup.places(ids)
        return ids[places.index(next(filter(None, places)))] if any(places) else None

    def apply(self, states: AccountTable | None) -> None:
        """Advance by one block, which may give some accounts new `states`.

        Only this method evicts accounts, so postponed work never loses what it has read.
        """
        self._found.clear()
        if states is None:
            return
        self.cache[0].merge(states)
        if self._is_full:
            if self.cache[1]:
                self._unscanned = self._older_through
            self.cache = AccountTable(), self.cache[0]
            self._older_through = self._log.applied_index

    @property
    def is_scanning(self) -> bool:
        """True if the next call of `scan` will read a block."""
        if self._scan_credit <= 0 or self._has_all_accounts or self.cache[1]:
            return False
        return not self._is_full

    def scan(self) -> None:
        """Cache the accounts of the newest blocks not yet scanned. Raises DamagedBlockError.

        While the scan finds many accounts, postponed work is retried only in every few pumps.
        """
        accounts = self.cache[0]
        scanned, known = 0, len(accounts)
        while scanned < SCANNED_PER_PUMP and self.is_scanning:
            credit, self._scan_credit = self._scan_credit, 0  # damage ends the scan
            transactions = self._read_block(self._unscanned)
            states, before = AccountTable(), len(accounts)
            states.put_results(transactions)
            accounts.merge(states, replaces=False)
            added = len(accounts) - before
            self._unscanned -= 1
            cost = _SCANNED_PER_BLOCK + len(transactions)
            scanned += cost
            self._scan_credit = min(credit - cost + added * SCANNED_PER_READ, _MAX_SCAN_CREDIT)
        if self._pauses and (len(accounts) - known) * _SCANNED_PER_FIND > scanned:
            self._pauses, self.budget = self._pauses - 1, 0

    @property
    def _has_all_accounts(self) -> bool:
        return self._log.roster.format_at(self._unscanned) < ACCOUNTS_FORMAT

    @property
    def _is_full(self) -> bool:
        return len(self.cache[0]) > self.max_cached or self.cache[0].size_bytes > _CACHED_BYTES

    def _find(self, key: str | bytes, before: Place | None = None) -> bytes | None:
        """Return a subject's newest transaction (`before` a place), or the one with an id."""
        if key not in self._found:
            if self.budget <= 0:
                self._pauses = _PUMPS_PER_RETRY - 1
                raise _BudgetSpentError
            self.budget -= 1
            started_us = self._clock_us()
            if isinstance(key, bytes):
                (place,) = self._lookup.places([key])
            else:
                places = self._lookup.history(key, after=before, limit=1, newest_first=True)
                place = places[0] if places else None
            self._found[key] = None if place is None else self._read(place)
            self.budget -= (self._clock_us() - started_us) // _READ_US
            if before is not None:
                self._scan_credit += SCANNED_PER_READ
        return self._found[key]


class MemberBooks:
    """Seals and verifies blocks against the state at the log's tip."""

    def __init__(
        self,
        raft: Raft,
        lookup: Lookup,
        reads: DiskReads,
        *,
        on_damage: Callable[[DamagedBlockError], None],
    ) -> None:
        self._raft = raft
        self._lookup = lookup
        self._read_row = reads.row
        self._on_damage = on_damage
        self.applied = IndexedBooks(
            lookup,
            raft.log,
            read=self._read,
            read_block=lambda index: (
                reads.transactions(index) or raft.log.block(index).transactions
            ),
            clock_us=reads.clock_us,
        )
        self.signatures = SignatureChecks(raft.appends.cluster_id)
        self._tail = Tail(raft.log, self.applied)
        self.applied_operations = self._tail.applied_operations
        self._expired_through = b""
        """The key of the last hold that this leader has tried to expire."""
        self._next_holds: list[bytes] | None = None
        """The keys of the indexed holds after that hold, or None if they must be read again."""

    @property
    def is_out_of_budget(self) -> bool:
        """True if postponed work can continue in the next pump."""
        return self.applied.budget <= 0 or self.signatures.budget <= 0

    @property
    def has_work(self) -> bool:
        """True if the next pump must follow immediately."""
        return self.is_out_of_budget or (self.applied.is_scanning and self._raft.leader is not None)

    def begin_pump(self) -> None:
        """Renew the budget, and continue to fill the cache unless that could delay an election."""
        self.applied.budget = self.applied.reads_per_pump
        self.signatures.begin_pump()
        try:
            if self.applied.is_scanning and self._raft.leader is not None:
                self.applied.scan()
        except DamagedBlockError as error:
            self._on_damage(error)

    def verify(self, block: Block) -> bool:
        """Check a block's signatures, ids and decisions. Return False to be called again later.

        Raises InvalidBlockError.
        """
        if self.is_out_of_budget or not self._tail.move_to(block.index - 1):
            return False
        if has_decisions(block.transactions):
            faults = self.signatures.faults(maybe_signed(block.transactions))
            if faults is None:
                return False
            if faults:
                raise InvalidBlockError(Rule.DECISION, next(iter(faults.values())))
        try:
            self._tail.verify(block)
        except _BudgetSpentError:
            return False
        except DamagedBlockError as error:
            self._on_damage(error)
            return False
        if block.transactions and is_decision(block.transactions[-1]):
            self.applied.budget -= len(block.transactions) // DECISIONS_PER_READ
        return True

    def seal(self, requests: Mapping[bytes, bytes]) -> Collection[bytes] | None:
        """Seal the due expiries and as many requests as fit. None may be `forged`. Leader only.

        Return the ids in the new block, or None if sealing must be repeated later.
        """
        raft, due = self._raft, self.due_holds()
        if not due and max(requests.values()) < OPERATION_MARK:
            raft.propose(tuple(requests.values()))
            return requests
        if self.is_out_of_budget or not self._tail.move_to(raft.log.last_index):
            return None
        try:
            changes = decide_block(
                list(islice(requests.values(), DECISIONS_PER_BLOCK)),
                self._tail,
                timestamp_us=raft.next_timestamp_us,
                due_holds=[HOLD_KEY.unpack(key)[1] for key in due],
                salts=raft.salts(),
                cache=self._tail.cache,
                max_slow=SLOW_DECISIONS_PER_BLOCK,
            )
        except _BudgetSpentError:
            return None
        except DamagedBlockError as error:
            self._on_damage(error)
            return None
        if due:
            self._expired_through, self._next_holds = due[-1], None
        self.applied.budget -= len(changes.decisions) // DECISIONS_PER_READ
        if changes.records or changes.decisions:
            self._tail.append(
                raft.propose((*changes.records, *changes.decisions.values())), changes
            )
        return changes.ids

    def forged(self, requests: Mapping[bytes, bytes]) -> list[bytes] | None:
        """Return the ids of the requests with an invalid signature, or None to be called again.

        Only a faulty member forwards such a request. Sealing it would cost this leader its place.
        """
        if max(requests.values(), default=b"") < OPERATION_MARK:
            return []
        if self.signatures.budget <= 0:
            return None
        faults = self.signatures.faults(maybe_signed(requests.values()))
        return None if faults is None else list(map(transaction_id, faults))

    def due_holds(self) -> list[bytes]:
        """Return the keys of the next holds whose deadline has passed. Some may have ended.

        Only indexed holds are found, so an expiry can be a second late. Correctness does not depend
        on it, because the rules decline a capture from the deadline on.
        """
        if self._next_holds is None:
            log = self._raft.log
            if log.roster.format_at(log.applied_index) < ACCOUNTS_FORMAT:
                self._next_holds = []  # the index cannot have a hold before `rescan_holds`
                return []
            after = self._expired_through
            self._next_holds = self._lookup.open_holds(after=after, limit=EXPIRIES_PER_BLOCK)
        if not self._next_holds:
            return []
        later = HOLD_KEY.pack(self._raft.next_timestamp_us + 1, b"")
        return (
            [key for key in self._next_holds if key < later] if self._next_holds[0] < later else []
        )

    def rescan_holds(self) -> None:
        """Search the holds from the start, because the index or the leader has changed."""
        self._expired_through, self._next_holds = b"", None

    def apply(self, block: Block) -> list[bytes]:
        """Advance the applied state to the next committed block, and return the block's ids."""
        ids, states = self._tail.take_applied(block)
        self.applied.apply(states)
        return ids

    def _read(self, place: Place) -> bytes:
        log = self._raft.log
        block = log.recent_block(place.index)
        if block is None and (row := self._read_row(place)) is not None:
            return row
        if place.index <= log.applied_index:
            for raw in (block or log.block(place.index)).transactions[place.position :][:1]:
                return raw
        raise IndexMismatchError(f"the index lists {place}, which does not exist")
