"""Judges a history by every rule, and shows the smallest piece of it that breaks one.

Relies on `cluster.checker.check` for what clients saw of the ledger, and on its own neighbours for
the rest. The lines are gone through twice: once to judge, and once more for the excerpts, if any.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

import msgspec

from bitnexus.cluster.bench.timings import no_collection
from bitnexus.cluster.chaos.case import Numbered, RunRule, sort_lines
from bitnexus.cluster.chaos.chains import check_chains, check_events, check_money
from bitnexus.cluster.chaos.growth import Trend, check_growth
from bitnexus.cluster.chaos.history import ChainBlock, Fault, Header, HistoryReader, Operation
from bitnexus.cluster.chaos.service import Availability, check_service
from bitnexus.cluster.checker import check as checker

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from bitnexus.cluster.chaos.case import Case
    from bitnexus.cluster.chaos.history import AnyLine
    from bitnexus.cluster.checker.check import Breach

_LEDGER_RULES = tuple(checker.Rule)
_RUN_RULES = tuple(RunRule)
MAX_EXCERPT = 12
"""Lines of one breach that are shown."""


class Shown(msgspec.Struct, frozen=True):
    number: int
    line: Any


class Excerpt(msgspec.Struct, frozen=True, kw_only=True):
    """The fewest lines that break a rule, and the faults that were at work meanwhile."""

    detail: str
    lines: tuple[Shown, ...]
    faults: tuple[Shown, ...]


class RuleVerdict(msgspec.Struct, frozen=True, kw_only=True):
    rule: str
    looked_at: int
    """Operations, blocks, faults: whatever the rule is about."""
    breaches: int
    excerpt: Excerpt | None
    """The smallest of them."""


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    header: Header
    is_sound: bool
    """Nothing in it breaks a rule."""
    is_complete: bool
    """It has its end and its chain: nothing is left unjudged."""
    sentence: str
    notes: tuple[str, ...]
    operations: int
    outcomes: dict[str, dict[str, int]]
    """By kind of operation."""
    faults: dict[str, int]
    """By kind of fault."""
    blocks: int
    transactions: int
    rules: tuple[RuleVerdict, ...]
    availability: Availability
    trends: tuple[Trend, ...]

    @property
    def broken(self) -> tuple[RuleVerdict, ...]:
        """The rules that were broken, the one with the smallest excerpt first."""
        broken = [rule for rule in self.rules if rule.breaches]
        return tuple(sorted(broken, key=lambda rule: _size(rule.excerpt)))


def judge(lines: Iterable[AnyLine]) -> Verdict:
    """Judge a history; `lines` can be gone through twice, as a reader or a list.

    Raises HistoryError.
    """
    with no_collection():  # it would look through millions of rows, and find none
        return _judge(lines)


def _judge(lines: Iterable[AnyLine]) -> Verdict:
    case = sort_lines(lines)
    is_torn = isinstance(lines, HistoryReader) and lines.is_torn
    tally = checker.Tally()
    has_chain = bool(case.every(ChainBlock))
    if has_chain and case.end is not None:  # by half a chain honest nodes would be liars
        ledger = checker.tally_history(
            tally, case.operations, case.chain, has_all_writes=not case.end.has_unrecorded_clients
        )
        check_chains(tally, case)
        check_events(tally, case)
        check_money(tally, case, ledger)
    availability = check_service(tally, case)
    trends = check_growth(tally, case)
    _check_seen(tally, case)
    notes = _notes(case, tally, has_chain=has_chain, is_torn=is_torn)
    rules = tuple(_verdicts(tally, lines, case.every(Fault)))
    is_sound = not tally.breaches
    return Verdict(
        header=case.header,
        is_sound=is_sound,
        is_complete=not notes,
        sentence=_sentence(case, rules, is_complete=not notes),
        notes=notes,
        operations=case.operations_read,
        outcomes=_by_kind(case),
        faults=dict(sorted(Counter(fault.kind for _, fault in case.every(Fault)).items())),
        blocks=len(case.every(ChainBlock)),
        transactions=len(case.chain),
        rules=rules,
        availability=availability,
        trends=tuple(trends),
    )


def _check_seen(tally: checker.Tally, case: Case) -> None:
    """What the harness saw itself. People are shown one breach of each rule: this one tells all."""
    seen = () if case.end is None else case.end.seen
    tally.looked[RunRule.SEEN] = len(seen)
    for _ in seen:
        tally.breach(RunRule.SEEN, "; ".join(seen))


def _notes(case: Case, tally: checker.Tally, *, has_chain: bool, is_torn: bool) -> tuple[str, ...]:
    notes = []
    tally.looked[RunRule.HISTORY] = case.lines
    if is_torn:
        notes.append("its last line is torn: the run died while it wrote")
    if case.end is None:
        notes.append("it has no end: the run died, or still goes on")
    elif case.end.operations != case.operations_read:
        detail = f"{case.operations_read} operations, and {case.end.operations} were written"
        tally.breach(RunRule.HISTORY, detail)
    if case.end is not None and case.end.is_interrupted:
        notes.append("a person ended it: who was down or behind need not have the whole chain")
    if not has_chain:
        notes.append("it has no chain: what clients saw could not be judged")
    return tuple(notes)


def _verdicts(
    tally: checker.Tally, lines: Iterable[AnyLine], faults: Sequence[Numbered[Fault]]
) -> Iterable[RuleVerdict]:
    smallest: dict[str, Breach] = {}
    for breach in tally.breaches:
        kept = smallest.get(breach.rule)
        if kept is None or _weight(breach) < _weight(kept):
            smallest[breach.rule] = breach
    wanted = {number for breach in smallest.values() for number in _numbers(breach)}
    shown = {}
    if wanted:
        shown = {number: line for number, line in enumerate(lines, 1) if number in wanted}
    for rule in (*_LEDGER_RULES, *_RUN_RULES):
        found = smallest.get(rule)
        yield RuleVerdict(
            rule=rule.value,
            looked_at=tally.looked[rule],
            breaches=tally.found[rule],
            excerpt=None if found is None else _excerpt(found, shown, faults),
        )


def _numbers(breach: Breach) -> list[int]:
    numbers = {*breach.lines, *(each.line for each in breach.operations)}
    return sorted(numbers - {0})[:MAX_EXCERPT]


def _weight(breach: Breach) -> tuple[int, int]:
    """Fewer lines show more, and so does a shorter time."""
    times = [each.invoke_us for each in breach.operations]
    return len(_numbers(breach)), max(times) - min(times) if times else 0


def _size(excerpt: Excerpt | None) -> int:
    return 0 if excerpt is None else len(excerpt.lines)


def _excerpt(
    breach: Breach, shown: dict[int, AnyLine], faults: Sequence[Numbered[Fault]]
) -> Excerpt:
    numbers = _numbers(breach)
    times = [time for number in numbers for time in _times(shown[number])]
    meanwhile = [
        Shown(number, fault)
        for number, fault in faults
        if times
        and number not in numbers
        and fault.start_us <= max(times)
        and (fault.end_us is None or fault.end_us >= min(times))
    ]
    return Excerpt(
        detail=breach.detail,
        lines=tuple(Shown(number, shown[number]) for number in numbers),
        faults=tuple(meanwhile[:MAX_EXCERPT]),
    )


def _times(line: AnyLine) -> list[int]:
    if isinstance(line, Operation | Fault):
        return [line.start_us, *([] if line.end_us is None else [line.end_us])]
    return []


def _sentence(case: Case, rules: Sequence[RuleVerdict], *, is_complete: bool) -> str:
    operations = _count(case.operations_read, "operation")
    what = f"{operations} under {_count(len(case.every(Fault)), 'fault')}"
    broken = [rule for rule in rules if rule.breaches]
    if broken:
        count = sum(rule.breaches for rule in broken)
        first = min(broken, key=lambda rule: _size(rule.excerpt))
        others = f" and {_count(len(broken) - 1, 'other rule')}" if len(broken) > 1 else ""
        breaches = "one breach" if count == 1 else f"{count:,} breaches"
        return f"The cluster broke its word: “{first.rule}”{others}, {breaches} in {what}."
    if not is_complete:
        return f"Nothing wrong was found, but not everything could be judged: {what}."
    judged = sum(1 for rule in rules if rule.looked_at)
    return f"The cluster kept its word: {what}, {judged} rules, no breach."


def _count(number: int, noun: str) -> str:
    return f"one {noun}" if number == 1 else f"{number:,} {noun}s"


def _by_kind(case: Case) -> dict[str, dict[str, int]]:
    found: dict[str, dict[str, int]] = {}
    for (kind, outcome), count in sorted(case.outcomes.items()):
        found.setdefault(kind, {})[outcome] = count
    return found
