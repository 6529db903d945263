"""The report is one self-contained page that starts with the verdict and escapes its input."""

import re
from random import Random
from xml.etree import ElementTree as ET

import pytest

from bitnexus.cluster.chaos.checks.case import rule_title
from bitnexus.cluster.chaos.checks.judge import judge
from bitnexus.cluster.chaos.history import (
    FORMAT,
    End,
    FaultRecord,
    Header,
    HistoryError,
    Observation,
    Outcome,
    Read,
    Write,
)
from bitnexus.cluster.chaos.reports.report import write_report
from bitnexus.cluster.chaos.reports.timeline import SLOTS, gather, percentiles
from bitnexus.cluster.chaos.reports.words import length, sentence
from tests.cluster.chaos.ledger_model import Model
from tests.cluster.chaos.mutations import mutated_history

HOSTILE = "\"><script>alert(1)</script><img src=x onerror='alert(2)'>&amp;"
FETCHES = re.compile(
    r"https?:|//|<(?:script|link|iframe|img|object|embed)\b|@import|url\(|\bon\w+="
)


def page_of(lines):
    return write_report(judge(lines), gather(lines))


def parsed(page):
    """Parses the page, which is also well-formed XML."""
    assert page.startswith("<!DOCTYPE html>\n")
    return ET.fromstring(page.removeprefix("<!DOCTYPE html>\n"))  # noqa: S314 - our own page


def text_of(page):
    return "".join(parsed(page).itertext())


def test_report_is_self_contained():
    """Neither a passing nor a failing report has a URL, a script or an external resource."""
    for lines in (Model(Random(1)).run(200), mutated_history("a_read_is_of_long_ago", Random(3))):
        assert [] == FETCHES.findall(page_of(lines))


def test_report_starts_with_the_verdict():
    good = parsed(page_of(Model(Random(1)).run(200)))
    heading = good.find(".//h1")
    assert "".join(heading.itertext()).startswith("✓ Check passed: 200 operations")

    bad = parsed(page_of(mutated_history("a_receipt_names_another_place", Random(3))))
    heading = bad.find(".//h1")
    assert "✗ Check failed: 1 violation of “acknowledged writes never change”" in "".join(
        heading.itertext()
    )


def test_report_says_first_that_a_run_was_not_judged():
    """A history without an end line neither passes nor fails."""
    lines = Model(Random(1)).run(50)
    assert isinstance(lines.pop(), End)
    text = text_of(page_of(lines))
    assert "! No violations found in 50 operations" in text
    assert "but the check is incomplete" in text
    assert "Note: the history has no end line" in text


def test_a_failure_shows_its_lines():
    lines = mutated_history("a_read_is_of_long_ago", Random(3))
    verdict = judge(lines)
    text = text_of(page_of(lines))
    for rule in verdict.broken:
        assert rule_title(rule.rule) in text
        assert rule.excerpt.detail in text
        assert all(f"{shown.number:,}" in text for shown in rule.excerpt.lines)


def test_report_lists_every_rule_with_its_counts():
    lines = Model(Random(1)).run(200)
    text = text_of(page_of(lines))
    for rule in judge(lines).rules:
        state = "✓ passed" if rule.looked_at else "not"
        assert f"{rule_title(rule.rule)}{rule.looked_at:,}0{state}" in text


def test_report_escapes_text_from_the_history():
    lines = [
        Header(
            format=FORMAT,
            scenario=HOSTILE,
            story=HOSTILE,
            seed=1,
            started=HOSTILE,
            nodes=(HOSTILE,),
            command=HOSTILE,
            versions={HOSTILE: HOSTILE},
            machine={HOSTILE: HOSTILE},
            cluster_id=HOSTILE,
        ),
        Write(
            client=1,
            node=HOSTILE,
            start_us=1,
            end_us=2,
            outcome=Outcome.OK,
            user=HOSTILE,
            id=HOSTILE,
            content=HOSTILE,
            place=(1, 0),
            problem=HOSTILE,
        ),
        FaultRecord(kind=HOSTILE, targets=(HOSTILE,), parameters={HOSTILE: HOSTILE}, start_us=1),
        Observation(node=HOSTILE, at_us=1, role=HOSTILE),
        *Model(Random(1)).run(1)[1:],
    ]
    page = page_of(lines)

    assert "<script" not in page
    assert "<img" not in page
    assert HOSTILE in text_of(page)
    assert {"svg", "rect", "text"} <= {each.tag for each in parsed(page).iter()}


def test_an_empty_run_has_a_page():
    lines = [Header(format=FORMAT, scenario="s", seed=1, started="t", nodes=("a",))]
    assert "no data" in text_of(page_of(lines))


def test_latencies_inside_and_outside_faults():
    """An operation counts as under faults if any part of it overlaps a fault."""
    fault = FaultRecord(kind="kill", start_us=100, end_us=200, down=("a",))

    def read(start_us, end_us):
        return Read(
            client=1,
            node="a",
            start_us=start_us,
            end_us=end_us,
            outcome=Outcome.OK,
            user="u",
            limit=1,
            rows=(),
        )

    header = Header(format=FORMAT, scenario="s", seed=1, started="t", nodes=("a",))
    times = ((10, 99), (90, 100), (120, 130), (200, 300), (201, 203))
    figures = gather([header, *(read(*each) for each in times), fault])

    def found(by_kind):
        return {kind: list(values) for kind, values in by_kind.items()}

    assert {"linearizable read": [89, 2]} == found(figures.calm)
    assert {"linearizable read": [10, 10, 100]} == found(figures.troubled)
    assert (300, 5) == (figures.run_us, sum(figures.rates[Outcome.OK]))
    assert [0, SLOTS // 2, SLOTS - 1] == [figures.place(each) for each in (0, 150, 300)]


def test_percentiles_are_values_that_occur():
    """The values are p50, p90, p99, p99.9 and the maximum. An empty sample is an error."""
    values = gather([Header(format=FORMAT, scenario="s", seed=1, started="t", nodes=())]).delays[0]
    with pytest.raises(HistoryError):
        percentiles(values)
    values.extend(range(1000, 0, -1))
    assert (501, 901, 991, 1000, 1000) == percentiles(values)


@pytest.mark.parametrize(
    ("time_us", "expected"),
    [
        (0, "0 µs"),
        (999, "999 µs"),
        (1_000, "1 ms"),
        (12_345, "12.3 ms"),
        (999_499, "999 ms"),
        (999_500, "1.00 s"),
        (9_990_000, "9.99 s"),
        (61_000_000, "61.0 s"),
    ],
)
def test_durations_have_three_significant_digits(time_us, expected):
    assert expected == length(time_us)


def test_every_operation_has_a_one_line_description():
    words = {
        str(type(line).__struct_config__.tag): sentence(line) for line in Model(Random(2)).run(300)
    }
    kinds = {"write", "read", "receipt", "head", "block", "events", "status", "fault"}
    assert kinds <= words.keys()
    assert all("\n" not in each and len(each) > 20 for kind, each in words.items() if kind in kinds)
    unanswered = Write(
        client=3,
        node="a",
        start_us=1_500_000,
        outcome=Outcome.UNKNOWN,
        problem="timed out",
        user="ada",
        id="0197c0de-0000",
        content="12",
    )
    assert (
        "1.500000 s to never; client 3 at a; write …0de-0000 of ada, content 12; unknown: timed out"
    ) == sentence(unanswered)
