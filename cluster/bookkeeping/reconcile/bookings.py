"""Finds second bookings of a line, and writes the commands for lines that `import` cannot book."""

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from decimal import Decimal
from uuid import NAMESPACE_OID, uuid5

from bitnexus.cluster.bookkeeping.imports.transfer_lookup import Clue, existing_transfers
from bitnexus.cluster.bookkeeping.imports.transfers import mark_of, row_memo
from bitnexus.cluster.bookkeeping.reconcile.candidates import imported_fields
from bitnexus.cluster.bookkeeping.reconcile.items import Item, date_of, day_of
from bitnexus.cluster.bookkeeping.reconcile.report import Report
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Statement
from bitnexus.node.protocol.amounts import EXACT


async def flag_second_bookings(report: Report, account: str, ledger: LedgerClient) -> None:
    """Change each entry in transit to `ledger_only` if it repeats the import of a nearby line.

    Two transfers of one import, such as a list of payouts, are different payments.
    """
    waiting = {
        at: one.entries[0]
        for at, one in enumerate(report.findings)
        if one.status == "in_transit_at_end" and not one.lines
    }
    wanted, days = {(one.amount, one.details) for one in waiting.values()}, report.window.days
    imports: defaultdict[tuple[object, ...], set[tuple[int, str]]] = defaultdict(set)
    copies = _copies_of_lines(report, after=report.window.last - 2 * days)
    similar = [entry for entry in copies if (entry.amount, entry.details) in wanted]
    marks = await _marks(ledger, account, similar)
    for entry in similar:
        if mark := marks[entry.transfer]:
            imports[entry.amount, entry.details].add((entry.day, mark))

    def nearby_marks(entry: Item) -> set[str]:
        equal = imports[entry.amount, entry.details]
        return {mark for day, mark in equal if abs(day - entry.day) <= days}

    suspects = {at: entry for at, entry in waiting.items() if nearby_marks(entry)}
    marks = await _marks(ledger, account, suspects.values())
    for at, entry in suspects.items():
        if marks[entry.transfer] not in nearby_marks(entry):
            report.findings[at] = report.findings[at]._replace(status="ledger_only")
            report.adjustments["in_transit_at_end"] += entry.amount
            report.adjustments["ledger_only"] -= entry.amount


async def _marks(
    ledger: LedgerClient, account: str, entries: Iterable[Item]
) -> dict[str, str | None]:
    """Return the mark of each entry's import, by transfer id."""
    clues = {entry.transfer: Clue([account], str(date_of(entry.day))) for entry in entries}
    transfers = await existing_transfers(ledger, clues)
    return {key: mark_of(transfer) for key, transfer in transfers.items()}


def _copies_of_lines(report: Report, *, after: int) -> Iterator[Item]:
    """Yield the entries after a day that have the date, the amount and the texts of their lines."""
    for found in report.findings:
        if recent := [one for one in found.entries if one.day > after]:
            lines = set(map(imported_fields, found.lines))
            yield from (one for one in recent if imported_fields(one) in lines)


class ManualBookings:
    """Writes the `bitnexus transfer` commands that complete a report on the account of `page`."""

    def __init__(self, report: Report, page: Statement) -> None:
        self._report, self._page = report, page
        self._sign = -1 if report.is_mirrored else 1
        self._first_open_day = day_of(page.locked_through) + 1 if page.locked_through else 0

    def reason(self, line: Item) -> str | None:
        """Return why `import` cannot book a line, or None if it can."""
        if line.day < self._first_open_day:
            return f"booking dates through {self._page.locked_through} are locked"
        if self._fee(line):
            return f"its amount is net of a fee of {line.fee:f}"
        return None

    def command(self, line: Item) -> str:
        """Return the command that books a line. An unknown account is a shell variable."""
        net, fee = self._amount(line), EXACT.multiply(self._sign, self._fee(line))
        other = self._report.decisions.bookings.get(line.key)
        gross = EXACT.add(net, fee).copy_negate()
        postings = [
            self._posting(self._page.account, net),
            self._posting(other, gross) if other else '"${ACCOUNT:?}"' + self._posting("", gross),
            *['"${FEE_ACCOUNT:?}"' + self._posting("", fee)] * bool(fee),
        ]
        return self._transfer(line, postings, purpose="book")

    def corrections(self) -> Iterator[tuple[Item, str, str]]:
        """Yield each line that is not booked as decided, with its account and the correction."""
        bookings = self._report.decisions.bookings
        for found in self._report.findings:
            if found.is_open or not any(one.key in bookings for one in found.lines):
                continue
            # Identical lines match as a group, in any order.
            accounts: defaultdict[object, Counter[str]] = defaultdict(Counter)
            for entry in (one for one in found.entries if len(one.details) == 1):
                accounts[imported_fields(entry)].update(entry.details)
            changed = []
            for line in (one for one in found.lines if one.key in bookings):
                unused = accounts[imported_fields(line)]
                unused[bookings[line.key]] -= 1
                if unused[bookings[line.key]] < 0:
                    changed.append((line, unused))
            for line, unused in changed:
                if old := next(unused.elements(), None):
                    unused[old] -= 1
                    amount, new = self._amount(line), bookings[line.key]
                    moved = [self._posting(old, amount), self._posting(new, amount.copy_negate())]
                    yield line, old, self._transfer(line, moved, purpose="correct")

    def _transfer(self, line: Item, postings: list[str], *, purpose: str) -> str:
        first = self._first_open_day
        day = line.day if line.day >= first else max(first, self._report.window.first)
        options = {
            "--date": str(date_of(day)),
            "--reference": line.reference,
            "--memo": row_memo(line.memo if line.fee else line.import_memo),
            "--id": str(uuid5(NAMESPACE_OID, f"{purpose} {line.key} {self._page.account}")),
        }
        words = [f"--posting {one}" for one in postings]
        words += (f"{name} {_argument(value)}" for name, value in options.items() if value)
        return f"bitnexus transfer {' '.join(words)}"

    def _posting(self, account: str, amount: Decimal) -> str:
        return shlex.quote(f"{account} {amount:f} {self._page.currency}")

    def _amount(self, line: Item) -> Decimal:
        """Return a line's amount with the account's sign."""
        return Decimal(self._sign * line.amount).scaleb(-self._page.decimals, EXACT)

    def _fee(self, line: Item) -> Decimal:
        """Return the fee that needs its own posting. A line that is only a fee needs none."""
        is_only_fee = line.fee.scaleb(self._page.decimals, EXACT) == -line.amount
        return Decimal(0) if is_only_fee else line.fee


def _argument(text: str) -> str:
    """Quote text for a shell. An unprintable character would be recorded as its escape sequence."""
    return shlex.quote("".join(char if char.isprintable() else " " for char in text))
