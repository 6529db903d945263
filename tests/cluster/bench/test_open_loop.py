"""The accounting of an open loop in virtual time, and the generator's handling of responses."""

from __future__ import annotations

from itertools import pairwise
from random import Random
from typing import TYPE_CHECKING

import msgspec
import pytest

from bitnexus.cluster.bench.connection import Response
from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.generator import (
    LoadSpec,
    OpenLoop,
    Report,
    Tally,
    judge,
    make_due,
    offer,
    poisson,
)
from bitnexus.cluster.bench.overload import SINGLE, make_point
from tests.stream_server import stream_server

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Sequence


def serve(loop: OpenLoop, moments: Sequence[tuple[float, float]]) -> None:
    """Run a load whose requests are sent and answered at these pairs of times."""
    for start, end in moments:
        (connection,) = loop.start_due(start)
        loop.answered(connection, end, Tally(accepted=1))


def test_stall_counts_in_the_latency_of_every_waiting_request() -> None:
    """Ten requests are due 10 ms apart. The first takes a second, and delays the other nine."""
    due = [number / 100 for number in range(10)]
    loop = OpenLoop(due=due, connections=1, seconds=2.0)
    serve(loop, [(0.0, 1.0)] + [(1.0, 1.0)] * 9)

    assert loop.percentile_ms(0.5) == pytest.approx(950)
    assert loop.percentile_ms(0.1) == pytest.approx(910)
    assert loop.is_over


def test_nothing_is_sent_before_it_is_due() -> None:
    loop = OpenLoop(due=[0.5, 0.6], connections=4, seconds=1.0)

    assert [] == loop.start_due(0.4)
    assert 0.5 == loop.next_due
    assert 1 == len(loop.start_due(0.5))
    assert 0.6 == loop.next_due


def test_a_connection_carries_one_request_at_a_time() -> None:
    """Further due requests wait in order."""
    loop = OpenLoop(due=[0.0, 0.1, 0.2], connections=2, seconds=1.0)
    first, second = loop.start_due(0.5)
    assert [] == loop.start_due(0.6)

    loop.answered(second, 0.7, Tally(accepted=1))
    assert [second] == loop.start_due(0.7)
    loop.answered(second, 0.9, Tally(accepted=1))
    assert loop.latencies_s == pytest.approx([0.6, 0.7])
    assert first != second


def test_client_without_a_connection_gives_up() -> None:
    """The request is not sent late, and counts as unanswered."""
    loop = OpenLoop(due=[0.0, 0.1, 0.9], connections=1, seconds=2.0, pool_timeout_s=0.5)
    (first,) = loop.start_due(0.0)
    loop.answered(first, 1.0, Tally(accepted=1))
    (second,) = loop.start_due(1.0)
    loop.answered(second, 1.2, Tally(accepted=1))

    assert [1.0, pytest.approx(0.3)] == loop.latencies_s
    assert [1.0, pytest.approx(0.2)] == loop.answer_times_s
    assert 1 == loop.unanswered()


def test_only_what_is_accepted_within_the_load_is_goodput() -> None:
    """Later responses count as accepted and have a latency, but are not goodput."""
    loop = OpenLoop(due=[0.0, 0.0], connections=2, seconds=1.0, transactions=250)
    one, other = loop.start_due(0.0)
    loop.answered(one, 1.0, Tally(accepted=250))
    loop.answered(other, 1.1, Tally(accepted=250))

    assert 250 == loop.in_time
    assert Tally(accepted=500) == loop.tally


def test_goodput_leaves_out_the_warm_up() -> None:
    """While a queue fills, the rate of responses does not show the server's speed."""
    loop = OpenLoop(due=[0.0, 0.0], connections=2, seconds=2.0, ramp_s=0.5)
    one, other = loop.start_due(0.0)
    loop.answered(one, 0.4, Tally(accepted=1))
    loop.answered(other, 0.6, Tally(accepted=1))

    assert 1 == loop.in_time
    assert Tally(accepted=2) == loop.tally


def test_refused_requests_have_no_latency() -> None:
    """A fast refusal must not count as fast work."""
    loop = OpenLoop(due=[0.0], connections=1, seconds=1.0)
    (connection,) = loop.start_due(0.0)
    loop.answered(connection, 0.1, Tally(refused=1))

    assert loop.percentile_ms(0.5) is None
    assert Tally(refused=1) == loop.tally


