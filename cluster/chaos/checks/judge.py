"""Checks a history against every rule, and extracts the smallest excerpt of each violation.

The history is read once for the checks, and a second time if excerpts are needed.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from bitnexus.cluster.bench.timings import no_collection
from bitnexus.cluster.chaos.checks.accounts import check_accounts, unrecorded_ids
from bitnexus.cluster.chaos.checks.case import Case, Numbered, RunRule, rule_title, sort_lines
from bitnexus.cluster.chaos.checks.chains import check_chains, check_events, check_money
from bitnexus.cluster.chaos.checks.effects import FaultTotals, missed_faults, total_effects
from bitnexus.cluster.chaos.checks.growth import Trend, check_growth
from bitnexus.cluster.chaos.checks.service import Availability, check_service
from bitnexus.cluster.chaos.history import (
    ANY_NODE,
    AnyLine,
    ChainBlock,
    FaultRecord,
    Header,
    HistoryReader,
    Operation,
    View,
)
from bitnexus.cluster.chaos.kinds import FaultKind
from bitnexus.cluster.checker import check as checker
from bitnexus.cluster.checker.bank_invariants import BankRule
from bitnexus.cluster.checker.check import Breach
from bitnexus.cluster.output import counted

_LEDGER_RULES = (*checker.Rule, *BankRule)
_RUN_RULES = tuple(RunRule)
MAX_EXCERPT = 12
"""The maximum number of lines shown for one violation."""


class Shown(msgspec.Struct, frozen=True):
    number: int
    line: Any


class Excerpt(msgspec.Struct, frozen=True, kw_only=True):
    """The fewest lines that show a violation, and the faults that were active at the time."""

    detail: str
    lines: tuple[Shown, ...]
    faults: tuple[Shown, ...]


class RuleVerdict(msgspec.Struct, frozen=True, kw_only=True):
    rule: str
    looked_at: int
    """The number of items checked: operations, blocks or faults, depending on the rule."""
    breaches: int
    excerpt: Excerpt | None
    """The excerpt of the smallest violation."""


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    header: Header
    is_sound: bool
    """True if no rule was violated."""
    is_complete: bool
    """False if `notes` gives a reason why the run proves less than it should."""
    sentence: str
    notes: tuple[str, ...]
    operations: int
    outcomes: dict[str, dict[str, int]]
    """Counts by operation type and outcome."""
    faults: dict[str, int]
    effects: dict[str, FaultTotals]
    """What the faults of each kind did, including the kinds that were only skipped."""
    blocks: int
    transactions: int
    rules: tuple[RuleVerdict, ...]
    availability: Availability
    trends: tuple[Trend, ...]

    @property
    def broken(self) -> tuple[RuleVerdict, ...]:
        """The violated rules, smallest excerpt first."""
        broken = [rule for rule in self.rules if rule.breaches]
        return tuple(sorted(broken, key=lambda rule: _size(rule.excerpt)))


@no_collection()  # garbage collection would scan millions of rows and free nothing
def judge(lines: Iterable[AnyLine]) -> Verdict:
    """Check a history, or raise HistoryError. `lines` must support being iterated twice."""
    case = sort_lines(lines)
    is_torn = isinstance(lines, HistoryReader) and lines.is_torn
    tally = checker.Tally()
    has_chain = bool(case.every(ChainBlock))
    if has_chain and case.end is not None:  # a partial chain would cause false violations
        ledger = checker.tally_history(
            tally,
            case.operations,
            case.chain,
            has_all_writes=not case.end.has_unrecorded_clients,
            unrecorded=unrecorded_ids(case),
        )
        check_accounts(tally, case)
        check_chains(tally, case)
        check_events(tally, case)
        check_money(tally, case, ledger)
    availability = check_service(tally, case)
    trends = check_growth(tally, case)
    _check_seen(tally, case)
    notes = _notes(case, tally, has_chain=has_chain, is_torn=is_torn)
    rules = tuple(_verdicts(tally, lines, case.every(FaultRecord)))
    is_sound = not tally.breaches
    return Verdict(
        header=case.header,
        is_sound=is_sound,
        is_complete=not notes,
        sentence=_sentence(case, rules, is_complete=not notes),
        notes=notes,
        operations=case.operations_read,
        outcomes=_by_kind(case),
        faults=dict(sorted(Counter(fault.kind for _, fault in case.every(FaultRecord)).items())),
        effects=total_effects(case),
        blocks=len(case.every(ChainBlock)),
        transactions=len(case.chain),
        rules=rules,
        availability=availability,
        trends=tuple(trends),
    )


def _check_seen(tally: checker.Tally, case: Case) -> None:
    """Add the errors that the harness detected, and unexplained internal errors, as violations.

    Reports show only one violation per rule, so each violation lists all the errors.
    """
    seen = () if case.end is None else case.end.seen
    tally.looked[RunRule.SEEN] = len(seen)
    for _ in seen:
        tally.breach(RunRule.SEEN, "; ".join(seen))
    faults = [fault for _, fault in case.every(FaultRecord)]
    for number, line in case.failed:
        nodes = {node for fault in faults for node in fault.down if line.node in {node, ANY_NODE}}
        if not any(_has_bad_storage(node, line, faults) for node in nodes):
            detail = f"{line.node} reported an internal error that no fault has caused"
            tally.breach(RunRule.SEEN, detail, lines=(number,))


def _has_bad_storage(node: str, line: Operation, faults: Sequence[FaultRecord]) -> bool:
    """Return whether a fault can have made a node's storage fail during an operation.

    Only that explains an internal error. A failed sync ends with the restart that ends its fault.
    Flipped bits stay in the files until the node is wiped.
    """
    own = [fault for fault in faults if node in fault.down and not fault.had_no_effect]
    wipes_us = [fault.end_us or checker.NEVER_US for fault in own if fault.kind == FaultKind.WIPE]
    for fault in own:
        if fault.kind == FaultKind.FAILED_SYNC:
            until_us = fault.end_us or checker.NEVER_US
        elif fault.kind == FaultKind.FLIP_BITS:
            until_us = min((us for us in wipes_us if us > fault.start_us), default=checker.NEVER_US)
        else:
            continue
        if fault.start_us < (line.end_us or checker.NEVER_US) and line.start_us < until_us:
            return True
    return False


def _notes(case: Case, tally: checker.Tally, *, has_chain: bool, is_torn: bool) -> tuple[str, ...]:
    notes = []
    tally.looked[RunRule.HISTORY] = case.lines
    if is_torn:
        notes.append("the last line is incomplete: the run died while writing it")
    if case.end is None:
        notes.append("the history has no end line: the run died or is still in progress")
    elif case.end.operations != case.operations_read:
        detail = f"found {case.operations_read} operations, but {case.end.operations} were written"
        tally.breach(RunRule.HISTORY, detail)
    if case.end is not None and case.end.is_interrupted:
        notes.append("the run was interrupted, so nodes with an incomplete chain are not reported")
    if not has_chain:
        notes.append("the history has no chain, so the clients' results were not checked")
    if _has_no_write_before_healing(case):
        notes.append("no write was acknowledged before the healing, so no fault could lose a write")
    return (*notes, *missed_faults(case))


def _has_no_write_before_healing(case: Case) -> bool:
    healing_us = None if case.end is None else case.end.healing_us
    return healing_us is not None and not any(
        isinstance(call, checker.Write)
        and call.outcome is checker.WriteOutcome.ACKNOWLEDGED
        and call.complete_us <= healing_us
        for call in case.operations
    )


def _verdicts(
    tally: checker.Tally, lines: Iterable[AnyLine], faults: Sequence[Numbered[FaultRecord]]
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
    """Rank a violation by its number of lines, then by its time span."""
    times = [each.invoke_us for each in breach.operations]
    return len(_numbers(breach)), max(times) - min(times) if times else 0


def _size(excerpt: Excerpt | None) -> int:
    return 0 if excerpt is None else len(excerpt.lines)


def _excerpt(
    breach: Breach, shown: dict[int, AnyLine], faults: Sequence[Numbered[FaultRecord]]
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
        lines=tuple(Shown(number, _abridged(shown[number])) for number in numbers),
        faults=tuple(meanwhile[:MAX_EXCERPT]),
    )


def _abridged(line: AnyLine) -> AnyLine:
    """Omit the thousands of rows of a view. The violation's detail has the wrong row."""
    return msgspec.structs.replace(line, columns=(), rows=()) if isinstance(line, View) else line


