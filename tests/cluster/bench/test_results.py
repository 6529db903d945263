"""Benchmark results: their file, ratios, tables and charts."""

from __future__ import annotations

import math
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING
from xml.etree import ElementTree as ET

import msgspec
import pytest

from bitnexus.cluster.bench import growth
from bitnexus.cluster.bench.figures import (
    BenchError,
    Figure,
    LoadPoint,
    Machine,
    Measure,
    Result,
    Skipped,
    Subject,
    Workload,
    read_result,
    write_result,
)
from bitnexus.cluster.bench.growth import measure_archive
from bitnexus.cluster.bench.plan import LEDGER, MACHINE, Plan, Recorder
from bitnexus.cluster.bench.ratios import compare, headlines, peers_of, shares_of, times_better
from bitnexus.cluster.bench.report import print_comparison, print_result, write_pictures
from bitnexus.cluster.drawing import Axis, Bar, Chart

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

SVG = "{http://www.w3.org/2000/svg}"


def point(multiple: float, goodput: float, latency_ms: float | None) -> LoadPoint:
    return LoadPoint(
        subject=LEDGER,
        shape="single submits",
        multiple=multiple,
        offered_per_s=multiple * 1_000,
        goodput_per_s=goodput,
        p50_ms=latency_ms,
        p99_ms=latency_ms,
        refused_share=0.25,
        failed_share=0.0,
        unserved_share=0.5,
    )


def result(**changed: object) -> Result:
    """Return a result with the ledger, a peer that is not durable, and the machine's limits."""
    figures = (
        Figure(MACHINE, Workload.HTTP_ECHO, Measure.PER_S, 20_000.0, "64 clients"),
        Figure(MACHINE, Workload.HTTP_ECHO, Measure.P50_MS, 0.1, "one client"),
        Figure(MACHINE, Workload.ZEROMQ, Measure.P50_MS, 0.2),
        Figure(MACHINE, Workload.LMDB_3, Measure.P50_MS, 0.7),
        Figure(LEDGER, Workload.SEQUENTIAL, Measure.P50_MS, 2.0),
        Figure(LEDGER, Workload.SINGLE_64, Measure.PER_S, 5_000.0),
        Figure("peer <1>", Workload.SEQUENTIAL, Measure.P50_MS, 3.0),
        Figure("peer <1>", Workload.SINGLE_64, Measure.PER_S, 10_000.0),
        Figure("peer <1>", Workload.FAILOVER, Measure.P50_MS, 90.0),
    )
    whole = Result(
        measured_at="2026-01-01T00:00:00+00:00",
        commit="0" * 40,
        machine=Machine("a CPU", 2, 4_096, "6.1", "ext4 on /dev/a"),
        versions={"bitnexus": "0.1.0"},
        seconds=5.0,
        rounds=3,
        subjects=(
            Subject(LEDGER, "0.1.0", "on the disks of a majority", is_durable=True),
            Subject("peer <1>", "9", "in memory", is_durable=False),
        ),
        figures=figures,
        load=(point(0.5, 500.0, 2.0), point(2.0, 900.0, 700.0), point(10.0, 0.0, None)),
        skipped=(Skipped("etcd", "it is not installed"),),
    )
    return msgspec.structs.replace(whole, **changed)


def test_a_result_comes_back_from_its_file(tmp_path: Path) -> None:
    file = tmp_path / "result.json"
    write_result(result(), file)

    assert result() == read_result(file)


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"{", "is not a benchmark result file"),
        (b'{"format": 1}', "is not a benchmark result file"),
        (msgspec.json.encode(result(format=2)), "unsupported format 2"),
    ],
)
def test_invalid_result_file_is_refused(tmp_path: Path, content: bytes, why: str) -> None:
    file = tmp_path / "result.json"
    file.write_bytes(content)
    with pytest.raises(BenchError, match=why):
        read_result(file)


def test_unreachable_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(BenchError, match="cannot read"):
        read_result(tmp_path / "none")
    with pytest.raises(BenchError, match="cannot write"):
        write_result(result(), tmp_path / "none" / "result.json")


@pytest.mark.parametrize(
    ("measure", "value", "other", "expected"),
    [
        (Measure.PER_S, 20.0, 10.0, 2.0),
        (Measure.MB_PER_S, 5.0, 10.0, 0.5),
        (Measure.P50_MS, 20.0, 10.0, 0.5),
        (Measure.CPU_MS_PER_1000, 5.0, 10.0, 2.0),
        (Measure.MIB, 10.0, 10.0, 1.0),
        (Measure.WORST_MS, 0.0, 10.0, math.inf),
        (Measure.WORST_MS, 0.0, 0.0, 1.0),
    ],
)
def test_above_one_is_better(measure: Measure, value: float, other: float, expected: float) -> None:
    figure = Figure(LEDGER, Workload.SEQUENTIAL, measure, value)

    assert expected == times_better(figure, value, other)


