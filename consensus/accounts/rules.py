"""The rules of the ledger: decides one operation against the books.

`decide` returns the results of an operation, or raises `Declined`. It changes nothing, so a
declined operation has no effect. The checks run in a fixed order, and the first failed check gives
the reason. Every member must reach the same decision, so a rule can change only with a new chain
format. All arithmetic is on whole units (`amounts.py`). The caller has verified the
operation's signatures (`signatures.py`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol, assert_never

from msgspec.structs import replace

from bitnexus.consensus.accounts.amounts import UNITS_LIMIT, format_units, to_units
from bitnexus.consensus.accounts.operations import (
    MIN_POSTINGS,
    Capture,
    Condition,
    Expire,
    Open,
    Record,
    Reverse,
    TransferTerms,
    Update,
    Void,
)
from bitnexus.consensus.accounts.results import (
    AccountState,
    DeclineFacts,
    DeclineReason,
    StatusChange,
    TransferStatus,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.consensus.accounts.operations import Operation, Posting
    from bitnexus.consensus.accounts.results import Decision, Result

_MICROS_PER_SECOND: Final = 1_000_000

_Changes = list[tuple[AccountState, int]]
"""Accounts with their net change in units. A negative change is a debit."""


class Books(Protocol):
    """The state after all earlier transactions. None always means "does not exist"."""

    def account(self, name: str) -> AccountState | None:
        """Return the newest state of an account."""

    def decision(self, operation_id: bytes) -> Decision | None:
        """Return the decision with this id. A plain record has no decision."""

    def status_change(self, transfer_id: bytes) -> StatusChange | None:
        """Return the change that ended a hold or reversed a transfer."""

    def last_record(self, user_id: str) -> bytes | None:
        """Return the id of a user's newest accepted plain record."""


class Declined(Exception):  # noqa: N818 - a decline is an outcome, not an error
    """An operation fails against the state. The decline is recorded, and is final for its id."""

    def __init__(
        self,
        reason: DeclineReason,
        account: str | None = None,
        *,
        available: str | None = None,
        last: bytes | None = None,
    ) -> None:
        super().__init__(reason)
        self.reason = reason
        self.facts = DeclineFacts(account, available, last)


def decide(operation: Operation, books: Books, now_us: int) -> Sequence[Result]:
    """Return the results of a valid operation in a block of time `now_us`. Raises Declined."""
    match terms := operation.terms:
        case TransferTerms():
            return _transfer(operation, terms, books, now_us)
        case Open():
            return _open(operation.user_id, terms, books)
        case Update():
            return _update(operation, terms, books)
        case Capture():
            return _capture(terms, books, now_us)
        case Void() | Expire():
            return _release(terms, books, now_us)
        case Reverse():
            return _reverse(operation, terms, books)
        case Condition() | Record():
            return _record(operation.user_id, terms, books)
        case _:
            assert_never(terms)


# Accounts


def _open(name: str, terms: Open, books: Books) -> Sequence[Result]:
    """Open an account. Opening it again with its original definition changes nothing."""
    floor = None if terms.floor is None else to_units(terms.floor, terms.decimals)
    definition = terms.currency, terms.decimals, floor, terms.signers
    account = books.account(name)
    if account is None:
        opened = AccountState(
            name,
            terms.currency,
            terms.decimals,
            version=1,
            amount=0,
            balance=0,
            held=0,
            floor=floor,
            initial_floor=floor,
            closed=False,
            signers=terms.signers,
            initial_signers=terms.signers,
        )
        return [opened]
    original = account.currency, account.decimals, account.initial_floor, account.initial_signers
    if original != definition:
        raise Declined(DeclineReason.ACCOUNT_EXISTS, name)
    return []


