"""A verdict shows what the faults did, and is incomplete if a scheduled fault did nothing."""

import pytest

from bitnexus.cluster.chaos.checks.judge import judge
from bitnexus.cluster.chaos.history import (
    FORMAT,
    ChainBlock,
    ChainHashes,
    End,
    FaultRecord,
    Header,
    SkippedFault,
)
from bitnexus.cluster.chaos.reports.report import write_report
from bitnexus.cluster.chaos.reports.timeline import gather
from bitnexus.cluster.chaos.reports.words import print_verdict


def history(*faults):
    return [
        Header(format=FORMAT, scenario="s", seed=0, started="then", nodes=("a",)),
        *faults,
        ChainBlock(index=0, hash="00" * 32, term=0),
        ChainHashes(node="a", first=0, hashes=("00" * 32,)),
        End(at_us=9_000_000, operations=0),
    ]


def lost(count, **fields):
    fields = {"effect": {"responses_dropped": count}} | fields
    return FaultRecord(kind="lost-answers", targets=("a",), start_us=0, end_us=1, **fields)


def ring(**fields):
    return SkippedFault(kind="ring", at_us=2_000_000, reason="too few nodes", **fields)


@pytest.mark.parametrize(
    ("fault", "notes"),
    [
        (lost(1, is_scheduled=True), ()),
        (lost(0), ()),
        (lost(0, effect={}, is_scheduled=True), ()),
        (ring(), ()),
        (ring(is_scheduled=True), ("ring at 2.0 s was skipped: too few nodes",)),
        (
            lost(0, is_scheduled=True),
            ("lost-answers of a at 0.0 s had no effect (responses dropped: 0)",),
        ),
    ],
)
def test_only_a_missed_scheduled_fault_makes_the_verdict_incomplete(fault, notes):
    verdict = judge(history(fault))
    assert (True, not notes, notes) == (verdict.is_sound, verdict.is_complete, verdict.notes)


def test_summary_and_report_count_effects_and_missed_faults(capsys):
    lines = history(lost(2), lost(3), lost(0), ring())
    verdict = judge(lines)
    print_verdict(verdict)
    for text in (capsys.readouterr().out, write_report(verdict, gather(lines))):
        assert "responses dropped: 5, without effect: 1" in text
        assert "skipped: 1" in text