def test_figure_is_shown_as_a_share_of_the_machine_limit() -> None:
    """A single write is bounded by three waits, and many clients by the server stack."""
    lone, many = shares_of(result())

    assert pytest.approx(0.5) == lone.share
    assert pytest.approx(1.0) == lone.bound.value
    assert "ZeroMQ round trip" in lone.bound.made_of
    assert (Workload.SINGLE_64, 0.25) == (many.figure.workload, many.share)


def test_without_a_limit_there_is_no_share() -> None:
    """A bound with a missing part gives no share."""
    figures = tuple(one for one in result().figures if one.workload is not Workload.ZEROMQ)

    assert [Workload.SINGLE_64] == [
        one.figure.workload for one in shares_of(result(figures=figures))
    ]


def test_peers_are_compared_on_shared_workloads() -> None:
    """The machine is not a peer, and a workload that only the peer ran has no ratio."""
    assert [(Workload.SEQUENTIAL, 1.5), (Workload.SINGLE_64, 0.5)] == [
        (one.ours.workload, one.ratio) for one in peers_of(result())
    ]


def test_peer_with_its_own_protocol_is_compared_with_the_client_port_too() -> None:
    """Only workloads in the peer's own protocol are also compared with the client port."""
    peer = Subject("peer <1>", "9", "on disk", is_durable=True, own_protocol=(Workload.SINGLE_64,))
    port = [
        Figure(LEDGER, workload, measure, 40_000.0)
        for workload, measure in (
            (Workload.PORT_64, Measure.PER_S),
            (Workload.PORT_SEQUENTIAL, Measure.P50_MS),
        )
    ]
    ratios = peers_of(result(subjects=(peer,), figures=(*result().figures, *port)))

    assert [(Workload.SEQUENTIAL, 1.5), (Workload.SINGLE_64, 0.5), (Workload.PORT_64, 4.0)] == [
        (one.ours.workload, one.ratio) for one in ratios
    ]
    assert ratios == headlines(ratios)


def test_the_picture_of_ratios_has_one_measure_for_each_workload(tmp_path: Path) -> None:
    """The rate is preferred, and peers that are not durable are drawn pale."""
    figures = (
        *result().figures,
        Figure(LEDGER, Workload.SINGLE_64, Measure.P50_MS, 9.0),
        Figure("peer <1>", Workload.SINGLE_64, Measure.P50_MS, 9.0),
        Figure("etcd", Workload.SINGLE_64, Measure.PER_S, 1_000.0),
    )
    peers = peers_of(result(figures=figures))
    assert [
        (Workload.SEQUENTIAL, Measure.P50_MS),
        (Workload.SINGLE_64, Measure.PER_S),
        (Workload.SINGLE_64, Measure.PER_S),
    ] == [(one.ours.workload, one.ours.measure) for one in headlines(peers)]
    assert 4 == len(peers)

    write_pictures(result(figures=figures), tmp_path)
    root = ET.fromstring((tmp_path / "ratios.svg").read_text())  # noqa: S314 - our own text
    looks = [one.get("class") for one in root.iter(f"{SVG}rect")]
    assert ["better pale", "worse pale", "better"] == looks
    assert [
        "sequential submits, p50, ms",
        "peer <1>",
        "1.5",
        "64 clients, single submits, per s",
        "peer <1>",
        "0.5",
        "etcd",
        "5",
    ] == [one.text for one in root.iter(f"{SVG}text")][1:]


def test_two_runs_are_compared_on_the_same_terms() -> None:
    """A figure that was measured under other conditions is not compared."""
    figures = (
        Figure(LEDGER, Workload.SEQUENTIAL, Measure.P50_MS, 1.0),
        Figure(LEDGER, Workload.SINGLE_64, Measure.PER_S, 4_900.0),
        Figure(MACHINE, Workload.ZEROMQ, Measure.P50_MS, 0.4),
        Figure(MACHINE, Workload.HTTP_ECHO, Measure.PER_S, 20_000.0, "512 clients"),
    )
    found = compare(result(), result(figures=figures))

    assert [("better", 2.0), ("same", 0.98), ("worse", 0.5)] == [
        (one.verdict, one.ratio) for one in found
    ]


def test_tables_show_every_part_of_a_result(capsys: pytest.CaptureFixture[str]) -> None:
    """The tables show figures, shares, ratios, load, durability and skipped workloads."""
    print_result(result())
    shown = capsys.readouterr().out

    for words in ("50 %", "25 %", "1.5", "0.5", "peer <1>*", "* peer <1> 9", "in memory"):
        assert words in shown, words
    assert "not run: etcd: it is not installed" in shown
    assert "25.0 %" in shown


