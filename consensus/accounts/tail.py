"""The books at the tip of a member's log: the applied state plus the unapplied blocks.

The tail is a cache of the log. Before each use it is compared with the log by block hash, and it is
rebuilt from the blocks' results if they differ. A truncation therefore needs no undo records.
"""

from collections import Counter, deque
from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol
from uuid import UUID

from bitnexus.consensus.accounts.blocks import BlockChanges, DecisionCheck, unique_ids
from bitnexus.consensus.accounts.checks import Books
from bitnexus.consensus.accounts.results import (
    AccountState,
    Decision,
    PeriodLock,
    StatusChange,
    count_plain,
    decode_decision,
    states_in,
)
from bitnexus.consensus.accounts.work import Budget
from bitnexus.consensus.block import Block, InvalidBlockError, Rule
from bitnexus.consensus.decisions import EFFECTIVE, decode_stored, has_decisions
from bitnexus.consensus.fast_codec import are_plain
from bitnexus.consensus.log import Log
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.consensus.transaction import check_transaction, transaction_ids

_SPARE_ACCOUNTS: Final = 20_000
"""About this many accounts of applied blocks stay in the tail, which saves decoding them."""
_REBUILT_BYTES_PER_US: Final = 30
"""The speed of reading a block's changes from its results."""


class AppliedBooks(Books, Protocol):
    """The books as of the last applied block."""

    def first_recorded(self, ids: Sequence[bytes]) -> bytes | None:
        """Return the first id that is in an applied block, or None."""


class AppliedBlock(NamedTuple):
    """The ids in a block, and the new states of the accounts that it changes."""

    ids: list[bytes]
    states: dict[str, bytes] | None = None
    changes: BlockChanges | None = None
    """All changes of a block with decisions, if the tail has held the block."""


class _Unapplied(NamedTuple):
    block: Block
    changes: BlockChanges


