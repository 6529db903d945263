"""Classifies every line and entry, and leads from the ledger's balance to the bank's balance."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from bitnexus.cluster.bookkeeping.reconcile.items import Rank, total
from bitnexus.cluster.bookkeeping.reconcile.matcher import match
from bitnexus.cluster.bookkeeping.reconcile.opening import carried_over
from bitnexus.cluster.bookkeeping.reconcile.references import References

if TYPE_CHECKING:
    from bitnexus.cluster.bookkeeping.reconcile.items import Books, Item, Window
    from bitnexus.cluster.bookkeeping.reconcile.matcher import Match

LOOKBACK_DAYS: Final = 31
"""How much older than usual an outstanding entry can be, if the bank's balance can confirm it."""
DIFFERENCES: Final = ("bank_only", "ledger_only", "amount_differs", "ambiguous")


class Finding(NamedTuple):
    """Lines and entries with a common status."""

    status: str
    lines: list[Item]
    entries: list[Item]
    basis: str | None = None


@dataclass(slots=True)
class Report:
    """The result of a reconciliation. All amounts have the bank's sign."""

    window: Window
    is_mirrored: bool | None
    """None if neither sign fits better. The account is then read with the bank's sign."""
    ledger_balance: int
    bank_balance: int | None
    findings: list[Finding] = field(default_factory=list)
    adjustments: Counter[str] = field(default_factory=Counter)
    """What the findings of each status add to the ledger's balance."""

    @property
    def expected_balance(self) -> int:
        """The bank's balance according to the ledger and the findings."""
        return self.ledger_balance + self.adjustments.total()

    @property
    def unexplained(self) -> int | None:
        """The part of the bank's balance that no finding accounts for."""
        return None if self.bank_balance is None else self.bank_balance - self.expected_balance

    @property
    def differences(self) -> int:
        """How many differences need attention, even if their amounts cancel out."""
        return sum(one.status in DIFFERENCES for one in self.findings) + bool(self.unexplained)


class _Reading(NamedTuple):
    """The matches under one sign, and the evidence for that sign, strongest first."""

    evidence: tuple[int, ...]
    sign: int
    books: Books
    matches: list[Match]
    gap: int | None
    """The ledger's opening balance less the bank's."""


def reconcile(
    lines: list[Item], books: Books, window: Window, closing: int | None, sign: int | None = None
) -> Report:
    """Compare lines that end with the balance `closing` with an account. None means unknown."""
    references = References(lines, books.entries)

    def read(sign: int) -> _Reading:
        signed = books.with_sign(sign)
        matches = match(lines, signed.entries, references, window.days)
        moved = total(one for one in signed.entries if window.first <= one.day <= window.last)
        gap = None if closing is None else signed.closing - moved - closing + total(lines)
        counts = Counter(one.basis for one in matches for _ in range(_equal_pairs(one)))
        balances = (gap == 0) + (signed.closing == closing)
        evidence = counts["reference"], balances, counts["amount"], signed.closing * (closing or 0)
        return _Reading(evidence, sign, signed, matches, gap)

    readings = map(read, [sign] if sign else [1, -1])
    best, *others = sorted(readings, key=lambda one: one.evidence, reverse=True)
    is_tied = any(one.evidence == best.evidence for one in others)
    report = Report(window, None if is_tied else best.sign < 0, best.books.closing, closing)
    entries, matches = best.books.entries, best.matches
    due = {one for one in entries if window.first <= one.day <= window.last}
    carried = None if best.gap is None else carried_over(entries, matches, window, best.gap)
    if carried is not None:
        early = (one for one in entries if one in carried and one in due)
        report.findings += (Finding("in_transit_at_start", [], [one]) for one in early)
        due ^= carried
        if carried != {one for found in matches for one in found.entries if one.day < window.first}:
            for one in carried:
                one.rank = Rank.REVERSED if one.partner else Rank.EXPECTED
            entries = [one for one in entries if one in due or one.day > window.last]
            matches = match(lines, entries, references, window.days)
    later = {one.transfer for one in entries if one.day > window.last}
    for found in matches:
        is_void = found.basis == "amount" and any(
            {one.transfer, one.partner} <= later for one in found.entries
        )
        _add_match(report, found._replace(outcome="ambiguous") if is_void else found, due)
    taken = {one for found in matches for one in (*found.lines, *found.entries)}
    unmatched = [one for one in entries if one in due and one not in taken]
    _add_unmatched(report, [one for one in lines if one not in taken], unmatched)
    return report


def _equal_pairs(found: Match) -> int:
    is_equal = found.outcome == "matched" or found.lines[0].amount == found.entries[0].amount
    return is_equal * min(len(found.lines), len(found.entries))


def _add_match(report: Report, found: Match, due: set[Item]) -> None:
    status: str = found.outcome
    if status == "ambiguous":
        report.adjustments[status] += total(found.lines) - total(due.intersection(found.entries))
    else:
        later = [one for one in found.entries if one.day > report.window.last]
        report.adjustments["in_transit_at_end"] += total(later)
        report.adjustments["amount_differs"] += total(found.lines) - total(found.entries)
        if status == "matched" and later:
            status = "in_transit_at_end"
        elif status == "matched" and found.entries[0].day < report.window.first:
            status = "in_transit_at_start"
    report.findings.append(Finding(status, found.lines, found.entries, found.basis))


def _add_unmatched(report: Report, lines: list[Item], entries: list[Item]) -> None:
    report.findings += (Finding("bank_only", [one], []) for one in lines)
    report.adjustments["bank_only"] += total(lines)
    ids = {one.transfer for one in entries}
    paid = Counter(one.content for found in report.findings if found.lines for one in found.entries)
    for entry in entries:
        status = "ledger_only"
        is_duplicate = entry.reference and paid[entry.content] == 1
        if entry.partner in ids:
            status = "reversed"
        elif entry.day > report.window.last - report.window.days and not is_duplicate:
            status = "in_transit_at_end"
        report.findings.append(Finding(status, [], [entry]))
        report.adjustments[status] -= entry.amount
