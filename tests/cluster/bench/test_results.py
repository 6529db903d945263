"""Benchmark results: their file, ratios, tables and charts."""

import math
from pathlib import Path
from xml.etree import ElementTree as ET

import msgspec
import pytest

from bitnexus.cluster.bench.figures import (
    BenchError,
    Figure,
    Machine,
    Measure,
    Result,
    Skipped,
    Subject,
    Workload,
    read_result,
    write_result,
)
from bitnexus.cluster.bench.plan import LEDGER
from bitnexus.cluster.bench.ratios import compare, headlines, peers_of, times_better
from bitnexus.cluster.bench.report import print_comparison, print_result, write_pictures
from bitnexus.cluster.drawing import Axis, Bar, Chart

SVG = "{http://www.w3.org/2000/svg}"


def result(**changed: object) -> Result:
    """Return a result with the ledger and a peer."""
    figures = (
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
            Subject(LEDGER, "0.1.0", "on the disks of a majority"),
            Subject("peer <1>", "9", "in memory"),
        ),
        figures=figures,
        skipped=(Skipped("etcd", "it is not installed"),),
    )
    return msgspec.structs.replace(whole, **changed)


def test_a_result_comes_back_from_its_file(tmp_path: Path) -> None:
    file = tmp_path / "result.json"
    write_result(result(), file)

    assert result() == read_result(file)


def test_workloads_and_fields_of_another_release_are_omitted(tmp_path: Path) -> None:
    document = msgspec.to_builtins(result()) | {"load": [{"shape": "single submits"}]}
    idle = {"subject": LEDGER, "workload": "idle servers", "measure": "MiB", "value": 1.0}
    document["figures"] = [idle, *document["figures"]]
    file = tmp_path / "result.json"
    file.write_bytes(msgspec.json.encode(document))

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
        (Measure.P50_MS, 20.0, 10.0, 0.5),
        (Measure.CPU_MS_PER_1000, 5.0, 10.0, 2.0),
        (Measure.DISK_BYTES, 10.0, 10.0, 1.0),
        (Measure.WORST_MS, 0.0, 10.0, math.inf),
        (Measure.WORST_MS, 0.0, 0.0, 1.0),
    ],
)
def test_above_one_is_better(measure: Measure, value: float, other: float, expected: float) -> None:
    figure = Figure(LEDGER, Workload.SEQUENTIAL, measure, value)

    assert expected == times_better(figure, value, other)


def test_peers_are_compared_on_shared_workloads() -> None:
    """A workload that only the peer ran has no ratio."""
    assert [(Workload.SEQUENTIAL, 1.5), (Workload.SINGLE_64, 0.5)] == [
        (one.ours.workload, one.ratio) for one in peers_of(result())
    ]


def test_the_picture_of_ratios_has_one_measure_for_each_workload(tmp_path: Path) -> None:
    """The rate is preferred."""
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
    assert ["better", "worse", "better"] == looks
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
        Figure("peer <1>", Workload.SEQUENTIAL, Measure.P50_MS, 6.0),
        Figure("peer <1>", Workload.SINGLE_64, Measure.PER_S, 10_000.0, "512 clients"),
    )
    found = compare(result(), result(figures=figures))

    assert [("better", 2.0), ("same", 0.98), ("worse", 0.5)] == [
        (one.verdict, one.ratio) for one in found
    ]


def test_tables_show_every_part_of_a_result(capsys: pytest.CaptureFixture[str]) -> None:
    """The tables show figures, ratios, durability and skipped workloads."""
    print_result(result())
    shown = capsys.readouterr().out

    for words in ("5,000", "1.5", "0.5", "peer <1> 9", "in memory"):
        assert words in shown, words
    assert "not run: etcd: it is not installed" in shown


def test_comparison_warns_of_different_conditions(capsys: pytest.CaptureFixture[str]) -> None:
    """The warnings cover different machines, different durations and unmatched figures."""
    other = Machine("another CPU", 64, 4_096, "6.1", "ext4 on /dev/a")
    print_comparison(result(), result(machine=other, seconds=1.0, figures=()))
    shown = capsys.readouterr().out

    assert "different machines" in shown
    assert "differ in duration or rounds" in shown
    assert "5 figures are in only one file" in shown
    print_comparison(result(), result())
    shown = capsys.readouterr().out
    assert "differ" not in shown
    assert "alone" not in shown


def test_charts_are_well_formed_and_self_contained(tmp_path: Path) -> None:
    """Each chart is well-formed SVG without links, whatever the subjects are called."""
    paths = write_pictures(result(), tmp_path / "new")

    assert ["ratios.svg"] == [one.name for one in paths]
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
