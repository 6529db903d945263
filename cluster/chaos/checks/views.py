"""Compares the recorded views of the books with the rows that the reference model gives.

The expected rows come from the model's effects alone. Nothing here uses the code that writes
events, statements or the PostgreSQL copy. docs/reference/spec/chaos-history.md defines the tables.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from decimal import Context, Decimal
from fractions import Fraction
from itertools import zip_longest
from operator import attrgetter
from typing import Final, NamedTuple

from bitnexus.cluster.chaos.checks.case import Case, RunRule
from bitnexus.cluster.chaos.history import HistoryError, View
from bitnexus.cluster.checker.bank_model import ZERO, Account, Changes, Effect, Id, Request
from bitnexus.cluster.checker.check import Tally

type Fields = dict[str, object]
"""One row of a table, by column."""

_RULES: Final = {
    "events": RunRule.EVENT_VIEWS,
    "filtered events": RunRule.EVENT_VIEWS,
    "statement": RunRule.REPORT_VIEWS,
    "trial balance": RunRule.REPORT_VIEWS,
    "postgres": RunRule.POSTGRES_VIEWS,
}
_FIXED_STATUS: Final = {
    "void": "voided",
    "expire": "expired",
    "reverse": "posted",
    "increase": "held",
}
_TRANSFERS: Final = frozenset({"transfer", "capture", *_FIXED_STATUS})
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_EXACT: Final = Context(prec=100)
_INDEX: Final = attrgetter("block")


class Step(NamedTuple):
    """One operation of the chain, and its effect in the model."""

    block: int
    timestamp_us: int
    request: Request
    verdict: str
    effect: Effect

    @property
    def time(self) -> str:
        """The recording time, in a form that sorts chronologically."""
        return f"{_EPOCH + timedelta(microseconds=self.timestamp_us):%Y-%m-%dT%H:%M:%S.%fZ}"

    @property
    def date(self) -> str:
        """The booking date."""
        return self.request.date or self.time.partition("T")[0]


def check_views(tally: Tally, case: Case, steps: Sequence[Step]) -> None:
    """Report the first wrong row of each view. Raise HistoryError for an unknown column."""
    model = _Tables(case, steps)
    for number, view in case.every(View):
        rule = _RULES[view.source]
        for found, fields in zip_longest(view.rows, model.rows(view)):
            tally.looked[rule] += 1
            columns = view.columns or tuple(fields or ())
            if fields is not None and (unknown := set(columns) - fields.keys()):
                raise HistoryError(f"line {number}: {view.table} has no column {min(unknown)}")
            expected = None if fields is None else tuple(cell(fields[name]) for name in columns)
            if found != expected:
                detail = f"found {_describe(columns, found)}, "
                detail += f"but the model gives {_describe(columns, expected)}"
                tally.breach(rule, detail, lines=(number,))
                break


def cell(value: object) -> str:
    """Return a value's text in a view. Equal amounts have the same text."""
    if hasattr(value, "as_integer_ratio"):
        return f"{_EXACT.divide(*value.as_integer_ratio()):f}"
    return "" if value is None else str(value)


def net_postings(postings: Iterable[tuple[str, Fraction | Decimal | str, str]]) -> str:
    """Return the nonzero sum for each account and currency as text, sorted by account."""
    sums: defaultdict[tuple[str, str], Fraction] = defaultdict(Fraction)
    for account, amount, currency in postings:
        sums[account, currency] += Fraction(amount)
    return ", ".join(
        f"{account} {cell(amount)} {currency}"
        for (account, currency), amount in sorted(sums.items())
        if amount
    )


def _describe(columns: Sequence[str], row: Sequence[str] | None) -> str:
    if row is None:
        return "no further row"
    pairs = zip(columns, row, strict=False)
    return f"({'; '.join(f'{name} {value}' for name, value in pairs if value)})"


class _Total(NamedTuple):
    """An account's amounts after `step`, in the order of a statement."""

    moment: str
    step: Step
    balance: Fraction
    held: Fraction


