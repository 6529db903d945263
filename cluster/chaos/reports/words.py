"""Formats history lines and verdicts for the terminal and the HTML report."""

from itertools import groupby
from statistics import median
from typing import Final

from bitnexus.cluster.chaos.checks.case import rule_title
from bitnexus.cluster.chaos.checks.conditions import Load
from bitnexus.cluster.chaos.checks.judge import Excerpt, Verdict
from bitnexus.cluster.chaos.history import (
    AnyLine,
    Balance,
    BlockRead,
    ChainBlock,
    Change,
    Events,
    FaultRecord,
    Head,
    Observation,
    Operation,
    Outcome,
    Read,
    ReceiptRead,
    Row,
    Status,
    View,
    Write,
)
from bitnexus.cluster.output import print_fields, print_line, print_table

_US_PER_S: Final = 1_000_000
_US_PER_MS: Final = 1_000
_SHORT: Final = 8
_ROWS: Final = 3
_TEN_S: Final = 10_000_000


def when(line: AnyLine) -> str:
    """Format the start and end time of a line, in seconds since the start of the run."""
    match line:
        case Operation() | FaultRecord():
            end = "never" if line.end_us is None else moment(line.end_us)
            return f"{moment(line.start_us)} to {end}"
        case Observation():
            return moment(line.at_us)
        case _:
            return ""


def who(line: AnyLine) -> str:
    match line:
        case Operation():
            return f"client {line.client} at {line.node}"
        case FaultRecord():
            return ", ".join(line.targets) or "all"
        case Observation() | View():
            return line.node
        case _:
            return ""


def what(line: AnyLine) -> str:
    match line:
        case FaultRecord():
            given = ", ".join(f"{name} {value}" for name, value in line.parameters.items())
            return f"{line.kind} ({given})" if given else line.kind
        case ChainBlock():
            return f"block {line.index} of term {line.term}, {short(line.hash)}"
        case Operation():
            return _request(line)
        case View():
            return _view(line)
        case _:
            return str(type(line).__struct_config__.tag)


def result(line: AnyLine) -> str:
    if not isinstance(line, Operation):
        return ""
    if line.outcome is not Outcome.OK:
        return f"{line.outcome}: {line.problem}" if line.problem else line.outcome.value
    return _response(line)


def _view(line: View) -> str:
    words = f"{line.source} of {line.account}" if line.account else line.source
    if line.since or line.until:
        words += f" by {line.by} from {line.since or 'the start'} to {line.until or 'the end'}"
    return f"{words}, table {line.table}, blocks {line.first} to {line.through}"


def _request(line: Operation) -> str:
    words = str(type(line).__struct_config__.tag)
    match line:
        case Write():
            user = f" of {line.user}" if line.user else ""
            words = f"write {short(line.id)}{user}, content {short(line.content)}"
        case Balance():
            words = f"balance of {line.account}"
        case Read():
            newer = "" if line.min_index is None else f", min_index {line.min_index}"
            words = f"{line.consistency} read of {line.user}, newest {line.limit}{newer}"
        case ReceiptRead():
            words = f"{line.consistency} lookup of {short(line.id)}"
        case Head():
            words = "signed head" if line.id is None else f"proof of {short(line.id)}"
        case BlockRead():
            words = "latest block" if line.asked is None else f"block {line.asked}"
        case Events():
            after = f"from {line.first}" if line.after is None else f"after {line.after}"
            words = f"events {after}"
        case Change():
            words = f"{line.what} {line.target}".rstrip()
    return words


def _response(line: Operation) -> str:
    words = "ok"
    match line:
        case Write():
            words = "ok" if line.place is None else f"ok, recorded at {place(line.place)}"
            words += "" if line.verdict is None else f", {line.verdict}"
        case Balance(read_index=None):
            words = "no such account"
        case Balance():
            words = f"{line.balance}, {line.held} held, at block {line.read_index}"
        case Read():
            words = f"{_rows(line.rows or ())}{_as_new(line.read_index)}"
        case ReceiptRead():
            where = "" if line.place is None else f" at {place(line.place)}"
            words = f"{line.status}{where}"
        case Head():
            words = f"{line.size} blocks, root {short(line.root or 'none')}"
        case BlockRead():
            words = f"block {line.index}, {short(line.hash or 'none')}"
        case Events():
            words = _blocks([index for index, _ in line.blocks])
        case Status():
            words = f"term {line.term}, committed {line.commit_index}"
    return words


def sentence(line: AnyLine) -> str:
    parts = (when(line), who(line), what(line), result(line))
    return "; ".join(part for part in parts if part)


def moment(time_us: int) -> str:
    return f"{time_us / _US_PER_S:.6f} s"


def length(time_us: int) -> str:
    """Format a duration with three significant digits."""
    if time_us < _US_PER_MS:
        return f"{time_us} µs"
    if time_us < _US_PER_S:
        return f"{time_us / _US_PER_MS:.3g} ms" if time_us < 999_500 else "1.00 s"  # noqa: PLR2004 - what 3 digits round up
    return f"{time_us / _US_PER_S:.2f} s" if time_us < _TEN_S else f"{time_us / _US_PER_S:.1f} s"


