"""A reference model of accounts, written from their specification. It shares no code with the node.

The model favors clarity over speed: amounts are fractions, and the state is in dictionaries. A
request can break several rules at once, and the specification does not rank the reasons. The model
therefore returns every reason that applies, and a node may report any one of them.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from fractions import Fraction
from typing import Final

ZERO: Final = Fraction(0)
UNITS_LIMIT: Final = 10**38
DIVISIBLE_POSTINGS: Final = 2

Lock = tuple[int, frozenset[bytes]]
"""An account's threshold and keys."""
NO_LOCK: Final[Lock] = 0, frozenset()


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A plain record (`action` is "record") or an operation. Each action uses only some fields."""

    id: bytes | str
    action: str
    subject: str
    """The account that is opened or updated, or the user of a record."""
    currency: str = ""
    decimals: int = 0
    floor: Fraction | None = None
    sets_floor: bool = False
    closed: bool | None = None
    postings: tuple[tuple[str, Fraction, str], ...] = ()
    hold_s: int | None = None
    if_version: tuple[tuple[str, int], ...] = ()
    original: bytes | str | None = None
    """The transfer that a follow-up refers to, or the `if_last` of a conditional record."""
    amount: Fraction | None = None
    lock: Lock | None = None
    """The account's new keys, if the request sets any."""
    signed_by: frozenset[bytes] = frozenset()
    """The keys with a valid signature."""


@dataclass(frozen=True, slots=True)
class Account:
    currency: str
    decimals: int
    floor: Fraction | None
    initial_floor: Fraction | None
    closed: bool = False
    version: int = 1
    balance: Fraction = ZERO
    held: Fraction = ZERO
    amount: Fraction = ZERO
    """The change of the balance since the previous version."""
    lock: Lock = NO_LOCK
    initial_lock: Lock = NO_LOCK


@dataclass(slots=True)
class Booking:
    """An accepted transfer. `changes` are its postings, netted per account."""

    status: str
    changes: dict[str, Fraction] = field(default_factory=dict)
    deadline_us: int | None = None
    is_divisible: bool = False


