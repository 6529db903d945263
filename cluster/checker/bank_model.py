"""A reference model of accounts, written from their specification. It shares no code with the node.

The model favors clarity over speed: amounts are fractions, and the state is in dictionaries. A
request can break several rules at once, and the specification does not rank the reasons. The model
therefore returns every reason that applies, and a node may report any one of them.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from fractions import Fraction
from typing import Final, NamedTuple

ZERO: Final = Fraction(0)
UNITS_LIMIT: Final = 10**38
PAIR: Final = 2
PAYMENTS_FORMAT: Final = 3
AUTHORS_FORMAT: Final = 4
FORCE_FORMAT: Final = 5
MAX_STATES: Final = 1_000
SECOND_US: Final = 1_000_000

type Id = bytes | str
type Posting = tuple[str, Fraction, str]
type Changes = dict[str, Fraction]
"""A nonzero amount per account. A negative amount is a debit."""
type Lock = tuple[int, frozenset[bytes]]
"""An account's threshold and keys."""
NO_LOCK: Final[Lock] = 0, frozenset()


class Draw(NamedTuple):
    """A transfer from sources. `at_least` is None for one unit, and `up_to` for no bound."""

    sources: Sequence[str]
    target: str
    currency: str
    at_least: Fraction | None
    up_to: Fraction | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A plain record (`action` is "record") or an operation. Each action uses only some fields."""

    id: Id
    action: str
    subject: str
    """The account that is opened or updated, or the user of a record."""
    currency: str = ""
    decimals: int = 0
    floor: Fraction | None = None
    sets_floor: bool = False
    closed: bool | None = None
    postings: tuple[Posting, ...] = ()
    hold_s: int | None = None
    if_version: tuple[tuple[str, int], ...] = ()
    original: Id | None = None
    """The transfer that a follow-up refers to, or the `if_last` of a conditional record."""
    amount: Fraction | None = None
    lock: Lock | None = None
    """The account's new keys, if the request sets any."""
    signed_by: frozenset[bytes] = frozenset()
    """The keys with a valid signature."""
    date: str | None = None
    """The booking date, or the last day of a period lock."""
    draw: Draw | None = None
    is_final: bool = True
    if_available: tuple[tuple[str, Fraction | None, Fraction | None], ...] = ()
    valid_until_us: int | None = None
    ceiling: Fraction | None = None
    sets_ceiling: bool = False
    frozen: str | None = None
    sets_frozen: bool = False
    sets_metadata: bool = False
    is_forced: bool = False
    """True if the request ignores floors, ceilings and freezes, and a capture its hold's state."""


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
    ceiling: Fraction | None = None
    initial_ceiling: Fraction | None = None
    frozen: str | None = None
    metadata_id: Id | None = None

    @property
    def available(self) -> Fraction:
        return self.balance - self.held


@dataclass(frozen=True, slots=True)
class Booking:
    """An accepted transfer."""

    status: str
    signs: dict[str, int] = field(default_factory=dict)
    """-1 for each debited account and each listed source, and 1 for each credited account."""
    remaining: Changes = field(default_factory=dict)
    deadline_us: int | None = None
    is_plain: bool = True
    """True if format 2 could have booked the transfer, and no follow-up has changed it."""
    has_two_postings: bool = False
    is_captured: bool = False


@dataclass(slots=True)
class Effect:
    """The outcome of a request. If there are `reasons`, the request is declined."""

    reasons: set[str] = field(default_factory=set)
    accounts: dict[str, Account] = field(default_factory=dict)
    bookings: dict[Id, Booking] = field(default_factory=dict)
    itemized: Changes | None = None
    """The amounts that the decision must state, because format 2 would not imply them."""
    previous_deadline_us: int | None = None