def spread(times_us: list[int]) -> str:
    if not times_us:
        return "none"
    middle = round(median(times_us))
    return f"median {length(middle)}, maximum {length(max(times_us))}, count {len(times_us):,}"


def load(found: Load) -> str:
    """Format the share of the run that its processes spent waiting for a CPU."""
    if found.withheld_us == 0:
        return "no CPU wait recorded"
    share = f"a process waited for a CPU {100 * found.share:.0f} % of the time"
    if found.excused:
        share += f"; time limits exceeded only because of this: {found.excused:,}"
    return f"overloaded: {share}" if found.is_overloaded else share


def place(where: tuple[int, int]) -> str:
    return f"{where[0]}/{where[1]}"


def short(text: str) -> str:
    """Abbreviate an id or hash to its last characters, because time-ordered ids share a prefix."""
    return text if len(text) <= _SHORT else f"…{text[-_SHORT:]}"


def _rows(rows: tuple[Row, ...]) -> str:
    if not rows:
        return "no rows"
    first = ", ".join(f"{row.index}/{row.position} {short(row.id)}" for row in rows[:_ROWS])
    rest = ", …" if len(rows) > _ROWS else ""
    return f"{len(rows)} rows: {first}{rest}"


def _as_new(index: int | None) -> str:
    return "" if index is None else f"; read index {index}"


def _blocks(indexes: list[int]) -> str:
    runs = []
    for _, numbered in groupby(enumerate(indexes), lambda each: each[1] - each[0]):
        run = [index for _, index in numbered]
        runs.append(f"{run[0]}" if len(run) == 1 else f"{run[0]} to {run[-1]}")
    return f"blocks {', '.join(runs)}" if runs else "no blocks"


def facts_of(verdict: Verdict) -> list[tuple[str, str]]:
    """Return the summary of a verdict as (label, value) pairs."""
    header, availability = verdict.header, verdict.availability
    gap, limits = availability.longest_gap, header.limits
    share = 100 * availability.connected_us / max(1, availability.run_us)
    longest = "none" if gap is None else f"{length(gap.length_us)}, at {moment(gap.start_us)}"
    return [
        ("scenario", f"{header.scenario}, seed {header.seed}, started {header.started}"),
        ("operations", f"{verdict.operations:,}"),
        ("faults", f"{sum(verdict.faults.values()):,}"),
        ("chain", f"{verdict.blocks:,} blocks, {verdict.transactions:,} transactions"),
        ("connected", f"a majority for {share:.1f} % of {length(availability.run_us)}"),
        ("longest gap", f"{longest} (limit: {length(limits.commit_after_heal_us)})"),
        ("recovery", spread(availability.heals)),
        ("failover", spread([one.length_us for one in availability.leader_changes])),
        *([("leader down", spread(availability.failovers))] if availability.failovers else []),
        ("machine", load(availability.load)),
    ]


def fault_rows(verdict: Verdict) -> list[tuple[str, str, str]]:
    """Return each kind of fault, how often it was injected, and its total effect."""
    return [
        (kind, f"{verdict.faults.get(kind, 0):,}", totals.describe())
        for kind, totals in verdict.effects.items()
    ]


def print_verdict(verdict: Verdict) -> None:
    """Print the summary, the rules, the smallest excerpt of each violated rule, and the result."""
    print_fields(facts_of(verdict))
    print_line("")
    if verdict.effects:
        print_table(("fault", "count", "effect"), fault_rows(verdict), right="count")
        print_line("")
    rows = [
        (
            rule_title(each.rule),
            f"{each.looked_at:,}",
            f"{each.breaches:,}" if each.breaches else "",
        )
        for each in verdict.rules
        if each.looked_at or each.breaches
    ]
    print_table(("rule", "checked", "violations"), rows, right="checked violations")
    if unused := len(verdict.rules) - len(rows):
        print_line(f"Rules that this run did not exercise: {unused}. The report lists them.")
    for rule in verdict.broken:
        assert rule.excerpt is not None, "a violated rule must have an excerpt"
        print_line("")
        print_line(f"violated: {rule_title(rule.rule)}")
        for line in excerpt_lines(rule.excerpt):
            print_line(f"  {line}")
    print_line("")
    for note in verdict.notes:
        print_line(f"note: {note}")
    print_line(verdict.sentence)


def excerpt_lines(excerpt: Excerpt) -> list[str]:
    """Format a violation: its description, the lines that show it, and the active faults."""
    shown = [f"line {one.number:,}: {sentence(one.line)}" for one in excerpt.lines]
    faults = [f"line {one.number:,}: {sentence(one.line)}" for one in excerpt.faults]
    return [excerpt.detail, *shown, *(["active faults:", *faults] if faults else [])]