class _Tables:
    """Computes the expected rows of any view, with all columns of its table."""

    def __init__(self, case: Case, steps: Sequence[Step]) -> None:
        self._chain, self._steps = case.chain, steps
        self._of_account: defaultdict[str, list[Step]] = defaultdict(list)
        self._of_transfer: defaultdict[Id, list[Step]] = defaultdict(list)
        self._currencies: dict[str, str] = {}
        self._orders: dict[tuple[str, str, int], list[_Total]] = {}
        for step in steps:
            for name, account in step.effect.accounts.items():
                self._of_account[name].append(step)
                self._currencies[name] = account.currency
            for transfer in step.effect.bookings:
                self._of_transfer[transfer].append(step)

    def rows(self, view: View) -> Iterator[Fields]:
        return {
            "records": self._records,
            "transfers": self._transfers,
            "entries": self._entries,
            "updates": self._entries,
            "locks": self._locks,
            "holds": self._holds,
            "accounts": self._accounts,
            "statement": self._statement,
            "totals": self._totals,
        }[view.table](view)

    def _records(self, view: View) -> Iterator[Fields]:
        start, end = (
            bisect_left(self._chain, index, key=lambda one: one.row.place[0])
            for index in (view.first, view.through + 1)
        )
        for one in self._chain[start:end]:
            if one.user:
                row = one.row
                yield {"index": row.place[0], "id": row.id, "content": row.content}

    def _transfers(self, view: View) -> Iterator[Fields]:
        for step in _within(self._steps, view):
            request = step.request
            if request.action not in _TRANSFERS:
                continue
            original = step.effect.bookings.get(request.original or "")
            # An event shows a transfer as it was recorded, and PostgreSQL shows its current state.
            newest = self._newest(step, view) if view.source == "postgres" else step
            yield {
                **_operation_fields(step),
                **self._status_fields(step, newest),
                "reason": step.verdict if step.effect.reasons else None,
                "original": request.original,
                "postings": self._postings(_moved(step)),
                "released": self._postings(self._released(step)),
                "original_status": original and original.status,
                "original_remaining": original and self._postings(original.remaining),
            }

    def _entries(self, view: View) -> Iterator[Fields]:
        for step in _within(self._steps, view):
            if (step.request.action in _TRANSFERS) == (view.table == "entries"):
                for name, account in sorted(step.effect.accounts.items()):
                    if view.account in {"", name}:
                        yield _operation_fields(step) | _account_fields(name, account)

    def _locks(self, view: View) -> Iterator[Fields]:
        for step in _within(self._steps, view):
            if step.request.action == "lock_period" and not step.effect.reasons:
                yield {"index": step.block, "id": step.request.id, "through": step.request.date}

    def _holds(self, view: View) -> Iterator[Fields]:
        for step in sorted(_within(self._steps, view), key=lambda one: one.request.id):
            hold = self._newest(step, view).effect.bookings.get(step.request.id)
            if hold is not None and hold.status == "held":
                for name, amount in sorted(hold.remaining.items()):
                    yield {"id": step.request.id, "account": name, "amount": amount}

    def _accounts(self, view: View) -> Iterator[Fields]:
        for name in sorted(self._of_account):
            if steps := _within(self._of_account[name], view):
                totals, _, end = self._period(name, view)
                balance, held = _amounts_before(totals, end)
                amounts = {"balance": balance, "held": held, "available": balance - held}
                yield _account_fields(name, steps[-1].effect.accounts[name]) | amounts

    def _statement(self, view: View) -> Iterator[Fields]:
        totals, start, end = self._period(view.account, view)
        for _, step, balance, held in totals[start:end]:
            if step.request.action in _TRANSFERS:
                yield {
                    **_operation_fields(step),
                    **_account_fields(view.account, step.effect.accounts[view.account]),
                    **self._status_fields(step, self._newest(step, view)),
                    "balance": balance,
                    "held": held,
                }

    def _totals(self, view: View) -> Iterator[Fields]:
        totals, start, end = self._period(view.account, view)
        names = "opening_balance", "opening_held", "closing_balance", "closing_held"
        amounts = *_amounts_before(totals, start), *_amounts_before(totals, end)
        yield dict(zip(names, amounts, strict=True))

    def _period(self, name: str, view: View) -> tuple[list[_Total], int, int]:
        """Return an account's running totals, and the slice that lies in the view's period."""
        key, moment = (name, view.by, view.through), attrgetter("moment")
        if key not in self._orders:
            self._orders[key] = list(self._running_totals(name, view))
        totals = self._orders[key]
        end = len(totals) if view.until is None else bisect_right(totals, view.until, key=moment)
        return totals, bisect_left(totals, view.since or "", key=moment), end

    def _running_totals(self, name: str, view: View) -> Iterator[_Total]:
        """Add up an account's entries. A release that is booked before its hold frees nothing."""
        balance, held, moment = ZERO, ZERO, attrgetter(view.by)
        reserved: defaultdict[Id, Fraction] = defaultdict(Fraction)
        for step in sorted(_within(self._of_account[name], view), key=moment):
            hold = step.request.original or step.request.id
            before = reserved[hold]
            reserved[hold] += self._held_change(name, step)
            held += max(ZERO, reserved[hold]) - max(ZERO, before)
            balance += step.effect.accounts[name].amount
            yield _Total(moment(step), step, balance, held)

    def _held_change(self, name: str, step: Step) -> Fraction:
        account = step.effect.accounts[name]
        previous = self._of_account[name][max(0, account.version - 2)]
        return account.held - previous.effect.accounts[name].held

    def _released(self, step: Step) -> Changes:
        """Return the amounts that stopped being held without being paid."""
        return {
            name: max(ZERO, min(ZERO, account.amount) - self._held_change(name, step))
            for name, account in step.effect.accounts.items()
        }

    def _newest(self, step: Step, view: View) -> Step:
        """Return a transfer's last follow-up within the view, or else the transfer."""
        return (_within(self._of_transfer[step.request.id], view) or [step])[-1]

    def _status_fields(self, step: Step, newest: Step) -> Fields:
        booking = newest.effect.bookings.get(step.request.id)
        if booking is None:
            return {"status": "declined", "remaining": None, "ended_by": None}
        has_ended = newest is not step and booking.status not in {"held", "posted"}
        return {
            "status": _FIXED_STATUS.get(step.request.action, booking.status),
            "remaining": self._postings(booking.remaining),
            "ended_by": newest.request.id if has_ended else None,
        }

    def _postings(self, changes: Mapping[str, Fraction]) -> str:
        return net_postings((name, one, self._currencies[name]) for name, one in changes.items())