def _times(line: AnyLine) -> list[int]:
    if isinstance(line, Operation | FaultRecord):
        return [line.start_us, *([] if line.end_us is None else [line.end_us])]
    return []


def _sentence(case: Case, rules: Sequence[RuleVerdict], *, is_complete: bool) -> str:
    operations = counted(case.operations_read, "operation")
    what = f"{operations} and {counted(len(case.every(FaultRecord)), 'fault')}"
    broken = [rule for rule in rules if rule.breaches]
    if broken:
        count = sum(rule.breaches for rule in broken)
        first = min(broken, key=lambda rule: _size(rule.excerpt))
        others = f" and {counted(len(broken) - 1, 'other rule')}" if len(broken) > 1 else ""
        violations = counted(count, "violation")
        return f"Check failed: {violations} of “{rule_title(first.rule)}”{others} in {what}."
    if not is_complete:
        return f"No violations found in {what}, but the check is incomplete."
    judged = sum(1 for rule in rules if rule.looked_at)
    return f"Check passed: {what}, {judged} rules checked, no violations."


def _by_kind(case: Case) -> dict[str, dict[str, int]]:
    found: dict[str, dict[str, int]] = {}
    for (kind, outcome), count in sorted(case.outcomes.items()):
        found.setdefault(kind, {})[outcome] = count
    return found
