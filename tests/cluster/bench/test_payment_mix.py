"""The variants of the payment mix: one fee account, arrivals at a fixed rate, and reads."""

import sys
from itertools import islice
from unittest.mock import MagicMock, Mock

import pytest

from bitnexus.cluster.bench import payments
from bitnexus.cluster.bench.figures import BenchError, Workload
from bitnexus.cluster.bench.secure_loads import MIXES, SECURE_LOADS
from bitnexus.cluster.bench.timings import Timings


class Clock:
    now_s = 0.0

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds


@pytest.fixture
def clock(monkeypatch):
    monkeypatch.setattr(payments, "time", Clock())
    return payments.time


@pytest.mark.parametrize("count", [1, payments.MERCHANTS])
def test_fees_go_to_the_specified_number_of_accounts(count):
    ledger, first = Mock(), payments.WALLETS + payments.MERCHANTS
    list(islice(payments.calls(ledger, 0, fee_accounts=count), 5_000))
    paid = {account for call in ledger.post.call_args_list for account in call.args[1]}
    assert set(range(first, first + count)) == {one for one in paid if one >= first}


def test_a_slow_call_counts_toward_the_latency_of_later_arrivals(clock):
    durations_s = iter([5, 1, 1])
    assert [5, 5, 1] == payments.call_at(lambda: clock.sleep(next(durations_s)), [1, 2, 10])


@pytest.mark.usefixtures("clock")
def test_the_workers_share_the_rate_in_each_turn():
    application, calls, pipe = payments.Application(processes=4, per_s=200), Mock(), Mock()
    for number in range(4):
        pipe.recv.side_effect = [5, 5, 0]
        payments._work(pipe, calls, application, number)
    assert pytest.approx(2_000, rel=0.1) == calls.call_count


def test_the_application_keeps_its_rates_and_reports_only_its_payments(clock):
    application, ledger, reads, pipe = MIXES[Workload.APPLICATION], Mock(), Mock(), Mock()
    for method in (ledger.post, ledger.capture, ledger.capture_with_fee, ledger.refund):
        method.side_effect = lambda *_: clock.sleep(0.001)
    reads.page.return_value = range(payments.PAGE_ENTRIES)
    for number in range(application.processes):
        pipe.recv.side_effect = [2, 2, 0]
        steps = payments.worker_steps(application, number, ledger, reads)
        payments._work(pipe, steps.__next__, application, number)
    reported = [one for call in pipe.send.call_args_list for one in call.args[0] or ()]
    counts = len(reported), reads.balance.call_count, reads.page.call_count
    assert pytest.approx((400, 800, 200), rel=0.1) == counts
    assert pytest.approx([0.001] * len(reported)) == reported


@pytest.mark.parametrize(
    ("workload", "error"),
    [
        (Workload.PAGES_8, "0 entries instead of 20"),
        (Workload.MANY_BALANCES_8, "0 accounts instead of 50"),
    ],
)
def test_a_short_result_fails_the_load(workload, error):
    reads = Mock(page=lambda _: [], balances=lambda _: [])
    steps = payments.worker_steps(MIXES[workload], 0, Mock(), reads)
    with pytest.raises(BenchError, match=error):
        list(islice(steps, payments.CYCLE + 1))


@pytest.mark.parametrize(
    ("workload", "consistency"),
    [(Workload.APPLICATION, "linearizable"), (Workload.LOCAL_BALANCES_8, "local")],
)
def test_only_local_balances_are_read_locally(workload, consistency):
    ledger = Mock()
    is_local = SECURE_LOADS[workload].has_local_balances
    payments._Reads(ledger, Mock(), None, is_local=is_local).balance(0)
    assert consistency == ledger.account.call_args.kwargs["consistency"]


SCRIPT = """
import itertools
from bitnexus.cluster.bench import payments

def calls_of(application, limit, number):
    yield from itertools.repeat(None, int(limit) if number else 10**12)
    raise ConnectionError("the cause")

payments.main(None, calls_of)
"""


@pytest.mark.asyncio
@pytest.mark.parametrize("calls", [0, payments.CYCLE], ids=["warm-up", "turn"])
async def test_the_failure_of_a_worker_is_reported_with_its_cause(tmp_path, calls):
    (script := tmp_path / "script.py").write_text(SCRIPT)
    with pytest.raises(BenchError, match="ConnectionError: the cause"):
        await payments.Application(2).run(sys.executable, str(script), 0.01, str(calls))


def test_turns_are_pooled_without_their_pauses():
    timings = payments.timings_of([payments.Turn(1, [0.5, 0.5]), payments.Turn(4, [1, 1, 2])])
    assert Timings(count=5, per_s=1, p50_ms=1_000, p99_ms=2_000) == timings


@pytest.mark.parametrize(
    ("workload", "readers"),
    [(Workload.BALANCES_8, {"n1,n2,n3"}), (Workload.FOLLOWER_BALANCES_8, {"n2", "n3"})],
)
def test_balances_are_read_at_the_named_nodes(monkeypatch, workload, readers):
    read_at = set()

    def connect(urls, **_):
        ledger = MagicMock()
        ledger.__enter__.return_value = ledger
        ledger.cluster.return_value = Mock(node=urls, leader="n1")
        ledger.account.side_effect = lambda *_, **__: read_at.add(urls)
        return ledger

    monkeypatch.setattr(payments, "Ledger", connect)
    for number in range(2):
        calls = payments._worker_calls(SECURE_LOADS[workload], "n1,n2,n3", "", "", number)
        list(islice(calls, payments.CYCLE + 1))
    assert readers == read_at
