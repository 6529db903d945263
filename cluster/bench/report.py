"""Presents benchmark results as terminal tables and SVG charts."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from bitnexus.cluster.bench.figures import BenchError, Growth, Workload
from bitnexus.cluster.bench.ratios import compare, headlines, peers_of, shares_of
from bitnexus.cluster.drawing import WIDTH, Axis, Bar, Chart
from bitnexus.cluster.output import print_fields, print_line, print_table

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from bitnexus.cluster.bench.figures import Figure, LoadPoint, Result
    from bitnexus.cluster.bench.ratios import Comparison

_SMALL, _LARGE = 10, 1_000
_LABELS, _VALUES = 420, 90
"""Widths of the label and value columns of a chart."""
_WEAKER_MARK = "*"
_HEADERS = (
    "transactions",
    "per s",
    "vs first",
    "vs new",
    "CPU us",
    "disk B",
    "vs raw",
    "node MiB",
    "index MiB",
    "restart s",
    "page p50/p99 ms",
    "vs new",
    "receipt p50/p99 ms",
    "vs new",
    "bare request p50/p99 ms",
)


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
        _print_durability(result)
    if result.load:
        print_line("")
        _print_load(result.load)
    for one in result.skipped:
        print_line(f"not run: {one.what}: {one.why}")


def facts_of(result: Result | Growth) -> list[tuple[str, str]]:
    """Return the fields that describe a run: time, commit, machine and versions."""
    machine = result.machine
    versions = ", ".join(f"{name} {version}" for name, version in result.versions.items())
    rounds = "" if isinstance(result, Growth) else f", {result.rounds} x {result.seconds:g} s"
    return [
        ("measured", result.measured_at + rounds),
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


def write_pictures(result: Result | Growth, directory: Path) -> list[Path]:
    """Write a result's SVG charts to a directory, creating it if needed. Raises BenchError."""
    if isinstance(result, Growth):
        raise BenchError("charts are not available for growth results")
    paths = []
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for name, picture in _pictures(result):
            paths.append(directory / f"{name}.svg")
            paths[-1].write_text(picture, encoding="utf-8")
    except OSError as error:
        raise BenchError(f"cannot write charts to {directory}: {error.strerror}") from error
    return paths


def _print_figures(result: Result) -> None:
    shares = {id(one.figure): one for one in shares_of(result)}
    weak = _weak(result)
    rows = []
    for figure in result.figures:
        share = shares.get(id(figure))
        limit = "" if share is None else _number(share.bound.value)
        percent = "" if share is None else f"{100 * share.share:.0f} %"
        terms = (figure.note, "" if share is None else f"limit: {share.bound.made_of}")
        subject = _marked(figure.subject, weak)
        what = (subject, figure.workload.value, figure.measure.value)
        rows.append((*what, _number(figure.value), limit, percent, "; ".join(filter(None, terms))))
    headers = ("subject", "workload", "measure", "value", "limit", "share", "conditions")
    print_table(headers, rows, right="value limit share")


def _print_peers(result: Result) -> None:
    weak = _weak(result)
    rows = [
        (
            one.ours.workload.value,
            one.ours.measure.value,
            _number(one.ours.value),
            _marked(one.theirs.subject, weak),
            _number(one.theirs.value),
            _number(one.ratio),
            one.theirs.note,
        )
        for one in peers_of(result)
    ]
    headers = ("workload", "measure", "ours", "peer", "theirs", "ratio", "conditions")
    print_table(headers, rows, right="ours theirs ratio")
    print_line("A ratio above 1 means that this ledger is better, for both throughput and latency.")
    if {Workload.FAILOVER, Workload.FAILOVER_TUNED}.isdisjoint(
        one.workload for one in result.figures
    ):
        return
    print_line(
        "Failover kills a process, which this ledger detects at once from the closed connections."
    )
    print_line(
        "If a machine stops responding, failover takes an election timeout, as in most stores."
    )


def _print_durability(result: Result) -> None:
    for one in result.subjects:
        mark = "" if one.is_durable else f"{_WEAKER_MARK} "
        print_line(
            f"{mark}{one.name} {one.version} acknowledges a write when it is {one.acknowledgement}"
        )
    if _weak(result):
        print_line(f"{_WEAKER_MARK} marks a store with weaker durability than this ledger.")


def _weak(result: Result) -> set[str]:
    """Return the names of the stores with weaker durability than this ledger."""
    return {one.name for one in result.subjects if not one.is_durable}


def _marked(subject: str, weak: set[str]) -> str:
    return subject + _WEAKER_MARK * (subject in weak)


def _print_load(points: tuple[LoadPoint, ...]) -> None:
    rows = [
        (
            one.subject,
            one.shape,
            f"{one.multiple:g}",
            _number(one.offered_per_s),
            _number(one.goodput_per_s),
            _milliseconds(one.p50_ms),
            _milliseconds(one.p99_ms),
            f"{100 * one.refused_share:.1f} %",
            f"{100 * one.failed_share:.1f} %",
            f"{100 * one.unserved_share:.1f} %",
            _milliseconds(one.answer_p99_ms),
            _milliseconds(one.stall_ms),
            "" if one.elections is None else str(one.elections),
            "" if one.memory_mib is None else _number(one.memory_mib),
        )
        for one in points
    ]
    numbers = (
        "load-factor offered/s goodput/s p50,ms p99,ms refused failed unserved "
        "from-sending,p99,ms stall,ms elections memory,MiB"
    )
    print_table(("subject", "shape", *numbers.split()), rows, right=numbers)
    print_line(
        "The load is open-loop: latency is measured from each request's scheduled send time."
    )
    print_line("A request that finds no free connection within one second counts as unserved.")


