"""Classifies every line and entry, and leads from the ledger's balance to the bank's balance."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from bitnexus.cluster.bookkeeping.reconcile import candidates
from bitnexus.cluster.bookkeeping.reconcile.candidates import Decisions, unmatched
from bitnexus.cluster.bookkeeping.reconcile.items import (
    Books,
    Item,
    Rank,
    Window,
    assign_keys,
    total,
)
from bitnexus.cluster.bookkeeping.reconcile.matcher import Match
from bitnexus.cluster.bookkeeping.reconcile.opening import carried_over
from bitnexus.cluster.bookkeeping.reconcile.previous import Carried
from bitnexus.cluster.bookkeeping.reconcile.references import References

LOOKBACK_DAYS: Final = 31
"""How much older than usual an outstanding entry can be, if the bank's balance can confirm it."""
DIFFERENCES: Final = ("bank_only", "ledger_only", "amount_differs", "ambiguous")


class Finding(NamedTuple):
    """Lines and entries with a common status."""

    status: str
    lines: list[Item]
    entries: list[Item]
    basis: str | None = None

    @property
    def members(self) -> list[Item]:
        """The lines, and then the entries."""
        return [*self.lines, *self.entries]

    @property
    def is_open(self) -> bool:
        """Whether the finding is part of the difference between the two balances."""
        return self.status in DIFFERENCES or self.status == "in_transit_at_end"


@dataclass(slots=True)
class Report:
    """The result of a reconciliation. All amounts have the bank's sign."""

    window: Window
    is_mirrored: bool | None
    """None if neither sign fits better. The account is then read with the bank's sign."""
    ledger_balance: int
    bank_balance: int | None
    items: dict[str, Item]
    """Every line and entry that was considered, by its key."""
    references: References
    decisions: Decisions
    doubtful: set[Item] = field(default_factory=set)
    """The entries before the period that may or may not have cleared before it."""
    cleared: set[Item] = field(default_factory=set)
    """The entries that cleared before the period, according to the previous reports."""
    upcoming: set[str] = field(default_factory=set)
    """The keys of the entries whose own lines are probably on a later statement."""
    unconfirmed_before: int | None = None
    """The first day that was reconciled, if no balance has confirmed the entries before it."""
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
        listed = (one for one in self.findings if one.status in DIFFERENCES)
        return sum(not self.is_explained(one) for one in listed) + bool(self.unexplained)

    def is_explained(self, finding: Finding) -> bool:
        """Return whether an open finding has a note that covers all its lines and entries."""
        return finding.is_open and len(self.notes(finding)) == len(finding.members)

    def is_premature(self, finding: Finding) -> bool:
        """Return whether a line of a match is too old for its entry, as a double debit is."""
        lines, entries = finding.lines, finding.entries
        return candidates.is_premature(lines, entries, self.upcoming, self.window.days)

    def notes(self, finding: Finding) -> dict[str, str]:
        """Return a finding's notes by key. A note ends if its finding shrinks or merges."""
        notes, scopes = self.decisions.notes, self.decisions.scopes
        keys = {one.key for one in finding.members if one.key in notes}
        is_whole = all(scope == keys for scope in {scopes[key] for key in keys if key in scopes})
        return {key: notes[key] for key in keys} if finding.is_open and is_whole else {}

    def difference(self, finding: Finding) -> int:
        """Return what an open finding adds to the ledger's balance."""
        booked = (one for one in finding.entries if one.day <= self.window.last)
        return total(finding.lines) - total(one for one in booked if one not in self.doubtful)

    def age(self, finding: Finding) -> int:
        """Return the days from a finding's oldest line or open entry to the end of the period."""
        oldest = min(one.day for one in finding.members if one not in self.doubtful)
        return self.window.last - oldest


class _Reading(NamedTuple):
    """The matches under one sign, and the evidence for that sign, strongest first."""

    evidence: tuple[int, ...]
    sign: int
    books: Books
    matches: list[Match]
    gap: int | None
    """The ledger's opening balance less the bank's."""