def _within(steps: Sequence[Step], view: View) -> Sequence[Step]:
    start = bisect_left(steps, view.first, key=_INDEX)
    return steps[start : bisect_right(steps, view.through, key=_INDEX)]


def _moved(step: Step) -> Changes:
    """Return the amounts that a transfer moved or reserved."""
    request, effect = step.request, step.effect
    if request.action == "increase":
        return effect.itemized or {}
    if request.action == "transfer" and not effect.reasons:
        return effect.bookings[request.id].remaining
    return {name: account.amount for name, account in effect.accounts.items()}


def _amounts_before(totals: Sequence[_Total], position: int) -> tuple[Fraction, Fraction]:
    return (totals[position - 1].balance, totals[position - 1].held) if position else (ZERO, ZERO)


def _operation_fields(step: Step) -> Fields:
    request = step.request
    is_hold = request.action == "transfer" and request.hold_s is not None
    return {
        "index": step.block,
        "id": request.id,
        "operation": request.action,
        "kind": "hold" if is_hold else request.action,
        "date": step.date,
        "forced": request.is_forced,
    }


def _account_fields(name: str, account: Account) -> Fields:
    names = "version currency amount balance held available floor ceiling closed frozen"
    return {"account": name} | {one: getattr(account, one) for one in names.split()}