class Bank:
    """The state after a sequence of requests."""

    def __init__(self) -> None:
        self.accounts: dict[str, Account] = {}
        self.bookings: dict[bytes | str, Booking] = {}
        self.last_records: dict[str, bytes | str] = {}
        self.declined: set[bytes | str] = set()
        self.changed: dict[str, Account] = {}
        """The accounts that the last request changed."""

    def apply(self, request: Request, now_us: int) -> set[str]:
        """Apply a request at a block's time, or change nothing and return the decline reasons."""
        self.changed = {}
        match request.action:
            case "record" | "condition":
                reasons = self._record(request)
            case "open":
                reasons = self._open(request)
            case "update":
                reasons = self._update(request)
            case "transfer":
                reasons = self._transfer(request, now_us)
            case _:
                reasons = self._follow_up(request, now_us)
        if reasons:
            self.declined.add(request.id)
            self.changed = {}
        self.accounts.update(self.changed)
        return reasons

    def _record(self, request: Request) -> set[str]:
        last = self.last_records.get(request.subject)
        if request.action == "condition" and last != request.original:
            return {"condition_failed"}
        self.last_records[request.subject] = request.id
        return set()

    def _open(self, request: Request) -> set[str]:
        new = Account(request.currency, request.decimals, request.floor, request.floor)
        new = replace(new, lock=request.lock or NO_LOCK, initial_lock=request.lock or NO_LOCK)
        old = self.accounts.get(request.subject)
        if old is None:
            old = self.changed[request.subject] = new
        definitions = {
            (each.currency, each.decimals, each.initial_floor, each.initial_lock)
            for each in (old, new)
        }
        return {"account_exists"} if len(definitions) > 1 else set()

    def _update(self, request: Request) -> set[str]:
        old = self.accounts.get(request.subject)
        if old is None:
            return {"unknown_account"}
        floor = request.floor if request.sets_floor else old.floor
        closed = old.closed if request.closed is None else request.closed
        lock = request.lock or old.lock
        reasons = _misfits(floor or ZERO, old)
        if lock != old.lock or (old.floor is not None and (floor is None or floor < old.floor)):
            reasons |= _unauthorized(request, old)
        if closed and (old.balance or old.held):
            reasons.add("account_not_empty")
        if (new := replace(old, floor=floor, closed=closed, lock=lock)) != old:
            self.changed[request.subject] = replace(new, version=old.version + 1, amount=ZERO)
        return reasons

    def _transfer(self, request: Request, now_us: int) -> set[str]:
        reasons = set()
        changes: dict[str, Fraction] = {}
        for name, amount, currency in request.postings:
            account = self.accounts.get(name)
            if account is None:
                reasons.add("unknown_account")
                continue
            reasons |= _misfits(amount, account)
            reasons |= {"currency_mismatch"} if currency != account.currency else set()
            reasons |= {"account_closed"} if account.closed else set()
            changes[name] = changes.get(name, ZERO) + amount
        for name, version in request.if_version:
            if name not in self.accounts:
                reasons |= {"condition_failed", "unknown_account"}
            elif self.accounts[name].version != version:
                reasons.add("condition_failed")
        changes = {name: amount for name, amount in changes.items() if amount}
        if request.hold_s is None:
            return self._book(request, Booking("posted", changes), changes, {}, reasons)
        deadline_us = now_us + request.hold_s * 1_000_000
        hold = Booking("held", changes, deadline_us, len(request.postings) == DIVISIBLE_POSTINGS)
        reserved = {name: -amount for name, amount in changes.items() if amount < 0}
        return self._book(request, hold, {}, reserved, reasons)

    def _follow_up(self, request: Request, now_us: int) -> set[str]:
        original = self.bookings.get(request.original or b"")
        wrong_status = "not_reversible" if request.action == "reverse" else "not_held"
        if original is None:
            is_recorded = request.original in self.declined
            return {"unknown_transfer", wrong_status} if is_recorded else {"unknown_transfer"}
        if request.action == "reverse":
            if original.status != "posted":
                return {"already_reversed" if original.status == "reversed" else wrong_status}
            opposite = {name: -amount for name, amount in original.changes.items()}
            reasons = self._book(request, Booking("reversal"), opposite, {}, set())
        elif original.status != "held":
            return (
                {wrong_status, "hold_expired"} if original.status == "expired" else {wrong_status}
            )
        else:
            reasons = self._end_hold(request, original, now_us)
        if not reasons:
            original.status = _STATUS_AFTER[request.action]
        return reasons

    def _end_hold(self, request: Request, hold: Booking, now_us: int) -> set[str]:
        released = {name: amount for name, amount in hold.changes.items() if amount < 0}
        is_due = hold.deadline_us is not None and now_us >= hold.deadline_us
        if request.action != "capture":
            reasons = {"hold_expired"} if is_due != (request.action == "expire") else set()
            return self._book(request, Booking("release"), {}, released, reasons)
        reasons, posted = {"hold_expired"} if is_due else set(), hold.changes
        if (part := request.amount) is not None and not hold.is_divisible:
            reasons.add("not_divisible")
        elif part is not None:
            reasons |= {"exceeds_hold"} if part > max(posted.values()) else set()
            posted = {name: part if amount > 0 else -part for name, amount in posted.items()}
        return self._book(request, Booking("posted", posted), posted, released, reasons)

    def _book(
        self,
        request: Request,
        booking: Booking,
        posted: dict[str, Fraction],
        held: dict[str, Fraction],
        reasons: set[str],
    ) -> set[str]:
        """Add `posted` to the balances and `held` to the held amounts, unless a rule is broken."""
        for name in {**posted, **held}:
            old = self.accounts[name]
            self.changed[name] = new = replace(
                old,
                balance=old.balance + posted.get(name, ZERO),
                held=old.held + held.get(name, ZERO),
                version=old.version + 1,
                amount=posted.get(name, ZERO),
            )
            available = new.balance - new.held
            reasons |= _misfits(new.balance, old) | _misfits(new.held, old)
            reasons |= _misfits(available, old) | _misfits(new.amount, old)
            reasons |= {"account_closed"} if old.closed else set()
            is_lowered = available < old.balance - old.held and request.action != "capture"
            reasons |= _unauthorized(request, old) if is_lowered else set()
            if is_lowered and old.floor is not None and available < old.floor:
                reasons.add("insufficient_funds")
        if not reasons:
            self.bookings[request.id] = booking
        return reasons


_STATUS_AFTER: Final = {
    "capture": "captured",
    "void": "voided",
    "expire": "expired",
    "reverse": "reversed",
}


def _unauthorized(request: Request, account: Account) -> set[str]:
    """Return the reason why a request must not take an account's money, if there is one."""
    threshold, keys = account.lock
    return {"signature_required"} if len(keys & request.signed_by) < threshold else set()


def _misfits(amount: Fraction, account: Account) -> set[str]:
    """Return the reasons why an account cannot represent an amount exactly."""
    units = amount * 10**account.decimals
    reasons = {"too_many_decimals"} if units.denominator != 1 else set()
    return reasons | {"overflow"} if abs(units) >= UNITS_LIMIT else reasons