def _update(operation: Operation, terms: Update, books: Books) -> Sequence[Result]:
    """Change an account's floor or keys, close it or reopen it."""
    account = _existing(operation.user_id, books)
    floor, signers = account.floor, account.signers
    if terms.sets_floor:
        floor = None if terms.floor is None else _units(terms.floor, account)
    if terms.signers is not None:
        signers = terms.signers if terms.signers.keys else None
    lowers_floor = account.floor is not None and (floor is None or floor < account.floor)
    if lowers_floor or signers != account.signers:
        _check_signed(account, operation)
    closed = account.closed if terms.closed is None else terms.closed
    if closed and (account.balance or account.held):
        raise Declined(DeclineReason.ACCOUNT_NOT_EMPTY, account.name)
    if (floor, closed, signers) == (account.floor, account.closed, account.signers):
        return []
    return [replace(_changed(account), floor=floor, closed=closed, signers=signers)]


# Transfers


def _transfer(
    operation: Operation, terms: TransferTerms, books: Books, now_us: int
) -> Sequence[Result]:
    """Post a transfer, or reserve its debits if it is a hold."""
    changes = _net(terms.postings, books)
    _check_debits_signed(changes, operation)
    for name, version in terms.if_version:
        if _existing(name, books).version != version:
            raise Declined(DeclineReason.CONDITION_FAILED, name)
    _check_open(changes)
    _check_floors(changes)
    if terms.hold_s is None:
        return [_changed(account, amount=units) for account, units in changes if units]
    reserved = [_changed(account, held=-units) for account, units in changes if units < 0]
    deadline_us = now_us + terms.hold_s * _MICROS_PER_SECOND
    return [*reserved, StatusChange(operation.id, TransferStatus.HELD, deadline_us)]


def _capture(terms: Capture, books: Books, now_us: int) -> Sequence[Result]:
    """Post all or part of a hold, and release the rest. The hold passed the floors and keys."""
    hold, deadline_us = _open_hold(terms.original, books)
    if now_us >= deadline_us:
        raise Declined(DeclineReason.HOLD_EXPIRED)
    if terms.amount is not None and len(hold.postings) != MIN_POSTINGS:
        raise Declined(DeclineReason.NOT_DIVISIBLE)
    changes = [(account, units) for account, units in _net(hold.postings, books) if units]
    amounts = [_captured(terms.amount, account, units) for account, units in changes]
    _check_open(changes)
    posted = [
        _changed(account, amount=amount, held=min(units, 0))
        for (account, units), amount in zip(changes, amounts, strict=True)
    ]
    return [*posted, StatusChange(terms.original, TransferStatus.CAPTURED, deadline_us)]


def _captured(amount: str | None, account: AccountState, units: int) -> int:
    """Return the part of a held posting of `units` that a capture of `amount` posts."""
    if amount is None:
        return units
    part = _units(amount, account)
    if part > abs(units):
        raise Declined(DeclineReason.EXCEEDS_HOLD)
    return part if units > 0 else -part


def _release(terms: Void | Expire, books: Books, now_us: int) -> Sequence[Result]:
    """Release a hold. It can be voided before its deadline, and expires from then on."""
    hold, deadline_us = _open_hold(terms.original, books)
    status = TransferStatus.EXPIRED if now_us >= deadline_us else TransferStatus.VOIDED
    if isinstance(terms, Void) != (status is TransferStatus.VOIDED):
        raise Declined(DeclineReason.HOLD_EXPIRED)  # a block with a declined expiry is invalid
    changes = _net(hold.postings, books)
    released = [_changed(account, held=units) for account, units in changes if units < 0]
    return [*released, StatusChange(terms.original, status, deadline_us)]


def _reverse(operation: Operation, terms: Reverse, books: Books) -> Sequence[Result]:
    """Apply the opposite of a posted transfer, at most once and subject to floors."""
    original = _known_transfer(terms.original, books)
    if not original.is_reversible:
        raise Declined(DeclineReason.NOT_REVERSIBLE)
    if books.status_change(terms.original) is not None:
        raise Declined(DeclineReason.ALREADY_REVERSED)
    changes = [(account, -units) for account, units in _net(original.postings, books) if units]
    _check_debits_signed(changes, operation)
    _check_open(changes)
    _check_floors(changes)
    posted = [_changed(account, amount=units) for account, units in changes]
    return [*posted, StatusChange(terms.original, TransferStatus.REVERSED, None)]