class Bank:
    """The state after a sequence of requests."""

    def __init__(self) -> None:
        self.accounts: dict[str, Account] = {}
        self.bookings: dict[Id, Booking] = {}
        self.last_records: dict[str, Id] = {}
        self.declined: set[Id] = set()
        self.locked_through: str | None = None
        self.now_us, self.chain_format = 0, 0
        """The time and the format of the current block."""

    def apply(self, requests: Sequence[Request]) -> list[Effect]:
        """Apply one request or one group. If any request is declined, nothing changes."""
        is_group = len(requests) > 1
        before = self.accounts, self.bookings, self.locked_through
        if is_group:
            self.accounts, self.bookings = dict(self.accounts), dict(self.bookings)
        effects: list[Effect] = []
        for position, request in enumerate(requests):
            effects.append(effect := self._decide(request))
            if not effect.reasons and sum(len(one.accounts) for one in effects) > MAX_STATES:
                effect.reasons.add("too_large")
            if effect.reasons:
                self.accounts, self.bookings, self.locked_through = before
                self.declined.update(one.id for one in requests)
                effects = [Effect({"group_declined"}) for _ in requests]
                effects[position] = Effect(effect.reasons)
                break
            self.accounts.update(effect.accounts)
            self.bookings.update(effect.bookings)
            if request.action == "lock_period":
                self.locked_through = request.date
            elif request.action in {"record", "condition"}:
                self.last_records[request.subject] = request.id
        return effects

    def _decide(self, request: Request) -> Effect:
        match request.action:
            case "record" | "condition":
                is_last = self.last_records.get(request.subject) == request.original
                effect = Effect(_when(request.action == "condition" and not is_last, _CONDITION))
            case "open":
                effect = self._open(request)
            case "update":
                effect = self._update(request)
            case "lock_period":
                today = datetime.fromtimestamp(self.now_us // SECOND_US, UTC).date().isoformat()
                effect = Effect(_when((request.date or "") >= today, "period_not_ended"))
            case "transfer":
                effect = self._transfer(request)
            case _:
                effect = self._follow_up(request)
        changed = [one.remaining for one in effect.bookings.values() if not one.is_plain]
        for amounts in (effect.itemized or {}, *changed):  # the decision would record these
            for name, amount in amounts.items():
                effect.reasons |= _misfits(amount, self.accounts[name])
        if request.valid_until_us is not None and self.now_us >= request.valid_until_us:
            effect.reasons.add("request_expired")
        if request.action != "lock_period" and request.date and self.locked_through:
            effect.reasons |= _when(request.date <= self.locked_through, "period_locked")
        return effect

    def _open(self, request: Request) -> Effect:
        lock = request.lock or NO_LOCK
        new = Account(request.currency, request.decimals, request.floor, request.floor)
        new = replace(new, lock=lock, initial_lock=lock)
        new = replace(new, ceiling=request.ceiling, initial_ceiling=request.ceiling)
        old = self.accounts.get(request.subject)
        if old is None:
            new = replace(new, metadata_id=request.id if request.sets_metadata else None)
            return Effect(accounts={request.subject: new})
        definitions = {
            (one.currency, one.decimals, one.initial_floor, one.initial_lock, one.initial_ceiling)
            for one in (old, new)
        }
        return Effect(_when(len(definitions) > 1, "account_exists"))

    def _update(self, request: Request) -> Effect:
        old = self.accounts.get(request.subject)
        if old is None:
            return Effect({"unknown_account"})
        new = replace(
            old,
            floor=request.floor if request.sets_floor else old.floor,
            closed=old.closed if request.closed is None else request.closed,
            lock=request.lock or old.lock,
            ceiling=request.ceiling if request.sets_ceiling else old.ceiling,
            frozen=request.frozen if request.sets_frozen else old.frozen,
            metadata_id=request.id if request.sets_metadata else old.metadata_id,
        )
        effect = Effect(_misfits(new.floor or ZERO, old) | _misfits(new.ceiling or ZERO, old))
        is_lowered = old.floor is not None and (new.floor is None or new.floor < old.floor)
        if new.lock != old.lock or is_lowered:
            effect.reasons |= _unauthorized(request, old)
        effect.reasons |= _when(new.closed and bool(old.balance or old.held), "account_not_empty")
        if new != old:
            effect.accounts[request.subject] = replace(new, version=old.version + 1, amount=ZERO)
        return effect

    def _transfer(self, request: Request) -> Effect:
        effect = Effect(self._unmet_conditions(request))
        if request.draw is None:
            self._check_postings(request.postings, effect)
            changes = _netted(one for one in request.postings if one[0] in self.accounts)
            signs = _signs(changes)
        else:
            effect.itemized = changes = self._draw(request, request.draw, effect)
            signs = dict.fromkeys(request.draw.sources, -1) | {request.draw.target: 1}
        booking = Booking("posted", signs, changes, is_plain=request.draw is None)
        if request.hold_s is None:
            self._move(request, effect, posted=changes)
        else:
            self._reserve(request, effect, changes)
            booking = replace(
                booking,
                status="held",
                deadline_us=self.now_us + request.hold_s * SECOND_US,
                has_two_postings=len(request.postings) == PAIR,
            )
        effect.bookings[request.id] = booking
        return effect

    def _unmet_conditions(self, request: Request) -> set[str]:
        reasons = set()
        for name, *_ in (*request.if_version, *request.if_available):
            if name not in self.accounts:
                return {_CONDITION, "unknown_account"}
        for name, version in request.if_version:
            reasons |= _when(self.accounts[name].version != version, _CONDITION)
        for name, least, most in request.if_available:
            available = self.accounts[name].available
            reasons |= _when(least is not None and available < least, _CONDITION)
            reasons |= _when(most is not None and available > most, _CONDITION)
        return reasons

    def _check_postings(self, postings: Iterable[Posting], effect: Effect) -> None:
        for name, amount, currency in postings:
            account = self.accounts.get(name)
            if account is None:
                effect.reasons.add("unknown_account")
                continue
            effect.reasons |= _misfits(amount, account)
            effect.reasons |= _when(currency != account.currency, "currency_mismatch")
            effect.reasons |= _when(account.closed, "account_closed")

    def _draw(self, request: Request, draw: Draw, effect: Effect) -> Changes:
        names = *draw.sources, draw.target
        self._check_postings([(name, ZERO, draw.currency) for name in names], effect)
        if not all(name in self.accounts for name in names):
            return {}
        *sources, target = [self.accounts[name] for name in names]
        coarsest = self._coarsest(names)
        unit = Fraction(1, 10**coarsest.decimals)
        for account in sources:
            effect.reasons |= _may_not_pay(request, account)
        effect.reasons |= _may_not_receive(request, target)
        for bound in (draw.at_least, draw.up_to):
            effect.reasons |= _misfits(bound or ZERO, coarsest)
        if request.is_forced:
            assert draw.up_to is not None, "a forced transfer states its amount"
            return self._forced_shares(draw.sources, draw.target, draw.up_to)
        spare = [_spare(account, unit) for account in sources]
        funds = None if None in spare else sum(filter(None, spare), ZERO)
        room = None if target.ceiling is None else _whole(target.ceiling - target.balance, unit)
        least = unit if draw.at_least is None else draw.at_least
        effect.reasons |= _when(funds is not None and funds < least, "insufficient_funds")
        effect.reasons |= _when(room is not None and room < least, "ceiling_exceeded")
        limits = [one for one in (draw.up_to, funds, room) if one is not None]
        effect.reasons |= _when(not limits, "unbounded")
        return _shares(draw.sources, spare, draw.target, min(limits, default=ZERO))

    def _coarsest(self, names: Iterable[str]) -> Account:
        return min((self.accounts[name] for name in names), key=lambda account: account.decimals)

    def _forced_shares(self, sources: Sequence[str], target: str, total: Fraction) -> Changes:
        """Take `total` from the sources in order. The last source gives what the others lack."""
        unit = Fraction(1, 10 ** self._coarsest([*sources, target]).decimals)
        spare = [_spare(self.accounts[name], unit) for name in sources[:-1]]
        return _shares(sources, [*spare, None], target, total)

    def _follow_up(self, request: Request) -> Effect:
        assert request.original is not None, "a follow-up has an original"
        original = self.bookings.get(request.original)
        wrong_status = "not_reversible" if request.action == "reverse" else "not_held"
        if original is None:
            return Effect(
                {"unknown_transfer"} | _when(request.original in self.declined, wrong_status)
            )
        if request.action == "capture" and request.is_forced and original.deadline_us is not None:
            return self._forced_capture(request, request.original, original)
        if request.action == "reverse" and original.status == "reversed":
            return Effect({"already_reversed"})
        if original.status != ("posted" if request.action == "reverse" else "held"):
            return Effect({wrong_status} | _when(original.status == "expired", "hold_expired"))
        if request.action == "reverse" and not original.remaining:
            return Effect({wrong_status})
        is_due = original.deadline_us is not None and self.now_us >= original.deadline_us
        effect = Effect(_when(is_due != (request.action == "expire"), "hold_expired"))
        change = self._increase if request.action == "increase" else self._settle
        effect.bookings[request.original] = change(request, original, effect)
        return effect

    def _forced_capture(self, request: Request, hold_id: Id, hold: Booking) -> Effect:
        """Take what an open or ended hold still reserves, and debit the rest."""
        effect = Effect()
        part = self._forced_part(request, hold, effect)
        is_covered = all(abs(part[name]) <= abs(hold.remaining.get(name, ZERO)) for name in part)
        is_late = self.now_us >= (hold.deadline_us or 0)
        if is_late or (part != hold.remaining and not (is_covered and len(hold.signs) == PAIR)):
            for name in _payers(hold):
                effect.reasons |= _unauthorized(request, self.accounts[name])
        reserved = _debits(hold.remaining)
        rest = {} if request.is_final else self._rest_after(hold, part)
        released = {name: amount - rest.get(name, ZERO) for name, amount in reserved.items()}
        self._move(request, effect, posted=part, held=_nonzero(released))
        effect.itemized = part
        effect.bookings[request.id] = Booking("posted", _signs(part), part, is_plain=False)
        effect.bookings[hold_id] = replace(
            hold,
            status="held" if rest else "captured",
            remaining=rest,
            is_captured=True,
            is_plain=False,
        )
        return effect

    def _forced_part(self, request: Request, hold: Booking, effect: Effect) -> Changes:
        """Return what a forced capture moves, in the hold's order."""
        payees = [name for name, sign in hold.signs.items() if sign > 0]
        if request.amount is None:
            part = self._listed(request, hold, effect)
        elif len(payees) != 1 or request.amount <= hold.remaining.get(payees[0], ZERO):
            return self._part(request, hold, effect)
        else:
            excess = request.amount - hold.remaining.get(payees[0], ZERO)
            effect.reasons |= _misfits(excess, self._coarsest(hold.signs))
            shares = self._forced_shares(_payers(hold), payees[0], excess)
            part = {
                name: hold.remaining.get(name, ZERO) + shares.get(name, ZERO) for name in hold.signs
            }
        return {name: part[name] for name in hold.signs if part.get(name)}

    def _rest_after(self, hold: Booking, part: Changes) -> Changes:
        """Return the remainder after a forced capture that is not final.

        The payees lose what the payers' reservations have given: first each payee by at most its
        own credit, and then in the hold's order.
        """
        rest = dict(hold.remaining)
        used = defaultdict[str, Fraction](Fraction)
        for name, amount in _debits(hold.remaining).items():
            rest[name] = min(ZERO, amount - part.get(name, ZERO))
            used[self.accounts[name].currency] += rest[name] - amount
        payees = [name for name, amount in hold.remaining.items() if amount > 0]
        for bounds in (part, hold.remaining):
            for name in payees:
                currency = self.accounts[name].currency
                share = min(used[currency], bounds.get(name, ZERO), rest[name])
                rest[name] -= share
                used[currency] -= share
        return _nonzero(rest)

    def _increase(self, request: Request, hold: Booking, effect: Effect) -> Booking:
        added = self._listed(request, hold, effect)
        if request.amount is not None:
            effect.reasons |= _when(len(hold.signs) != PAIR, "not_divisible")
            added = {name: request.amount * sign for name, sign in hold.signs.items()}
        for name, sign in hold.signs.items():
            account = self.accounts[name]
            effect.reasons |= (_may_not_pay if sign < 0 else _may_not_receive)(request, account)
            effect.reasons |= _when(account.closed, "account_closed")
        remaining = {
            name: hold.remaining.get(name, ZERO) + added.get(name, ZERO) for name in hold.signs
        }
        for name in (name for name, amount in added.items() if amount > 0):
            total = remaining.get(name, ZERO)
            effect.reasons |= _may_not_receive(request, self.accounts[name], total)
        self._reserve(request, effect, added)
        effect.itemized = added
        effect.bookings[request.id] = Booking("increase")
        deadline_us = max(hold.deadline_us or 0, self.now_us + (request.hold_s or 0) * SECOND_US)
        if deadline_us != hold.deadline_us:
            effect.previous_deadline_us = hold.deadline_us
        return replace(hold, remaining=_nonzero(remaining), deadline_us=deadline_us, is_plain=False)

    def _settle(self, request: Request, original: Booking, effect: Effect) -> Booking:
        """Capture, release or reverse a part of the remainder, and return the changed original."""
        action, part = request.action, self._part(request, original, effect)
        rest = _nonzero(
            {name: one - part.get(name, ZERO) for name, one in original.remaining.items()}
        )
        if rest and action != "reverse":
            currencies = {self.accounts[name].currency for name in original.signs}
            effect.reasons |= _when(len(currencies) > 1, "not_divisible")
            for name, sign in original.signs.items():
                if sign < 0 and len(original.signs) > PAIR:
                    effect.reasons |= _unauthorized(request, self.accounts[name])
        is_old = original.is_plain and request.is_final and not request.postings
        if request.amount is not None:
            is_old &= action == "capture" and original.has_two_postings
        effect.reasons |= _when(not is_old and self.chain_format < PAYMENTS_FORMAT, "not_divisible")
        moved, booking = part, Booking("release")
        if action == "reverse":
            moved, booking = _negated(part), Booking("reversal")
            self._move(request, effect, posted=moved)
        elif action == "capture":
            booking = Booking("posted", _signs(part), part, is_plain=is_old)
            released, rest = (original.remaining, {}) if request.is_final else (part, rest)
            self._move(request, effect, posted=part, held=_debits(released))
        else:
            self._move(request, effect, held=_debits(part))
        effect.bookings[request.id] = booking
        effect.itemized = None if is_old else moved
        is_captured = original.is_captured or action == "capture"
        status = original.status if rest else "captured" if is_captured else _STATUS_AFTER[action]
        return replace(
            original, status=status, remaining=rest, is_captured=is_captured, is_plain=False
        )

    def _part(self, request: Request, original: Booking, effect: Effect) -> Changes:
        """Return the part of the remainder that a follow-up names, with the original's signs."""
        exceeds = _exceeds(request)
        if request.postings:
            part = self._listed(request, original, effect)
        elif request.amount is None:
            return original.remaining
        else:
            payees = [name for name, sign in original.signs.items() if sign > 0]
            effect.reasons |= _when(len(payees) != 1, "not_divisible")
            part, needed = dict.fromkeys(payees, request.amount), request.amount
            payers = list(_debits(original.remaining).items())
            for name, left in payers if request.action == "capture" else reversed(payers):
                part[name] = max(left, -needed)
                needed += part[name]
            effect.reasons |= _when(needed > 0, exceeds)
            for name in (*original.remaining, *payees):
                effect.reasons |= _misfits(request.amount, self.accounts[name])
        for name, amount in part.items():
            effect.reasons |= _when(abs(amount) > abs(original.remaining.get(name, ZERO)), exceeds)
            effect.reasons |= _misfits(amount, self.accounts[name])
        return {name: part[name] for name in original.signs if part.get(name)}

    def _listed(self, request: Request, original: Booking, effect: Effect) -> Changes:
        """Net a follow-up's postings, and give them the original's signs."""
        for name, amount, currency in request.postings:
            if not amount and self.chain_format >= AUTHORS_FORMAT:
                continue
            if name not in original.signs:
                effect.reasons.add(_exceeds(request))
            elif currency != self.accounts[name].currency:
                effect.reasons.add("currency_mismatch")
        part = _netted(one for one in request.postings if one[0] in original.signs)
        part = _negated(part) if request.action == "reverse" else part
        is_opposed = any(amount * original.signs[name] < 0 for name, amount in part.items())
        effect.reasons |= _when(is_opposed, _exceeds(request))
        return part

    def _reserve(self, request: Request, effect: Effect, changes: Changes) -> None:
        """Reserve the debits, and check the credits without reserving room for them."""
        self._move(request, effect, held=_negated(_debits(changes)))
        for name, amount in changes.items():
            if amount > 0:
                effect.reasons |= _may_not_receive(request, self.accounts[name], amount)

    def _move(
        self,
        request: Request,
        effect: Effect,
        *,
        posted: Changes | None = None,
        held: Changes | None = None,
    ) -> None:
        """Add `posted` to the balances and `held` to the held amounts."""
        posted, held = posted or {}, held or {}
        for name in {**posted, **held}:
            old, amount = self.accounts[name], posted.get(name, ZERO)
            effect.accounts[name] = new = replace(
                old,
                balance=old.balance + amount,
                held=old.held + held.get(name, ZERO),
                version=old.version + 1,
                amount=amount,
            )
            for number in (new.balance, new.held, new.available, amount):
                effect.reasons |= _misfits(number, old)
            effect.reasons |= _when(old.closed, "account_closed")
            effect.reasons |= _limit(request, old.frozen == "all" and amount != 0, "account_frozen")
            if amount > 0:
                effect.reasons |= _may_not_receive(request, old, amount)
            if new.available < old.available and request.action != "capture":
                effect.reasons |= _may_not_pay(request, old)
                is_short = old.floor is not None and new.available < old.floor
                effect.reasons |= _limit(request, is_short, "insufficient_funds")


_CONDITION: Final = "condition_failed"
_STATUS_AFTER: Final = {"void": "voided", "expire": "expired", "reverse": "reversed"}


def _when(condition: bool, reason: str) -> set[str]:  # noqa: FBT001 - a condition, as in `assert`
    return {reason} if condition else set()


def _limit(request: Request, is_passed: bool, reason: str) -> set[str]:  # noqa: FBT001 - a condition, as in `assert`
    """Return the reason for passing a floor, a ceiling or a freeze, unless `force` is set."""
    return _when(is_passed and not request.is_forced, reason)


def _exceeds(request: Request) -> str:
    return "exceeds_transfer" if request.action == "reverse" else "exceeds_hold"


def _netted(postings: Iterable[Posting]) -> Changes:
    changes: Changes = {}
    for name, amount, _ in postings:
        changes[name] = changes.get(name, ZERO) + amount
    return _nonzero(changes)


def _signs(changes: Changes) -> dict[str, int]:
    return {name: 1 if amount > 0 else -1 for name, amount in changes.items()}


def _nonzero(changes: Changes) -> Changes:
    return {name: amount for name, amount in changes.items() if amount}


def _negated(changes: Changes) -> Changes:
    return {name: -amount for name, amount in changes.items()}


def _debits(changes: Changes) -> Changes:
    return {name: amount for name, amount in changes.items() if amount < 0}


def _payers(booking: Booking) -> list[str]:
    return [name for name, sign in booking.signs.items() if sign < 0]


def _whole(amount: Fraction, unit: Fraction) -> Fraction:
    return max(ZERO, amount // unit * unit)


def _spare(account: Account, unit: Fraction) -> Fraction | None:
    """Return what an account has above its floor in whole units, or None if it has no floor."""
    return None if account.floor is None else _whole(account.available - account.floor, unit)


def _shares(
    sources: Sequence[str], spare: Sequence[Fraction | None], target: str, total: Fraction
) -> Changes:
    changes = {}
    needed = total
    for name, most in zip(sources, spare, strict=True):
        changes[name] = -(needed if most is None else min(needed, most))
        needed += changes[name]
    return _nonzero(changes | {target: total})


def _may_not_pay(request: Request, account: Account) -> set[str]:
    reasons = _limit(request, account.frozen is not None, "account_frozen")
    return reasons | _unauthorized(request, account)


def _may_not_receive(request: Request, account: Account, amount: Fraction = ZERO) -> set[str]:
    is_full = account.ceiling is not None and account.balance + amount > account.ceiling
    reasons = _limit(request, is_full and amount > 0, "ceiling_exceeded")
    return reasons | _limit(request, account.frozen == "all", "account_frozen")


def _unauthorized(request: Request, account: Account) -> set[str]:
    """Return the reason why a request must not take an account's money, if there is one."""
    threshold, keys = account.lock
    return {"signature_required"} if len(keys & request.signed_by) < threshold else set()


def _misfits(amount: Fraction, account: Account) -> set[str]:
    """Return the reasons why an account cannot represent an amount exactly."""
    units = amount * 10**account.decimals
    reasons = {"too_many_decimals"} if units.denominator != 1 else set()
    return reasons | {"overflow"} if abs(units) >= UNITS_LIMIT else reasons