class Tail:
    """The books as of the block that was last passed to `move_to`."""

    def __init__(self, log: Log, applied: AppliedBooks, budget: Budget | None = None) -> None:
        self.applied_operations: Counter[str] = Counter()
        """How many `accepted` and `declined` operations `take_applied` has removed."""
        self._log = log
        self._applied = applied
        self._budget = budget or Budget()
        self._check: DecisionCheck | None = None
        """The unfinished check of a block. The block's hash determines the state before it."""
        self._applied_index = log.applied_index
        self._blocks: deque[_Unapplied] = deque()
        self._ids: set[bytes] = set()
        self._lock: PeriodLock | None = None
        """The newest period lock since the tail was last empty."""
        self._accounts: dict[str, AccountState] = {}
        """The newest state of each account that an unapplied block changes, and of some others."""

    def account(self, name: str) -> AccountState | None:
        """See `Books.account`."""
        return self._accounts.get(name) or self._applied.account(name)

    def decision(self, operation_id: bytes) -> Decision | None:
        """See `Books.decision`."""
        if operation_id not in self._ids:
            return self._applied.decision(operation_id)
        found = (one.changes.decisions.get(operation_id) for one in self._blocks)
        return next((decode_decision(raw) for raw in found if raw), None)

    def status_change(self, transfer_id: bytes) -> StatusChange | None:
        """See `Books.status_change`."""
        for _, changes in reversed(self._blocks):
            if change := changes.status_changes.get(transfer_id):
                return change
        if transfer_id in self._ids:  # a follow-up comes after its original
            return None
        return self._applied.status_change(transfer_id)

    def locked_through(self) -> str | None:
        """See `Books.locked_through`."""
        return self._applied.locked_through() if self._lock is None else self._lock.through

    def last_record(self, user_id: str) -> bytes | None:
        """See `Books.last_record`."""
        found = (one.changes.last_records.get(user_id) for one in reversed(self._blocks))
        return next(filter(None, found), None) or self._applied.last_record(user_id)

    def move_to(self, index: int) -> bool:
        """Make the tail end at the log's block `index`, which must not be below the applied index.

        Return False if blocks that are only on disk must be applied first, as after a restart.
        Also return False if the budget is spent first.
        """
        assert index >= self._applied_index, "the applied state cannot be rolled back"
        if self._blocks:
            last = self._blocks[-1].block
            if last.index > index or self._log.hash_at(last.index) != last.hash:
                self._clear()
        for missing in range(self._applied_index + len(self._blocks) + 1, index + 1):
            block = self._log.recent_block(missing)
            if block is None or self._budget.is_spent:
                return False
            if has_decisions(block.transactions):
                self._budget.left_us -= block.size_bytes // _REBUILT_BYTES_PER_US
            self.append(block, BlockChanges.of(block))
        return True

    def verify(self, block: Block) -> None:
        """Check the next block's transactions, and append it. Raises InvalidBlockError.

        After BudgetSpentError or an error of the applied books, another call continues the check.
        """
        if not has_decisions(block.transactions) and are_plain(block.transactions):
            changes = BlockChanges(block.transactions)
        else:
            if self._check is None or self._check.block.hash != block.hash:
                chain_format = self._log.roster.format_at(block.index - 1)
                self._check = DecisionCheck(
                    block, self, chain_format=chain_format, budget=self._budget
                )
            changes, self._check = self._check.run(), None
            _check_records(changes.records)
        ids = unique_ids(changes.ids, len(block.transactions))
        shared = ids & self._ids
        reused = min(shared) if shared else self._applied.first_recorded(changes.ids)
        if reused is not None:
            detail = f"the id {UUID(bytes=reused)} is already recorded"
            raise InvalidBlockError(Rule.DUPLICATE, detail)
        self.append(block, changes)

    def append(self, block: Block, changes: BlockChanges) -> None:
        """Append the next block with its changes."""
        assert block.index == self._applied_index + len(self._blocks) + 1, "the tail has no gaps"
        self._blocks.append(_Unapplied(block, changes))
        self._ids.update(changes.ids)
        self._lock = self._lock if changes.lock is None else changes.lock
        self._accounts.update(changes.accounts)

    def take_applied(self, block: Block) -> AppliedBlock:
        """Remove the block that is being applied, and return its effects."""
        assert block.index == self._applied_index + 1, "blocks are applied in order"
        self._applied_index = block.index
        if not self._blocks or self._blocks[0].block.hash != block.hash:
            self._clear()
            if not has_decisions(block.transactions):
                return AppliedBlock(transaction_ids(block.transactions))
            decisions = block.transactions[count_plain(block.transactions) :]
            declined = sum(decode_stored(raw).verdict not in EFFECTIVE for raw in decisions)
            self._count(len(decisions), declined)
            return AppliedBlock(transaction_ids(block.transactions), states_in(decisions))
        changes = self._blocks.popleft().changes
        if self._blocks:
            self._ids.difference_update(changes.ids)
        else:
            self._ids.clear()
            self._lock = None
        if len(self._accounts) > _SPARE_ACCOUNTS + 2 * len(self._ids):
            self._drop_applied_accounts()
        if not changes.decisions:
            return AppliedBlock(changes.ids)
        self._count(len(changes.decisions), changes.declined)
        return AppliedBlock(changes.ids, changes.states, changes)

    def _drop_applied_accounts(self) -> None:
        self._accounts = {}
        for _, changes in self._blocks:
            self._accounts.update(changes.accounts)

    def _count(self, operations: int, declined: int) -> None:
        self.applied_operations["accepted"] += operations - declined
        self.applied_operations["declined"] += declined

    def _clear(self) -> None:
        self._blocks.clear()
        self._ids.clear()
        self._lock = None
        self._accounts = {}


def _check_records(records: Sequence[bytes]) -> None:
    """Reject a malformed plain record, which would stop every member that indexes it."""
    if not records or are_plain(records):
        return
    for position, raw in enumerate(records):
        try:
            check_transaction(raw)
        except InvalidTransactionError as error:
            detail = f"transaction {position} is malformed: {error.field}"
            raise InvalidBlockError(Rule.ENCODING, detail) from None