def _pictures(result: Result) -> Iterator[tuple[str, str]]:
    if shares_of(result):
        yield "limits", _draw_limits(result).svg("Fraction of this machine's limit", is_file=True)
    if peers_of(result):
        title = "Factor by which this ledger is better (pale: the peer has weaker durability)"
        yield "ratios", _draw_peers(result).svg(title, is_file=True)
    for shape in dict.fromkeys(one.shape for one in result.load):
        points = [one for one in result.load if one.shape == shape]
        chart = _draw_load(sorted(points, key=lambda one: one.offered_per_s))
        name = f"load-{shape.replace(' ', '-')}"
        yield name, chart.svg(f"Open-loop load: {shape}", is_file=True)


def _draw_limits(result: Result) -> Chart:
    chart = Chart(Axis((0, 1), _LABELS, WIDTH - _VALUES, is_log=False))
    for one in shares_of(result):
        bar = Bar(0, one.share, "better")
        chart.lane(_label(one.figure), [bar], f"{100 * one.share:.0f} %")
    return chart


def _draw_peers(result: Result) -> Chart:
    """Draw bars grouped by workload. They start at 1 and point right if this ledger is better."""
    weak = _weak(result)
    ratios = [one for one in headlines(peers_of(result)) if 0 < one.ratio < math.inf]
    values = [1, *(one.ratio for one in ratios)]
    chart = Chart(Axis((min(values), max(*values, 1.1)), _LABELS, WIDTH - _VALUES))
    group = ""
    for one in ratios:
        if group != _label(one.ours):
            group = _label(one.ours)
            chart.heading(group)
        look = ("worse" if one.ratio < 1 else "better") + " pale" * (one.theirs.subject in weak)
        chart.lane(one.theirs.subject, [Bar(1, one.ratio, look)], _number(one.ratio))
    return chart


def _draw_load(points: list[LoadPoint]) -> Chart:
    def line(value: str) -> list[tuple[float, float]]:
        found = [(one.offered_per_s, getattr(one, value)) for one in points]
        return [(x, y) for x, y in found if x and y]

    offered = [one.offered_per_s for one in points if one.offered_per_s]
    chart = Chart(Axis.through(offered or [1], start=_VALUES, end=WIDTH - _VALUES))
    chart.heading("goodput, transactions per s")
    chart.lines({"series0": line("goodput_per_s")}, _number)
    names = {"series0": "p50", "series1": "p99", "series2": "p99 from sending"}
    chart.heading("latency of accepted work, ms", names)
    values = ("p50_ms", "p99_ms", "answer_p99_ms")
    chart.lines(dict(zip(names, map(line, values), strict=True)), _number)
    chart.ticks(_number)
    chart.heading("offered, transactions per s")
    return chart


def _label(figure: Figure) -> str:
    return f"{figure.workload}, {figure.measure}"


def _number(value: float) -> str:
    """Format a number with three significant digits, or as an integer from 1,000 up."""
    if value >= _LARGE:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= _SMALL else f"{value:.3g}"


def _milliseconds(value: float | None) -> str:
    return "" if value is None else _number(value)


def print_growth(found: Growth) -> None:
    print_fields(facts_of(found))
    print_line("")
    rows = [
        (
            f"{one.transactions:,}",
            f"{one.per_s:,.0f}",
            f"{one.per_s / found.sizes[0].per_s:.2f}",
            _ratio(one.per_s, one.fresh_per_s),
            f"{one.cpu_us_each:.1f}",
            f"{one.disk_bytes_each:.0f}",
            f"{one.disk_ratio:.2f}",
            f"{one.node_mib:.0f}",
            f"{one.index_mib:.0f}",
            f"{one.restart_s:.2f}",
            f"{one.page_p50_ms:.2f} / {one.page_p99_ms:.2f}",
            _ratio(one.page_p50_ms, one.fresh_page_p50_ms),
            f"{one.receipt_p50_ms:.2f} / {one.receipt_p99_ms:.2f}",
            _ratio(one.receipt_p50_ms, one.fresh_receipt_p50_ms),
            "" if one.bare_p50_ms is None else f"{one.bare_p50_ms:.2f} / {one.bare_p99_ms:.2f}",
        )
        for one in found.sizes
    ]
    print_table(_HEADERS, rows)
    print_line("")
    end = found.end
    print_fields(
        (
            ("ids", "time-ordered (UUIDv7)" if found.time_ordered_ids else "random"),
            ("raw", f"{found.raw_bytes_each} bytes per transaction"),
            (
                "verify",
                f"{end.verify_mb_per_s:.0f} MB/s; bare SHA-256 {end.sha256_mb_per_s:.0f} MB/s",
            ),
            ("index rebuild", f"{end.rebuild_s:.1f} s, {end.rebuild_per_s:,.0f} transactions/s"),
            (
                "new node catch-up",
                f"{end.catch_up_s:.1f} s, {end.catch_up_per_s:,.0f} transactions/s",
            ),
        )
    )


def _ratio(grown: float, fresh: float | None) -> str:
    return "" if fresh is None else f"{grown / fresh:.2f}"
