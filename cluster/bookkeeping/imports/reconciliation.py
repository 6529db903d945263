"""Checks a bank statement against the whole history of its account, and plans the opening balance.

An opening balance stands for all rows before its date. A statement that has such rows therefore
replaces it: one transfer records the earlier opening balance, and another cancels the later one.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Final, NamedTuple

from bitnexus.cluster.bookkeeping.imports.balances import Period, exact_sum, rounded
from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.lookups import PAGE_SIZE
from bitnexus.cluster.bookkeeping.imports.transfers import MOVED_MEMO, OPENING_MEMO, Row, mark_of
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import StatementRow
from bitnexus.node.protocol.amounts import EXACT

_ZERO: Final = Decimal(0)


@dataclass(slots=True)
class History:
    """The parts of an account's history that a statement from `first` to `last` depends on."""

    first: str | None
    last: str | None
    decimals: int
    version: int = 1
    balance: Decimal = _ZERO
    """The balance at the end of the last day."""
    later: Decimal = _ZERO
    """The sum of the entries after the last day."""
    openings: defaultdict[str, Decimal] = field(default_factory=lambda: defaultdict(Decimal))
    """The opening balances from the first day on, by date and less their partial reversals."""
    marks: set[str | None] = field(default_factory=set)
    """The marks of the imports that recorded those opening balances."""
    source: str | None = None
    """The other account of the latest opening balance."""
    has_earlier: bool = False
    """Whether the account has entries before the first day."""
    has_later: bool = False
    oldest: StatementRow | None = None
    """The first entry from the first day on, other than an opening balance."""

    @property
    def is_empty(self) -> bool:
        """Whether no entry of the account is in effect."""
        return not (self.has_earlier or self.oldest or self.openings)

    async def read(self, ledger: LedgerClient, name: str) -> None:
        """Read an existing account."""
        account = await ledger.account(name)
        self.version, self.decimals = account.version, account.decimals
        async for page in ledger.statement(name, since=self.first, page_size=PAGE_SIZE):
            for entry in page.rows:
                await self._add(ledger, name, entry)
        self.balance = EXACT.subtract(account.balance, self.later)
        if self.first is None:
            return
        async for page in ledger.statement(name, until=self.first):
            if any(_is_in_effect(entry) and entry.date < self.first for entry in page.rows):
                self.has_earlier = True
                return

    async def _add(self, ledger: LedgerClient, name: str, entry: StatementRow) -> None:
        if self.last is not None and entry.date > self.last:
            self.later = EXACT.add(self.later, entry.amount)
            self.has_later = True
        if not _is_in_effect(entry):
            return
        if (entry.memo or "").startswith(OPENING_MEMO):
            transfer = await ledger.get_transfer(entry.transfer or "")
            self.marks.add(mark_of(transfer))
            remaining = transfer.remaining
            amount = next((one.amount for one in remaining if one.account == name), entry.amount)
            self.openings[entry.date] = EXACT.add(self.openings[entry.date], amount)
            self.source = entry.counterparties[0]
        elif self.oldest is None:
            self.oldest = entry


class Plan(NamedTuple):
    """The result of a successful check."""

    before: list[Row]
    """The opening balance to record before the rows, if any."""
    after: list[Row]
    """The transfers that cancel later opening balances, to record after the rows."""
    closing: Decimal
    """The account's balance on the statement's last day, once everything is recorded."""
    excess: Decimal = _ZERO
    """The part of `closing` that comes from transfers of the last day that the file lacks."""


