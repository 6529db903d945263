"""Restricts the matcher to safe matches, and finds the entries that an unmatched line could be.

A garbled reference cannot be distinguished from a missing reference. A line with the amount of an
open entry is therefore ambiguous until a person decides.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, replace
from operator import attrgetter
from typing import Final

from bitnexus.cluster.bookkeeping.reconcile.items import Item, Window, daily_runs, payments, total
from bitnexus.cluster.bookkeeping.reconcile.matcher import Match, grouped, match
from bitnexus.cluster.bookkeeping.reconcile.references import References
from bitnexus.cluster.bookkeeping.reports.tables import as_text

_DAY: Final = attrgetter("day")
_AMOUNT: Final = attrgetter("amount")
_REFERENCE: Final = attrgetter("reference")


@dataclass(slots=True)
class Decisions:
    """The decisions of a person, by the keys of lines and entries."""

    pairs: list[set[str]] = field(default_factory=list)
    rejected: dict[str, set[str]] = field(default_factory=dict)
    """For each line, the entries that are other payments."""
    notes: dict[str, str] = field(default_factory=dict)
    scopes: dict[str, frozenset[str]] = field(default_factory=dict)
    """For each carried note, the lines and entries that were explained together."""
    bookings: dict[str, str] = field(default_factory=dict)
    """The counter-account of each line that is marked for import."""

    def allows(self, line: Item, entry: Item) -> bool:
        """Return whether the line and the entry can still be the same payment."""
        return entry.key not in self.rejected.get(line.key, ())


def paired(items: dict[str, Item], decisions: Decisions) -> list[Match]:
    """Return the matches that a person made. A pair ends if the bank changes one of its lines."""
    matches = []
    for keys in decisions.pairs:
        if keys <= items.keys():
            members = sorted((items[key] for key in sorted(keys)), key=_DAY)
            lines = [one for one in members if not one.transfer]
            entries = [one for one in members if one.transfer]
            matches.append(Match("matched", "decision", lines, entries))
    return matches


def safe_matches(
    lines: list[Item],
    entries: list[Item],
    references: References,
    days: int,
    decisions: Decisions,
    *,
    doubtful: Collection[Item] = (),
) -> list[Match]:
    """Match no rejected pair, and no line by amount that appears to name another payment.

    A line that is `doubtful` or has a rejection matches its own import before any other entry.
    """
    disputed = [one for one in lines if one.key in decisions.rejected]
    rejected = {key for one in disputed for key in decisions.rejected[one.key]}
    allowed = [one for one in entries if one.key not in rejected]
    recorded = {imported_fields(one) for one in allowed if not one.partner} if doubtful else ()
    first = [*disputed, *(one for one in doubtful if imported_fields(one) in recorded)]
    imported = set(map(imported_fields, first))
    imports = [one for one in allowed if imported_fields(one) in imported] if first else []
    rounds = (
        (list(dict.fromkeys(first)), imports),
        ([one for one in lines if one.key not in decisions.rejected], entries),
        (disputed, allowed),
    )
    matches: list[Match] = []
    for some_lines, some_entries in rounds:
        if rest := unmatched(some_lines, matches):
            matches += match(rest, unmatched(some_entries, matches), references, days)
    return [
        one._replace(outcome="ambiguous")
        if is_guess(one) and references.contradict(one.lines, one.entries)
        else one
        for one in matches
    ]


def upcoming_entries(entries: list[Item], window: Window) -> set[str]:
    """Return the keys of the entries whose own lines are probably on a later statement.

    These are the entries after the period, and the recurring payments of its last days.
    """
    counts = Counter((one.reference, one.amount) for one in entries if one.reference)
    return {
        one.key
        for one in entries
        if one.day > window.last - (window.days if counts[one.reference, one.amount] > 1 else 0)
    }


def is_premature(lines: list[Item], entries: list[Item], upcoming: set[str], days: int) -> bool:
    """Return whether a line precedes its upcoming entry by more than `days`.

    Such a line may repeat an earlier payment. So may a line that is nearer to the preceding entry
    of a recurring payment. Both lists must be sorted by day.
    """
    own_lines = lines if len(lines) == len(entries) else lines[:1] * len(entries)
    preceding: dict[tuple[str, int], int] = {}
    for line, entry in zip(own_lines, entries, strict=True):
        series = entry.reference, entry.amount
        limit = min(days, abs(line.day - preceding[series])) if series in preceding else days
        if entry.key in upcoming and entry.day - line.day > limit:
            return True
        if entry.reference and len(lines) > 1:
            preceding[series] = entry.day
    return False


def is_guess(found: Match) -> bool:
    """Return whether only the amounts connect the lines with the entries."""
    return found.basis == "amount" and not is_imported(found.lines, found.entries)


def is_imported(lines: list[Item], entries: list[Item]) -> bool:
    """Return whether the entries have exactly the dates, amounts and texts of the lines."""
    memos = {one.memo for one in entries}
    lines = [
        replace(one, memo=one.fallback_memo) if one.fallback_memo in memos else one for one in lines
    ]
    is_equal = sorted(map(imported_fields, lines)) == sorted(map(imported_fields, entries))
    return is_equal and all(one.import_memo or one.reference for one in lines)


def imported_fields(item: Item) -> tuple[int, int, str, str]:
    """Return the values that a line shares with its import, whose file has escaped formulas."""
    return item.day, item.amount, as_text(item.import_memo), as_text(item.reference)


def unmatched(items: Iterable[Item], matches: list[Match]) -> list[Item]:
    """Return the items that are in none of the matches."""
    taken = {one for found in matches for one in (*found.lines, *found.entries)}
    return [one for one in items if one not in taken]


def with_open_entries(
    matches: list[Match], lines: list[Item], entries: list[Item], decisions: Decisions
) -> list[Match]:
    """Add each unmatched line to the open entries of its amount. `entries` are unmatched too."""
    groups = [
        one._replace(lines=[*one.lines], entries=[*one.entries])
        for one in matches
        if one.outcome != "matched"
    ]
    fitting = _by_open_amount(matches, lines, entries)
    groups += (Match("ambiguous", "amount", [], [one]) for one in entries)
    place = {entry: at for at, group in enumerate(groups) for entry in group.entries}
    for amount, equal in grouped(lines, _AMOUNT).items():
        found = fitting[amount]
        near = [line for line in equal if any(decisions.allows(line, one) for one in found)]
        places = {place[one] for one in found if any(decisions.allows(line, one) for line in near)}
        if not places:
            continue
        # An entry whose reference is in another line is the last resort.
        places = {at for at in places if groups[at].basis == "amount"} or places
        largest = max(sorted(places), key=lambda at: len(groups[at].entries))
        groups[largest] = merged = groups[largest]._replace(outcome="ambiguous")
        merged.lines.extend(near)
        for at in sorted(places - {largest}):
            merged.lines.extend(groups[at].lines)
            merged.entries.extend(groups[at].entries)
            place.update(dict.fromkeys(groups[at].entries, largest))
            groups[at].lines.clear()
    for group in groups:
        group.lines.sort(key=_DAY)
        group.entries.sort(key=_DAY)
    return [one for one in matches if one.outcome == "matched"] + [g for g in groups if g.lines]


def _by_open_amount(
    matches: list[Match], lines: list[Item], entries: list[Item]
) -> defaultdict[int, list[Item]]:
    """List the open entries under their amount, their batch's or run's sum, and their remainder."""
    groups = [one for one in matches if one.outcome != "matched"]
    listed = [*entries, *(one for group in groups for one in group.entries)]
    fitting: defaultdict[int, list[Item]] = defaultdict(list)
    # An entry that is a candidate for another line may or may not be a part of its day's run.
    amounts = set(map(_AMOUNT, lines))
    unclaimed = (one for one in entries if one.amount not in amounts)
    for some in (*payments(listed), *daily_runs(entries), *daily_runs(unclaimed)):
        fitting[total(some)] += some
    # Another line may have taken a part of a batch by its amount.
    guesses = (one for one in matches if one.outcome == "matched" and is_guess(one))
    taken = grouped((one for found in guesses for one in found.entries), _REFERENCE)
    for reference, batch in grouped(listed, _REFERENCE).items():
        for amount in {total(batch), total(batch + taken[reference])} if reference else ():
            fitting[amount] += batch
    for group in groups:
        fitting[total(group.entries) - total(group.lines)] += group.entries
    return fitting


def older_candidates(
    lines: list[Item], older: list[Item], references: References, decisions: Decisions
) -> list[Match]:
    """List unmatched lines with the likeliest of the distant entries or batches of their amount.

    One rejection releases a line, because a fee or a price can have any number of such entries.
    """
    by_amount, withheld = defaultdict(list), []
    likeliest: list[Item] = []
    for some in payments(older):
        by_amount[total(some)].append(some)
    for amount, equal in grouped(lines, _AMOUNT).items():
        entries = [one for some in by_amount[amount] for one in some]
        keys = {one.key for one in entries}
        near = [one for one in equal if keys.isdisjoint(decisions.rejected.get(one.key, ()))]
        if keys and near:
            named = set(references.named(near, entries))
            ranked = sorted(
                (
                    some[0] in named,
                    -abs(some[0].day - near[0].day),
                    some[0].key,
                    len(some),
                    at,
                    some,
                )
                for at, some in enumerate(by_amount[amount])
            )
            likeliest += (one for *_, some in ranked[-len(near) :] for one in some)
            withheld += near
    return with_open_entries([], withheld, list(dict.fromkeys(likeliest)), decisions)
