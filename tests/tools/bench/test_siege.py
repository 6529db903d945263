"""The benchmark of many simultaneous clients, scaled down, loses no submit on real nodes.

Event-loop stalls can be judged only on a quiet machine. `tests/node/api/http/test_http_bursts.py`
has the rules that hold on any machine.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from bitnexus.cluster.bench import generator
from tools.bench import siege_clients
from tools.bench.siege import LOADS, Outcome, measure_alone

by_name = {load.name: load for load in LOADS if load.clients}


@pytest.mark.asyncio
@pytest.mark.thorough
@pytest.mark.parametrize("name", by_name)
async def test_submits_are_recorded_under_each_load(name):
    load = replace(by_name[name], clients=8)
    outcome = await measure_alone(load, seconds=0.5)
    assert 0 < outcome.submits.accepted
    assert 0 == outcome.submits.failed + outcome.submits.refused + outcome.submits.unanswered


def outcome(*, elections=0, stall_ms=10.0, p99_ms=20.0, accepted=100, unanswered=0):
    submits = generator.Report(
        accepted=accepted,
        in_time=accepted,
        refused=0,
        failed=0,
        unanswered=unanswered,
        p50_ms=p99_ms,
        p99_ms=p99_ms,
        answer_p99_ms=p99_ms,
    )
    clients = siege_clients.Report(responses={}, closed=0, slowest_s=0.0)
    return Outcome(elections=elections, stall_ms=stall_ms, clients=clients, submits=submits)


@pytest.mark.parametrize(
    ("broken", "faults"),
    [
        ({}, 0),
        ({"elections": 1}, 1),
        ({"stall_ms": 101.0}, 1),
        ({"p99_ms": 501.0}, 1),
        ({"p99_ms": None}, 1),
        ({"unanswered": 1}, 1),
        ({"accepted": 0, "p99_ms": None}, 2),
    ],
)
def test_each_violated_rule_is_reported(broken, faults):
    assert faults == len(outcome(**broken).faults)
