"""Matches the lines of a bank statement with the entries of an account.

Each pass groups the open items by a key, and splits each group into clusters of nearby days. A
cluster is matched or listed as a whole, so no pass compares every line with every entry.
"""

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from datetime import date
from operator import attrgetter
from typing import Final, Literal, NamedTuple

from bitnexus.cluster.bookkeeping.reconcile.items import Item, Rank, total
from bitnexus.cluster.bookkeeping.reconcile.references import References, series_in, series_of

type Outcome = Literal["matched", "amount_differs", "ambiguous"]
type Basis = Literal["reference", "amount", "decision"]
type _Cluster = tuple[list[Item], list[Item]]
"""Lines and entries, both sorted by day."""
_DAY: Final = attrgetter("day")
_ANY_DAYS: Final = date.max.toordinal()


class Match(NamedTuple):
    """Lines and entries that belong together, or that may belong together if `ambiguous`."""

    outcome: Outcome
    basis: Basis
    lines: list[Item]
    entries: list[Item]


def match(lines: list[Item], entries: list[Item], references: References, days: int) -> list[Match]:
    """Return the matches. An item is in at most one match. Both sides must have the same sign."""
    return _Matcher(lines, entries, references).run(days)


class _Matcher:
    def __init__(self, lines: list[Item], entries: list[Item], references: References) -> None:
        self._lines, self._entries = sorted(lines, key=_DAY), sorted(entries, key=_DAY)
        self._keys, self._mentions = references.keys, references.mentions
        self._taken: set[Item] = set()
        self._matches: list[Match] = []

    def run(self, days: int) -> list[Match]:
        for reach in (days, _ANY_DAYS):
            self._match_sums(reach)
            for cluster in self._by_reference_and_amount(reach):
                self._match_equal(cluster, reach, "reference")
            self._match_sums(reach)
        for cluster in self._by(attrgetter("amount", "day", "memo", "reference"), 0):
            if cluster[0][0].memo and len(cluster[0]) == len(cluster[1]):  # imported lines
                self._take("matched", "amount", *cluster)
        for reach in (days, _ANY_DAYS):
            for cluster in self._by_reference_and_amount(reach):
                self._list_candidates(cluster, "reference")
        for reach, worst in ((days, Rank.OTHER_PERIOD), (_ANY_DAYS, Rank.EXPECTED)):
            self._match_different(reach, worst)
        for nearby in self._by(attrgetter("amount"), days):
            for cluster in _clusters(*_without_contradictions(*nearby), days):
                if not self._match_equal(cluster, days, "amount"):
                    self._list_candidates(cluster, "amount")
        return self._matches

    def _match_equal(self, cluster: _Cluster, days: int, basis: Basis) -> bool:
        """Match items of one amount, unless that needs a choice between items that differ."""
        lines = cluster[0]
        for entries in _by_rank(cluster[1]):
            count = min(len(lines), len(entries))
            if count < len(lines) and len(entries) < len(cluster[1]):
                continue
            larger = max(lines, entries, key=len)
            if len(larger) > count and len({one.content for one in larger}) > 1:
                return False
            if all(abs(a.day - b.day) <= days for a, b in zip(lines, entries, strict=False)):
                self._take("matched", basis, lines[:count], entries[:count])
                return True
        return False

    def _list_candidates(self, cluster: _Cluster, basis: Basis) -> None:
        lines, entries = cluster
        enough = (some for some in _by_rank(entries) if len(some) > len(lines))
        self._take("ambiguous", basis, lines, next(enough, entries))

    def _match_sums(self, days: int) -> None:
        """Match one line with all entries of its references, or one entry with all its lines."""
        for lines, candidates in self._by_reference(days):
            for entries in _by_rank(candidates):
                if 1 in {len(lines), len(entries)} and total(lines) == total(entries):
                    self._take("matched", "reference", lines, entries)
                    break
            else:
                self._match_daily_sums(lines, candidates, days)

    def _match_daily_sums(self, lines: list[Item], entries: list[Item], days: int) -> None:
        """Match batches that reuse a reference, if each has the entries of one day."""
        batches = {Item(day, total(some)): some for day, some in grouped(entries, _DAY).items()}
        by_sum, single = grouped(batches, attrgetter("amount")), {one.amount for one in entries}
        for amount, equal in grouped(lines, attrgetter("amount")).items():
            for near, sums in _clusters(equal, by_sum[amount], days):
                if len(near) == len(sums) == 1 and amount not in single:
                    self._take("matched", "reference", near, batches[sums[0]])

    def _match_different(self, days: int, worst: Rank) -> None:
        for lines, candidates in self._by_reference(days):
            entries = [one for one in candidates if one.rank <= worst]
            if entries and all(self._mentions[one].is_distinctive for one in lines):
                is_clear = 1 in {len(lines), len(entries)} and total(lines) != total(entries)
                self._take(
                    "amount_differs" if is_clear else "ambiguous", "reference", lines, entries
                )

    def _by(self, key: Callable[[Item], object], days: int) -> Iterator[_Cluster]:
        entries = grouped(self._open(self._entries), key)
        for value, lines in grouped(self._open(self._lines), key).items():
            yield from _clusters(lines, entries[value], days)

    def _by_reference(self, days: int) -> Iterator[_Cluster]:
        """Cluster the lines that mention the same references with the entries of those."""
        entries = grouped(self._open(self._entries), attrgetter("transfer"), self._key_of)
        groups = grouped(self._mentioning(days), lambda one: self._mentions[one].keys)
        uses = Counter(key for keys in groups for key in keys)
        for keys, lines in groups.items():
            # Next to an invoice number, ignore a customer number that other lines have too.
            own = sorted(key for key in keys if len(keys) == 1 or uses[key] == 1)
            found = self._open(one for key in own for one in entries[key])
            yield from _clusters(lines, sorted(found, key=_DAY), days)

    def _by_reference_and_amount(self, days: int) -> Iterator[_Cluster]:
        entries = grouped(
            self._open(self._entries),
            lambda one: (one.transfer, one.amount),
            lambda one: (self._key_of(one), one.amount),
        )

        def places(line: Item) -> tuple[tuple[str, int], ...]:
            wanted = ((key, line.amount) for key in self._mentions[line].keys)
            return tuple(place for place in wanted if place in entries)

        for found, lines in grouped(self._mentioning(days), places).items():
            if len(found) == 1:
                yield from _clusters(lines, self._open(entries[found[0]]), days)

    def _mentioning(self, days: int) -> Iterator[Item]:
        """Yield the open lines with a reference. Only a distinctive one counts at any distance."""
        for line in self._open(self._lines):
            if (found := self._mentions.get(line)) and (found.is_distinctive or days < _ANY_DAYS):
                yield line

    def _key_of(self, entry: Item) -> str:
        return self._keys[entry.reference]

    def _open(self, items: Iterable[Item]) -> list[Item]:
        return [one for one in items if one not in self._taken]

    def _take(self, outcome: Outcome, basis: Basis, lines: list[Item], entries: list[Item]) -> None:
        self._taken.update(lines, entries)
        self._matches.append(Match(outcome, basis, lines, entries))