@dataclass(frozen=True, slots=True)
class Reconciliation:
    """A statement and the account that it is imported into."""

    name: str
    history: History
    rows: Callable[[], Iterator[tuple[Row, bool]]]
    """Yields the rows oldest first, and whether each is new."""
    unmatched: Decimal
    """The sum of the last day's entries that the file lacks, because it can end within that day."""
    source: str | None
    """The account of `--opening-from`."""

    def plan(self, periods: Sequence[Period]) -> Plan:
        """Return the plan for the period that fits the account. Raises TableError."""
        new = exact_sum(row.amount for row, is_new in self.rows() if is_new)
        expected = EXACT.add(self.history.balance, new)
        plans, errors = [], []
        for period in dict.fromkeys(periods):
            try:
                opening, closing = map(self._exact, period)
                plans.append(self._plan(opening, closing, expected))
            except TableError as error:
                errors.append(error)
        if len(plans) > 1 and all(plan.before for plan in plans):
            openings = " or ".join(f"{plan.before[0].amount:f}" for plan in plans)
            raise TableError(
                f"the order of the rows is unclear, so the opening balance can be {openings}. "
                f"Download a longer period, or record it with `bitnexus transfer --memo "
                f"{OPENING_MEMO!r} --date DATE`"
            )
        if plans:
            return min(plans, key=lambda plan: len(plan.before))
        if errors:
            raise errors[0]
        if day := self._later_opening():
            raise TableError(
                f"the file has rows from before {day}, which the opening balance of {self.name} "
                "already includes. To move the opening balance back, import a statement with "
                "its balances and pass `--opening-from ACCOUNT`"
            )
        return Plan([], [], expected)

    def _plan(self, opening: Decimal, closing: Decimal, expected: Decimal) -> Plan:
        history, first = self.history, self.history.first
        if self._later_opening() is None and self._ends_with(closing, expected):
            self._check_unmarked_opening(closing)
            return Plan([], [], expected, EXACT.subtract(expected, closing))
        replaced = {
            day: amount
            for day, amount in history.openings.items()
            if amount and first is not None and (day > first or amount != opening)
        }
        is_connected = all(self._reaches(opening, *one) for one in replaced.items())
        oldest = history.oldest
        is_empty = oldest is None or (history.last is not None and oldest.date >= history.last)
        can_open = is_connected and not history.has_earlier and (is_empty or bool(replaced))
        if (day := self._later_opening()) and not can_open:
            raise TableError(
                f"{self.name} has an opening balance of {replaced[day]:f} on {day}, but the file "
                f"does not lead to that balance; it ends with {closing:f} on {history.last}. "
                "Import the periods between them first, beginning with the latest"
            )
        is_recorded = opening == history.openings.get(first or min(history.openings, default=""))
        added = _ZERO if is_recorded else opening
        cancelled = (amount for day, amount in replaced.items() if day <= (history.last or day))
        moved = EXACT.subtract(EXACT.add(expected, added), exact_sum(cancelled))
        if not (can_open and self._ends_with(closing, moved)):
            difference = EXACT.subtract(expected, closing).copy_abs()
            raise TableError(
                f"the file ends with a balance of {closing:f}, but {self.name} would have "
                f"{expected:f}. The difference is {difference:f}. "
                "Import the missing periods first, or correct the account. If it lacks its opening "
                f"balance, use `bitnexus transfer --memo {OPENING_MEMO!r} --date DATE`"
            )
        self._check_unmarked_opening(closing)
        if self.source is None:
            action = "move the opening balance back" if replaced else "record that opening balance"
            raise TableError(
                f"the file starts with a balance of {opening:f} and ends with {closing:f}. "
                f"Pass `--opening-from ACCOUNT` to {action}"
            )
        excess = EXACT.subtract(moved, closing)
        return Plan(self._opening(added), self._cancellations(replaced), moved, excess)

    def _opening(self, amount: Decimal) -> list[Row]:
        other, day = self.source or "", self.history.first
        row = Row(account=self.name, other=other, amount=amount, date=day, memo=OPENING_MEMO)
        return [row] if amount else []

    def _cancellations(self, replaced: dict[str, Decimal]) -> list[Row]:
        other, memo = self.history.source or "", f"{MOVED_MEMO}{self.history.first}"
        return [
            Row(account=self.name, other=other, amount=amount.copy_negate(), date=day, memo=memo)
            for day, amount in replaced.items()
        ]

    def _later_opening(self) -> str | None:
        """Return the date of an opening balance that includes the file's first day."""
        first, openings = self.history.first, self.history.openings.items()
        return min(
            (day for day, amount in openings if amount and day > (first or day)), default=None
        )

    def _ends_with(self, closing: Decimal, expected: Decimal) -> bool:
        return closing in {expected, EXACT.subtract(expected, self.unmatched)}

    def _reaches(self, opening: Decimal, day: str, amount: Decimal) -> bool:
        """Return whether the file's running balance equals `amount` at some time of a day."""
        balance = opening
        for row, _ in self.rows():
            if (row.date or "") > day or (row.date == day and balance == amount):
                break
            balance = EXACT.add(balance, row.amount)
        return balance == amount

    def _check_unmarked_opening(self, closing: Decimal) -> None:
        """Raise TableError if the account's first entry is the file's closing balance."""
        history, entry = self.history, self.history.oldest
        if entry is None or history.has_earlier or any(history.openings.values()):
            return
        if entry.date > (history.last or entry.date) and entry.amount == closing:
            raise TableError(
                f"the first entry of {self.name}, {entry.amount:f} on {entry.date}, equals the "
                "file's closing balance, so it appears to include the file's rows. Reverse "
                f"transfer {entry.transfer} first"
            )

    def _exact(self, balance: Decimal) -> Decimal:
        """Return a balance with the account's decimals. Only floating-point noise is removed."""
        decimals = self.history.decimals
        for value in (balance, rounded(balance)):
            if (fitted := Decimal(f"{value:.{decimals}f}")) == value:
                return fitted
        raise TableError(
            f"the balance {balance:f} has more than the {decimals} decimals of {self.name}"
        )


def _is_in_effect(entry: StatementRow) -> bool:
    """Return whether an entry moves money, and is neither reversed nor a reversal."""
    return bool(entry.amount) and entry.status != "reversed" and entry.kind != "reverse"
