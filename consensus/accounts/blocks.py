"""Decides the operations of a whole block, for the leader that seals it and for every verifier.

The leader, followers, catch-up and `verify` all run `BlockState.decide`, so they can disagree only
if their states differ. Records without a condition or a signature come first in a block. Their
positions therefore equal their positions in the lists that programs for format 1 read.
"""

from __future__ import annotations

from functools import cached_property, partial
from itertools import islice
from typing import TYPE_CHECKING, Final

from bitnexus.consensus.accounts.fast_path import accept_transfers, remaining
from bitnexus.consensus.accounts.operations import (
    ACCOUNTS_FORMAT,
    Condition,
    Expire,
    Record,
    RecordTerms,
    check_operation,
    decode_operation,
    encode_operation,
    scope_of,
)
from bitnexus.consensus.accounts.results import (
    AccountState,
    StatusChange,
    TransferStatus,
    count_plain,
    decisions_in,
    decode_account,
    decode_decision,
    encode_result,
    states_in,
)
from bitnexus.consensus.accounts.rules import Declined, decide
from bitnexus.consensus.accounts.table import AccountTable
from bitnexus.consensus.block import (
    MAX_BLOCK_BYTES,
    MAX_BLOCK_TRANSACTIONS,
    TRANSACTION_OVERHEAD_BYTES,
    InvalidBlockError,
    Rule,
)
from bitnexus.consensus.decisions import (
    ACCEPTED,
    OPERATION_MARK,
    RECORD_MARK,
    SALT_BYTES,
    decode_stored,
)
from bitnexus.consensus.payload import ENCODER, InvalidTransactionError
from bitnexus.consensus.transaction import (
    TRANSACTION_ID_BYTES,
    decode_transaction,
    transaction_ids,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from bitnexus.consensus.accounts.operations import Operation
    from bitnexus.consensus.accounts.results import Decision, Result
    from bitnexus.consensus.accounts.rules import Books
    from bitnexus.consensus.block import Block

    Cache = Sequence[AccountTable]
    """The accounts that are in memory. An account's state is in the first table that has it."""

_RECORD_START: Final = RECORD_MARK + bytes((0xC4, TRANSACTION_ID_BYTES))
"""The msgpack headers of a plain record's array and id."""
_CONDITION_TAG: Final = ENCODER.encode(Condition.__struct_config__.tag)
_RECORD_TERMS: Final = ENCODER.encode(Record())


class BlockChanges:
    """The changes that the transactions of one block make to the books."""

    def __init__(self, records: Sequence[bytes]) -> None:
        """Start with the block's records without a condition."""
        self.records = records
        self.decisions: dict[bytes, bytes] = {}
        """The encoded decisions by id, in the block's order."""
        self.status_changes: dict[bytes, StatusChange] = {}
        self.declined = 0
        """The number of declines. The fast path only accepts, so it need not count."""

    @classmethod
    def of(cls, block: Block) -> BlockChanges:
        """Read the changes from the results of a block that is already verified."""
        changes = cls(block.transactions[: count_plain(block.transactions)])
        for position, decision in decisions_in(block.transactions):
            raw, is_accepted = block.transactions[position], decision.reason is None
            changes.add(raw, decision.operation, decision.results, is_accepted=is_accepted)
        return changes

    @cached_property
    def states(self) -> AccountTable:
        """The final state of each changed account. A block without decisions needs no table."""
        return AccountTable()

    @property
    def accounts(self) -> dict[str, AccountState]:
        """The final state of each changed account. Each access decodes all decisions."""
        states = states_in(list(self.decisions.values()))
        return {name: decode_account(state) for name, state in states.items()}

    @cached_property
    def ids(self) -> list[bytes]:
        """The ids in the order of the block, which must be complete."""
        return [*transaction_ids(self.records), *self.decisions]

    @cached_property
    def last_records(self) -> dict[str, bytes]:
        """The id of each user's newest accepted record. Only conditions need it."""
        return {record.user_id: record.id for record in map(decode_transaction, self.records)}

    def add(
        self, raw: bytes, operation: Operation, results: Sequence[Result], *, is_accepted: bool
    ) -> None:
        """Append the encoded decision `raw`, which records `operation` and `results`."""
        self.decisions[operation.id] = raw
        self.declined += not is_accepted
        for result, part in zip(results, decode_stored(raw).parts[1:], strict=True):
            if isinstance(result, AccountState):
                self.states.put(result.name, part[SALT_BYTES:])
            elif isinstance(result, StatusChange) and result.status is not TransferStatus.HELD:
                self.status_changes[result.transfer] = result
        if is_accepted and isinstance(operation.terms, RecordTerms):
            self.last_records[operation.user_id] = operation.id


class BlockState:
    """The books in the middle of a block: the state `before` it, plus its changes so far."""

    def __init__(
        self, before: Books, records: Sequence[bytes], timestamp_us: int, cache: Cache | None = None
    ) -> None:
        """A `cache` of the accounts in `before` enables the fast path for simple transfers."""
        self.changes = BlockChanges(records)
        self.free_bytes = 0
        """The space that is left for new decisions."""
        self._cache = cache
        self._before = before
        self._timestamp_us = timestamp_us

    def account(self, name: str) -> AccountState | None:
        """See `Books.account`."""
        state = self.changes.states.get(name)
        return self._before.account(name) if state is None else decode_account(state)

    def decision(self, operation_id: bytes) -> Decision | None:
        """See `Books.decision`."""
        raw = self.changes.decisions.get(operation_id)
        return self._before.decision(operation_id) if raw is None else decode_decision(raw)

    def status_change(self, transfer_id: bytes) -> StatusChange | None:
        """See `Books.status_change`."""
        own = self.changes.status_changes.get(transfer_id)
        return own or self._before.status_change(transfer_id)

    def last_record(self, user_id: str) -> bytes | None:
        """See `Books.last_record`."""
        return self.changes.last_records.get(user_id) or self._before.last_record(user_id)

    def decide(self, operation: Operation) -> tuple[str, Sequence[Result]]:
        """Return the verdict and the results of the next operation, without adding them."""
        try:
            return ACCEPTED, decide(operation, self, self._timestamp_us)
        except Declined as declined:
            return declined.reason.value, [declined.facts]

    def add_simple(self, run: Sequence[bytes], salts: Iterator[bytes] | None = None) -> int:
        """Add the leading transfers that `fast_path.accept_transfers` accepts, and count them."""
        if self._cache is None:
            return 0
        tables = self.changes.states, *self._cache
        decisions = accept_transfers(
            run, tables, self._before.account, salts=salts, free_bytes=self.free_bytes
        )
        self.changes.decisions.update(zip(transaction_ids(decisions), decisions, strict=True))
        self.free_bytes -= sum(map(len, decisions)) + len(decisions) * TRANSACTION_OVERHEAD_BYTES
        return len(decisions)


def decide_block(
    requests: Sequence[bytes],
    before: Books,
    *,
    timestamp_us: int,
    due_holds: Sequence[bytes],
    salts: Iterator[bytes],
    cache: Cache | None = None,
    max_slow: int = MAX_BLOCK_TRANSACTIONS,
) -> BlockChanges:
    """Decide the leader's next block, which holds the `records` and then the `decisions` returned.

    `requests` are valid plain records and operations with unused ids, oldest first. The block takes
    as many as fit, and never takes an operation without the operations before it. The holds among
    `due_holds` that are still open expire first. `salts` yields unpredictable 16-byte values.
    The block ends after `max_slow` operations that did not take the fast path.
    """
    records, operations = _split(requests[: MAX_BLOCK_TRANSACTIONS - len(due_holds)])
    expiries = [_expiry(hold_id, operation_id=next(salts)) for hold_id in due_holds]
    state = BlockState(before, records, timestamp_us, cache)
    state.free_bytes = MAX_BLOCK_BYTES - sum(map(len, records))
    state.free_bytes -= (len(records) + 1) * TRANSACTION_OVERHEAD_BYTES
    slow = remaining(expiries + operations, partial(state.add_simple, salts=salts))
    for _, request in islice(slow, len(expiries) + max_slow):
        operation = decode_operation(request)
        verdict, results = state.decide(operation)
        is_accepted = verdict == ACCEPTED
        if not is_accepted and isinstance(operation.terms, Expire):
            continue
        parts = [next(salts) + data for data in (request, *map(encode_result, results))]
        raw = ENCODER.encode((operation.id, verdict, parts))
        state.free_bytes -= len(raw) + TRANSACTION_OVERHEAD_BYTES
        if state.free_bytes < 0:
            break
        state.changes.add(raw, operation, results, is_accepted=is_accepted)
    return state.changes


def check_decisions(
    block: Block, before: Books, *, chain_format: int, cache: Cache | None = None
) -> BlockChanges:
    """Decide a block again, and return its changes. Raises InvalidBlockError if it differs.

    `chain_format` is the format in effect before the block. The caller verifies the signatures, and
    checks that no id is reused.
    """
    count = count_plain(block.transactions)
    records, decisions = block.transactions[:count], block.transactions[count:]
    if records and not _are_records(records):
        detail = "a transaction is neither a plain record nor a decision after the plain records"
        raise InvalidBlockError(Rule.DECISION, detail)
    if not decisions:
        return BlockChanges(records)
    if chain_format < ACCOUNTS_FORMAT:
        raise InvalidBlockError(Rule.DECISION, f"chain format {chain_format} has no decisions")
    state = BlockState(before, records, block.timestamp_us, cache)
    for number, raw in remaining(decisions, state.add_simple):
        try:
            _check_decision(raw, state)
        except InvalidTransactionError as error:
            detail = f"transaction {count + number}: {error}"
            raise InvalidBlockError(Rule.DECISION, detail) from None
    return state.changes


def unique_ids(listed: Sequence[bytes], count: int) -> set[bytes]:
    """Return the ids of `count` transactions as a set. Raises InvalidBlockError for a repeat."""
    ids = set(listed)
    if len(ids) < count:
        raise InvalidBlockError(Rule.DUPLICATE, "an id occurs twice in the block")
    return ids


def _check_decision(raw: bytes, state: BlockState) -> None:
    """Check one decision and add it to `state`. Errors must not disclose any balance."""
    stored = decode_stored(raw)
    request, *recorded = [part[SALT_BYTES:] for part in stored.parts]
    operation = check_operation(request)
    if operation.id != stored.id:
        raise InvalidTransactionError("id", "differs from the id of its operation")
    verdict, results = state.decide(operation)
    if verdict != stored.verdict:
        detail = f"is {stored.verdict!r:.40}, but the rules give {verdict!r}"
        raise InvalidTransactionError("verdict", detail)
    if verdict != ACCEPTED and isinstance(operation.terms, Expire):
        raise InvalidTransactionError("verdict", "an expiry is never declined")
    if recorded != list(map(encode_result, results)):
        raise InvalidTransactionError("results", "differ from the results that the rules give")
    state.changes.add(raw, operation, results, is_accepted=verdict == ACCEPTED)


def _are_records(transactions: Sequence[bytes]) -> bool:
    """Return True if all transactions start like a plain record with a complete id."""
    lowest, highest = min(transactions), max(transactions)
    has_ids = min(map(len, transactions)) > len(_RECORD_START) + TRANSACTION_ID_BYTES
    return has_ids and lowest.startswith(_RECORD_START) and highest.startswith(_RECORD_START)


def _split(requests: Sequence[bytes]) -> tuple[list[bytes], list[bytes]]:
    """Separate a prefix of the requests into plain records and operations.

    The prefix ends before a record that would overtake a conditional or signed record of the same
    user. It also ends when the records fill a third of a block, so that the largest decision fits.
    """
    if min(requests, default=b"") >= OPERATION_MARK:
        return [], list(requests)
    records: list[bytes] = []
    operations: list[bytes] = []
    conditional_users: set[str] = set()
    record_bytes = 0
    for raw in requests:
        if raw.startswith(RECORD_MARK):
            record_bytes += len(raw) + TRANSACTION_OVERHEAD_BYTES
            if record_bytes > MAX_BLOCK_BYTES // 3 or (
                conditional_users and decode_transaction(raw).user_id in conditional_users
            ):
                break
            records.append(raw)
            continue
        operations.append(raw)
        if _CONDITION_TAG in raw or _RECORD_TERMS in raw:  # faster than decoding every operation
            operation = decode_operation(raw)
            if isinstance(operation.terms, RecordTerms):
                conditional_users.add(operation.user_id)
    return records, operations


def _expiry(hold_id: bytes, *, operation_id: bytes) -> bytes:
    """Build the expiry of a hold. Its id is unpredictable, so no client can take it first."""
    terms = Expire(original=hold_id)
    return encode_operation(terms, operation_id=operation_id, user_id=scope_of(terms))
