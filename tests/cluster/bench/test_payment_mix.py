"""The variants of the payment mix: one fee account, and arrivals at a fixed rate."""

from itertools import islice, repeat
from threading import Barrier
from unittest.mock import Mock

import pytest

from bitnexus.cluster.bench import payments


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
def test_the_workers_share_the_rate():
    application = payments.Application(processes=4, per_s=200)
    done = [payments._work(repeat, Barrier(1), application, 10, number) for number in range(4)]
    assert pytest.approx(2_000, rel=0.1) == sum(len(latencies_s) for *_, latencies_s in done)


def calls_of_which_the_second_worker_fails(number):
    if number:
        raise ConnectionError("the cause")
    return repeat(None)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_failure_during_the_warm_up_is_reported_with_its_cause():
    with pytest.raises(ConnectionError, match="the cause"):
        payments._run_workers(payments.Application(2), 0.1, calls_of_which_the_second_worker_fails)