def reconcile(
    lines: list[Item],
    books: Books,
    window: Window,
    closing: int | None,
    sign: int | None = None,
    *,
    carried: Carried | None = None,
    decisions: Decisions | None = None,
    confirms_amounts: bool = False,
) -> Report:
    """Compare lines that end with the balance `closing` with an account. None means unknown.

    With `carried`, `books` must be the result of `with_carried`.
    """
    decisions = decisions or (carried.decisions if carried else Decisions())
    comparison = _Comparison(lines, books, window, carried, decisions)
    readings = (comparison.read(one, closing) for one in ([sign] if sign else [1, -1]))
    best, *others = sorted(readings, key=lambda one: one.evidence, reverse=True)
    is_tied = any(one.evidence == best.evidence for one in others)
    is_mirrored, items = None if is_tied else best.sign < 0, comparison.items(best.books)
    report = Report(
        window, is_mirrored, best.books.closing, closing, items, comparison.references, decisions
    )
    report.upcoming = comparison.upcoming
    if closing is None:
        report.unconfirmed_before = carried.unconfirmed_before if carried else window.first
    comparison.classify(report, best, confirms_amounts=confirms_amounts)
    return report


class _Comparison:
    def __init__(
        self,
        lines: list[Item],
        books: Books,
        window: Window,
        carried: Carried | None,
        decisions: Decisions,
    ) -> None:
        self._books, self._window, self._carried = books, window, carried
        self._decisions, self._moved = decisions, total(lines)
        self._lines = [*carried.lines, *lines] if carried else lines
        self._early = carried.early if carried else set()
        assign_keys((*lines, *books.entries, *books.older))
        self.references = References(self._lines, [*books.entries, *books.older])
        self.upcoming = candidates.upcoming_entries([*books.entries, *books.older], window)

    def items(self, books: Books) -> dict[str, Item]:
        return {one.key: one for one in (*self._lines, *books.entries, *books.older)}

    def read(self, sign: int, closing: int | None) -> _Reading:
        signed, (first, last, _) = self._books.with_sign(sign), self._window
        matches = self._match(signed, [one for one in signed.entries if one.key not in self._early])
        moved = total(one for one in signed.entries if first <= one.day <= last)
        gap = None if closing is None else signed.closing - moved - closing + self._moved
        counts = Counter(one.basis for one in matches for _ in range(_equal_pairs(one)))
        balances = (gap == 0) + (signed.closing == closing)
        evidence = counts["reference"], balances, counts["amount"], signed.closing * (closing or 0)
        return _Reading(evidence, sign, signed, matches, gap)

    def classify(self, report: Report, reading: _Reading, *, confirms_amounts: bool) -> None:
        entries, (first, last, _) = reading.books.entries, self._window
        due, matches = self._due_entries(reading)
        early = (one for one in entries if first <= one.day <= last and one not in due)
        report.findings += (
            Finding("in_transit_at_start", [], [one]) for one in unmatched(early, matches)
        )
        later = {one.transfer for one in entries if one.day > last}
        for at, found in enumerate(matches):
            is_void = any({one.transfer, one.partner} <= later for one in found.entries)
            needs_decision = candidates.is_guess(found) and (confirms_amounts or is_void)
            if needs_decision or self._is_premature(found):
                matches[at] = found._replace(outcome="ambiguous")
        loose = unmatched((one for one in entries if one in due or one.day > last), matches)
        ids = {one.transfer for one in loose}
        loose = [one for one in loose if one.partner not in ids]
        lines = unmatched(self._lines, matches)
        matches = candidates.with_open_entries(matches, lines, loose, self._decisions)
        for found in matches:
            _add_match(report, found, due)
        _add_unmatched_entries(report, unmatched((one for one in entries if one in due), matches))
        lines = unmatched(lines, matches)
        report.adjustments["bank_only"] += total(lines)
        older = unmatched(self._unconfirmed(report, reading.books, due), matches)
        report.doubtful.update(older)
        if self._carried:
            reconciled = range(report.unconfirmed_before or 0, first)
            report.cleared = {one for one in reading.books.older if one.day in reconciled}
            report.cleared -= report.doubtful
        older += unmatched((one for one in reading.books.older if one.day > last), matches)
        matches = candidates.older_candidates(lines, older, self.references, self._decisions)
        for found in matches:
            report.adjustments["bank_only"] -= total(found.lines)
            _add_match(report, found, due)
        report.findings += (Finding("bank_only", [one], []) for one in unmatched(lines, matches))

    def _match(self, books: Books, entries: list[Item]) -> list[Match]:
        pairs = candidates.paired(self.items(books), self._decisions)
        lines, entries = unmatched(self._lines, pairs), unmatched(entries, pairs)
        arguments = lines, entries, self.references, self._window.days, self._decisions
        matches = candidates.safe_matches(*arguments)
        if doubtful := [line for one in matches if self._is_premature(one) for line in one.lines]:
            matches = candidates.safe_matches(*arguments, doubtful=doubtful)
        return pairs + matches

    def _is_premature(self, found: Match) -> bool:
        return (
            found.outcome == "matched"
            and found.basis != "decision"
            and candidates.is_premature(
                found.lines, found.entries, self.upcoming, self._window.days
            )
        )

    def _due_entries(self, reading: _Reading) -> tuple[set[Item], list[Match]]:
        """Return the entries that the bank still had to book, and the matches given that."""
        entries, matches, window = reading.books.entries, reading.matches, self._window
        if self._carried:
            due = {one for one in entries if one.day <= window.last and one.key not in self._early}
            return due, matches
        due = {one for one in entries if window.first <= one.day <= window.last}
        found = None if reading.gap is None else carried_over(entries, matches, window, reading.gap)
        if found is None:
            return due, matches
        due ^= found
        if found != {one for some in matches for one in some.entries if one.day < window.first}:
            for one in found:
                one.rank = Rank.REVERSED if one.partner else Rank.EXPECTED
            entries = [one for one in entries if one in due or one.day > window.last]
            matches = self._match(reading.books, entries)
        return due, matches

    def _unconfirmed(self, report: Report, books: Books, due: set[Item]) -> list[Item]:
        """Return the earlier entries that neither a balance nor a report shows to have cleared."""
        first = self._window.first
        older = [one for one in books.older if one.day < first]
        preceding = [
            one for one in books.entries if one.day < first and not (one in due or one.partner)
        ]
        if report.unexplained:
            return preceding + older
        if self._carried:
            keys, start = {one.key for one in self._carried.candidates}, report.unconfirmed_before
            return [one for one in older if one.key in keys or one.day < (start or 0)]
        return preceding + older if report.bank_balance is None else []