def test_a_broken_connection_fails_what_it_carried_and_is_not_used_again() -> None:
    """The other connections continue. If none is left, due requests stay unanswered."""
    loop = OpenLoop(due=[0.0, 0.1, 0.2], connections=2, seconds=1.0)
    (first,) = loop.start_due(0.0)
    loop.broke(first)
    (second,) = loop.start_due(0.1)
    assert first != second
    loop.broke(second)

    assert [] == loop.start_due(0.3)
    assert Tally(failed=2) == loop.tally
    assert 1 == loop.unanswered()


def test_an_idle_connection_that_breaks_fails_nothing() -> None:
    loop = OpenLoop(due=[0.5], connections=1, seconds=1.0)
    loop.broke(0)

    assert [] == loop.start_due(0.5)
    assert Tally() == loop.tally


def test_unanswered_requests_are_counted_at_the_end() -> None:
    """The count is in transactions, and includes unsent and unanswered requests."""
    loop = OpenLoop(due=[0.0, 0.1, 0.2, 0.3], connections=1, seconds=0.4, transactions=10)
    loop.start_due(0.4)

    assert 40 == loop.unanswered()


def test_arrivals_come_at_the_rate_asked_for() -> None:
    """Arrival times are sorted, within the duration, near the rate, and unevenly spaced."""
    moments = list(poisson(1_000, 10.0, Random(1)))

    assert sorted(moments) == moments
    assert moments[-1] < 10.0
    assert 9_700 < len(moments) < 10_300
    gaps = [later - earlier for earlier, later in pairwise(moments)]
    assert max(gaps) > 5 * sum(gaps) / len(gaps)


def test_a_closed_loop_is_always_due() -> None:
    """The capacity is measured with connections that never idle."""
    due = make_due(LoadSpec(url="http://127.0.0.1:1", seconds=1.0, connections=1))

    assert [0.0, 0.0, 0.0] == list(due[:3])
    assert len(due) >= 1_000_000


@pytest.mark.asyncio
async def test_server_that_accepts_too_few_connections_is_reported() -> None:
    """With fewer connections the load would differ, and the server would be blamed."""
    taken: list[asyncio.StreamWriter] = []

    async def take_two(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        taken.append(writer)
        if len(taken) > 2:
            writer.transport.abort()

    async with stream_server(take_two) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(BenchError, match="closed some of 50 connections"):
            await offer(LoadSpec(url=url, seconds=0.1, connections=50))


PARTLY = msgspec.json.encode(
    {"receipts": [{"block_hash": "00", "index": 1}, {"status": 429}, {"status": 503}]}
)


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (Response(201, b""), Tally(accepted=3)),
        (Response(429, b""), Tally(refused=3)),
        (Response(503, b""), Tally(failed=3)),
        (Response(207, PARTLY), Tally(accepted=1, refused=1, failed=1)),
    ],
)
def test_an_answer_is_judged_by_its_status(response: Response, expected: Tally) -> None:
    """If part of a batch was refused, each transaction counts separately."""
    assert expected == judge(response, 3)


def test_load_point_is_relative_to_the_offered_load() -> None:
    """Shares refer to all due requests, and rates to the duration of the load."""
    spec = LoadSpec(url="http://127.0.0.1:1", seconds=2.5, ramp_s=0.5, connections=1)
    report = Report(
        accepted=60,
        in_time=50,
        refused=20,
        failed=5,
        unanswered=15,
        p50_ms=1.0,
        p99_ms=2.0,
        answer_p99_ms=0.5,
    )
    nodes = {"stall_ms": 7.0, "elections": 1, "memory_mib": 80.0}
    point = make_point(SINGLE, 2.0, spec, report, **nodes)

    assert (40.0, 25.0) == (point.offered_per_s, point.goodput_per_s)
    shares = point.refused_share, point.failed_share, point.unserved_share
    assert (0.2, 0.05, 0.15) == shares
    assert (0.5, 7.0, 1, 80.0) == (
        point.answer_p99_ms,
        point.stall_ms,
        point.elections,
        point.memory_mib,
    )
