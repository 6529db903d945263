"""Presents benchmark results as terminal tables and SVG charts."""

import math
from pathlib import Path

from bitnexus.cluster.bench.figures import BenchError, Figure, Result, Workload
from bitnexus.cluster.bench.ratios import Comparison, compare, headlines, peers_of
from bitnexus.cluster.drawing import WIDTH, Axis, Bar, Chart
from bitnexus.cluster.output import print_fields, print_line, print_table

_SMALL, _LARGE = 10, 1_000
_LABELS, _VALUES = 420, 90
"""Widths of the label and value columns of a chart."""


def print_result(result: Result) -> None:
    print_fields(facts_of(result))
    if result.figures:
        print_line("")
        _print_figures(result)
    if peers_of(result):
        print_line("")
        _print_peers(result)
    if result.subjects:
        print_line("")
    for subject in result.subjects:
        name = f"{subject.name} {subject.version}"
        print_line(f"{name} acknowledges a write when it is {subject.acknowledgement}")
    for one in result.skipped:
        print_line(f"not run: {one.what}: {one.why}")


def facts_of(result: Result) -> list[tuple[str, str]]:
    """Return the fields that describe a run: time, commit, machine and versions."""
    machine = result.machine
    versions = ", ".join(f"{name} {version}" for name, version in result.versions.items())
    return [
        ("measured", f"{result.measured_at}, {result.rounds} x {result.seconds:g} s"),
        ("commit", result.commit),
        ("machine", f"{machine.cpu}, {machine.cores} cores, {machine.memory_mib:,} MiB"),
        ("system", f"Linux {machine.kernel}, {machine.disk}"),
        ("versions", versions or "not recorded"),
    ]


def print_comparison(before: Result, after: Result) -> None:
    """Print the ratio of each figure between two runs, with warnings if they are not comparable."""
    found = compare(before, after)
    rows = [
        (
            one.after.subject,
            one.after.workload.value,
            one.after.measure.value,
            _number(one.before.value),
            _number(one.after.value),
            f"{one.ratio:.2f}",
            one.verdict,
        )
        for one in found
    ]
    headers = ("subject", "workload", "measure", "before", "after", "ratio", "verdict")
    print_table(headers, rows, right="before after ratio")
    print_line("A ratio above 1 is an improvement, for both throughput and latency.")
    if before.machine != after.machine:
        print_line("The runs used different machines, which affects the ratios.")
    if (before.seconds, before.rounds) != (after.seconds, after.rounds):
        print_line("The runs differ in duration or rounds. The shorter run is less reliable.")
    unmatched = len(before.figures) + len(after.figures) - 2 * len(found)
    if unmatched:
        print_line(f"{unmatched} figures are in only one file or have different conditions.")


def comparison_rows(found: list[Comparison]) -> list[dict[str, object]]:
    return [
        {
            "subject": one.after.subject,
            "workload": one.after.workload,
            "measure": one.after.measure,
            "note": one.after.note,
            "before": one.before.value,
            "after": one.after.value,
            "times_better": one.ratio,
            "verdict": one.verdict,
        }
        for one in found
    ]


def write_pictures(result: Result, directory: Path) -> list[Path]:
    """Write the chart of the ratios, if the result has any, as SVG. Raises BenchError."""
    if not peers_of(result):
        return []
    title = "Factor by which this ledger is better"
    path = directory / "ratios.svg"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        path.write_text(_draw_peers(result).svg(title, is_file=True), encoding="utf-8")
    except OSError as error:
        raise BenchError(f"cannot write charts to {directory}: {error.strerror}") from error
    return [path]


def _print_figures(result: Result) -> None:
    rows = [
        (
            figure.subject,
            figure.workload.value,
            figure.measure.value,
            _number(figure.value),
            figure.note,
        )
        for figure in result.figures
    ]
    print_table(("subject", "workload", "measure", "value", "conditions"), rows, right="value")


def _print_peers(result: Result) -> None:
    rows = [
        (
            one.ours.workload.value,
            one.ours.measure.value,
            _number(one.ours.value),
            one.theirs.subject,
            _number(one.theirs.value),
            _number(one.ratio),
            one.theirs.note,
        )
        for one in peers_of(result)
    ]
    headers = ("workload", "measure", "ours", "peer", "theirs", "ratio", "conditions")
    print_table(headers, rows, right="ours theirs ratio")
    print_line("A ratio above 1 means that this ledger is better, for both throughput and latency.")
    if Workload.FAILOVER not in {one.workload for one in result.figures}:
        return
    print_line(
        "Failover kills a process, which this ledger detects at once from the closed connections."
    )
    print_line(
        "If a machine stops responding, failover takes an election timeout, as in most stores."
    )


def _draw_peers(result: Result) -> Chart:
    """Draw bars grouped by workload. They start at 1 and point right if this ledger is better."""
    ratios = [one for one in headlines(peers_of(result)) if 0 < one.ratio < math.inf]
    values = [1, *(one.ratio for one in ratios)]
    chart = Chart(Axis((min(values), max(*values, 1.1)), _LABELS, WIDTH - _VALUES))
    group = ""
    for one in ratios:
        if group != _label(one.ours):
            group = _label(one.ours)
            chart.heading(group)
        look = "worse" if one.ratio < 1 else "better"
        chart.lane(one.theirs.subject, [Bar(1, one.ratio, look)], _number(one.ratio))
    return chart


def _label(figure: Figure) -> str:
    return f"{figure.workload}, {figure.measure}"


def _number(value: float) -> str:
    """Format a number with three significant digits, or as an integer from 1,000 up."""
    if value >= _LARGE:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= _SMALL else f"{value:.3g}"