def _equal_pairs(found: Match) -> int:
    is_equal = found.outcome == "matched" or found.lines[0].amount == found.entries[0].amount
    return is_equal * min(len(found.lines), len(found.entries))


def _add_match(report: Report, found: Match, due: set[Item]) -> None:
    status: str = found.outcome
    first = report.window.first
    if status == "ambiguous":
        report.doubtful.update(one for one in found.entries if one.day < first and one not in due)
        report.adjustments[status] += total(found.lines) - total(due.intersection(found.entries))
    else:
        later = [one for one in found.entries if one.day > report.window.last]
        report.adjustments["in_transit_at_end"] += total(later)
        report.adjustments["amount_differs"] += total(found.lines) - total(found.entries)
        if status == "matched" and later:
            status = "in_transit_at_end"
        elif not found.lines:
            status = "reversed"
        elif status == "matched" and any(one.day < first for one in found.lines + found.entries):
            status = "in_transit_at_start"
    report.findings.append(Finding(status, found.lines, found.entries, found.basis))


def _add_unmatched_entries(report: Report, entries: list[Item]) -> None:
    ids = {one.transfer for one in entries}
    paid = Counter(one.content for found in report.findings if found.lines for one in found.entries)
    # The import of a line is not in transit, even if another entry has matched that line.
    lines = (one for found in report.findings for one in found.lines if one.import_memo)
    days = {one.day for one in entries}
    listed = Counter(candidates.imported_fields(one) for one in lines if one.day in days)
    for entry in entries:
        status = "ledger_only"
        is_import = listed[candidates.imported_fields(entry)] == 1
        is_duplicate = is_import or (entry.reference and paid[entry.content] == 1)
        if entry.partner in ids:
            status = "reversed"
        elif entry.day > report.window.last - report.window.days and not is_duplicate:
            status = "in_transit_at_end"
        report.findings.append(Finding(status, [], [entry]))
        report.adjustments[status] -= entry.amount