def test_less_durable_peer_is_marked_even_when_measured_alone(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The peer is marked in the figures too, with a note on its acknowledgements."""
    figures = (Figure("peer <1>", Workload.SINGLE_64, Measure.PER_S, 10_000.0),)
    print_result(result(figures=figures))
    shown = capsys.readouterr().out

    assert "peer <1>*" in shown
    assert "* peer <1> 9 acknowledges a write when it is in memory" in shown


def test_comparison_warns_of_different_conditions(capsys: pytest.CaptureFixture[str]) -> None:
    """The warnings cover different machines, different durations and unmatched figures."""
    other = Machine("another CPU", 64, 4_096, "6.1", "ext4 on /dev/a")
    print_comparison(result(), result(machine=other, seconds=1.0, figures=()))
    shown = capsys.readouterr().out

    assert "different machines" in shown
    assert "differ in duration or rounds" in shown
    assert "9 figures are in only one file" in shown
    print_comparison(result(), result())
    shown = capsys.readouterr().out
    assert "differ" not in shown
    assert "alone" not in shown


def test_charts_are_well_formed_and_self_contained(tmp_path: Path) -> None:
    """Each chart is well-formed SVG without links, whatever the subjects are called."""
    paths = write_pictures(result(), tmp_path / "new")

    assert ["limits.svg", "ratios.svg", "load-single-submits.svg"] == [one.name for one in paths]
    for path in paths:
        text = path.read_text(encoding="utf-8")
        assert f"{SVG}svg" == ET.fromstring(text).tag  # noqa: S314 - our own text
        assert "href" not in text
        assert "nan" not in text.lower()


def boxes(bars: list[Bar], axis: Axis) -> list[dict[str, str]]:
    """Return the attributes of the rectangles that are drawn for these bars."""
    chart = Chart(axis)
    for bar in bars:
        chart.lane("a", [bar])
    root = ET.fromstring(chart.svg("t", is_file=True))  # noqa: S314 - our own text
    return [one.attrib for one in root.iter(f"{SVG}rect")]


def test_bars_are_as_long_as_their_numbers() -> None:
    """Shares are drawn against the full width, and ratios symmetrically around 1."""
    shares = [Bar(0, 0.25, ""), Bar(0, 1, "")]
    quarter, whole = boxes(shares, Axis((0, 1), 0, 400, is_log=False))
    assert ("100.0", "400.0") == (quarter["width"], whole["width"])

    worse, better = boxes([Bar(1, 0.1, "worse"), Bar(1, 10, "better")], Axis((0.1, 10), 0, 400))
    assert worse["width"] == better["width"]
    assert float(worse["x"]) < float(better["x"])


@pytest.mark.parametrize(
    ("values", "ticks"),
    [
        ([3.0, 17.0], (2.0, 5.0, 10.0, 20.0)),
        ([10.0, 10.0], (10.0, 20.0)),
        ([1.0, 900_000.0], (1.0, 10.0, 100.0, 1_000.0, 10_000.0, 100_000.0, 1_000_000.0)),
    ],
)
def test_an_axis_has_round_numbers_around_its_values(
    values: list[float], ticks: tuple[float, ...]
) -> None:
    """A narrow range gets fine ticks, and a wide range gets powers of ten."""
    axis = Axis.through(values, start=0.0, end=100.0)

    assert ticks == pytest.approx(axis.ticks)
    assert (0.0, 100.0) == pytest.approx((axis.place(ticks[0]), axis.place(ticks[-1])))


def test_empty_chart_shows_no_data() -> None:
    chart = Chart(Axis.through([1.0], start=0, end=1))
    chart.lines({"series0": []}, str)

    assert "no data" in chart.svg("t")


async def nothing(*_: object) -> None:
    """Replace a slow operation of a node."""


@asynccontextmanager
async def one_node(_: object) -> AsyncIterator[SimpleNamespace]:
    """Yield a fake cluster that has only a data directory."""
    cluster = SimpleNamespace(data_dirs={"node1": Path("data")})
    yield SimpleNamespace(fill=nothing, rest=nothing, cluster=cluster)


@pytest.mark.asyncio
async def test_checkpoints_are_compared_and_are_a_share_of_a_bare_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """PostgreSQL's own speed is a limit, and may differ between the compared runs."""
    monkeypatch.setattr(growth, "running", one_node)

    async def measured(rows_per_s: float, bare_per_s: float) -> Result:
        async def checkpoint(*_: object) -> tuple[float, float]:
            return rows_per_s, bare_per_s

        monkeypatch.setattr(growth, "_checkpoint", checkpoint)
        recorder = Recorder(lambda _line: None)
        await measure_archive(tmp_path, Plan(workloads=frozenset({Workload.CHECKPOINT})), recorder)
        return result(figures=tuple(recorder.figures))

    before, after = await measured(60.0, 100.0), await measured(90.0, 120.0)

    ratios = {one.after.subject: one.ratio for one in compare(before, after)}
    assert 1.5 == ratios[LEDGER]
    assert [0.75] == [one.share for one in shares_of(after)]