def grouped[Key](
    items: Iterable[Item], *keys: Callable[[Item], Key]
) -> defaultdict[Key, list[Item]]:
    """Group items under each of their keys."""
    groups = defaultdict(list)
    for item in items:
        for key in keys:
            groups[key(item)].append(item)
    return groups


def _clusters(lines: list[Item], entries: list[Item], days: int) -> Iterator[_Cluster]:
    """Yield the connected components, if a line is connected to each entry within `days`."""
    members: list[Item] = []
    start = end = 0
    for line in lines:
        low = bisect_left(entries, line.day - days, key=_DAY)
        high = bisect_right(entries, line.day + days, key=_DAY)
        if low == high:
            continue
        if low >= end:
            if members:
                yield members, entries[start:end]
            members, start = [], low
        members.append(line)
        end = high
    if members:
        yield members, entries[start:end]


def _by_rank(entries: list[Item]) -> Iterator[list[Item]]:
    """Yield the entries of the best rank, and then add one rank at a time."""
    for rank in sorted({one.rank for one in entries}):
        yield [one for one in entries if one.rank <= rank]


def _without_contradictions(lines: list[Item], entries: list[Item]) -> _Cluster:
    """Omit items that only have candidates with another number, as `INV-17` and `INV-18` do."""
    series, named = set(map(series_of, entries)), list(map(series_in, lines))
    everywhere = set.intersection(*named)
    return (
        [line for line, own in zip(lines, named, strict=True) if not series <= own],
        [one for one in entries if series_of(one) not in everywhere],
    )