# Records


def _record(user_id: str, terms: Condition | Record, books: Books) -> Sequence[Result]:
    """Accept a record, unless its condition names a record that is not its user's newest."""
    if isinstance(terms, Condition) and (last := books.last_record(user_id)) != terms.last:
        raise Declined(DeclineReason.CONDITION_FAILED, last=last)
    return []


# Shared checks


def _net(postings: Sequence[Posting], books: Books) -> _Changes:
    """Sum the postings of each account, in the order in which the accounts first occur."""
    changes: dict[str, tuple[AccountState, int]] = {}
    for posting in postings:
        account, units = changes.get(posting.account) or (_existing(posting.account, books), 0)
        if account.currency != posting.currency:
            raise Declined(DeclineReason.CURRENCY_MISMATCH, account.name)
        changes[account.name] = account, units + _units(posting.amount, account)
    return list(changes.values())


def _check_debits_signed(changes: _Changes, operation: Operation) -> None:
    for account, units in changes:
        if units < 0:
            _check_signed(account, operation)


def _check_signed(account: AccountState, operation: Operation) -> None:
    """Require the account's threshold of signatures. An operation has at most one per key."""
    signers = account.signers
    if signers and sum(one.key in signers.keys for one in operation.signatures) < signers.threshold:
        raise Declined(DeclineReason.SIGNATURE_REQUIRED, account.name)


def _check_open(changes: _Changes) -> None:
    for account, _ in changes:
        if account.closed:
            raise Declined(DeclineReason.ACCOUNT_CLOSED, account.name)


def _check_floors(changes: _Changes) -> None:
    """Check the debited accounts. An account below its floor can still receive money."""
    for account, units in changes:
        if units < 0 and account.floor is not None and account.available + units < account.floor:
            available = format_units(account.available, account.decimals)
            raise Declined(DeclineReason.INSUFFICIENT_FUNDS, account.name, available=available)


def _changed(account: AccountState, *, amount: int = 0, held: int = 0) -> AccountState:
    """Return an account's next version, with `amount` added to the balance and `held` reserved."""
    balance, held = account.balance + amount, account.held + held
    if max(abs(amount), abs(balance), held, held - balance) >= UNITS_LIMIT:
        raise Declined(DeclineReason.OVERFLOW, account.name)
    return replace(account, version=account.version + 1, amount=amount, balance=balance, held=held)


def _units(amount: str, account: AccountState) -> int:
    units = to_units(amount, account.decimals)
    if units is None:
        raise Declined(DeclineReason.TOO_MANY_DECIMALS, account.name)
    if abs(units) >= UNITS_LIMIT:
        raise Declined(DeclineReason.OVERFLOW, account.name)
    return units


def _existing(name: str, books: Books) -> AccountState:
    account = books.account(name)
    if account is None:
        raise Declined(DeclineReason.UNKNOWN_ACCOUNT, name)
    return account


def _known_transfer(transfer_id: bytes, books: Books) -> Decision:
    decision = books.decision(transfer_id)
    if decision is None or decision.status is None:
        raise Declined(DeclineReason.UNKNOWN_TRANSFER)
    return decision


def _open_hold(hold_id: bytes, books: Books) -> tuple[Decision, int]:
    """Return a hold that has not ended, and its deadline."""
    hold = _known_transfer(hold_id, books)
    if hold.status is not TransferStatus.HELD:
        raise Declined(DeclineReason.NOT_HELD)
    if (end := books.status_change(hold_id)) is not None:
        has_expired = end.status is TransferStatus.EXPIRED
        raise Declined(DeclineReason.HOLD_EXPIRED if has_expired else DeclineReason.NOT_HELD)
    start = hold.status_change
    assert start is not None, "a hold records its status"
    assert start.deadline_us is not None, "a hold records its deadline"
    return hold, start.deadline_us
