"""Each fault of `explore` happens on a real cluster, with the same error and the same effect.

`tests/docs/test_django_guide.py` kills real workers before and after a write.
"""

import asyncio
from itertools import groupby

import pytest

from bitnexus import (
    BatchError,
    Ledger,
    LedgerClient,
    LedgerClientError,
    Transfer,
    UnavailableError,
    UnknownOutcomeError,
)
from bitnexus.node.member.replica import Replica
from bitnexus.testing import explore
from tests.node.testing.payment_jobs import exists, halves, pay
from tests.support.in_process_cluster import running_cluster
from tests.support.waiting import block_until

pytestmark = pytest.mark.thorough
TIMEOUT_S = 3.0


def open_accounts(ledger):
    for name in ("ada", "shop"):
        ledger.open_account(name, currency="EUR", floor=None)


def error_of(call, *arguments, **options):
    with pytest.raises(LedgerClientError) as caught:
        call(*arguments, **options)
    return caught.value


def explored(replay):
    """Return the error of a payment, and whether it exists directly afterwards and in the end."""
    observed = []

    def test(ledger, run):
        def job():
            observed.append(type(error_of(pay, ledger, "order")))
            observed.append(exists(ledger, "order"))

        open_accounts(ledger)
        run.job(job)
        observed.append(exists(ledger, "order"))

    explore(test, replay=replay)
    return observed


def test_the_faults_of_single_calls(ledger_cluster, nemesis):
    with Ledger(ledger_cluster.urls, timeout_s=60) as reader:
        open_accounts(reader)

        def follower():
            name = next(name for name in ledger_cluster.names if name != ledger_cluster.leader())
            client = Ledger(ledger_cluster.url(name))
            client.account("ada")
            return name, client

        name, client = follower()
        with client, nemesis.lose_answers(name):
            error = error_of(pay, client, "response", timeout_s=TIMEOUT_S)
        block_until(lambda: exists(reader, "response"))
        assert [type(error), True, True] == explored("0:lost-response")

        name, client = follower()
        with client, nemesis.pause(name):
            error = error_of(pay, client, "late", timeout_s=TIMEOUT_S)
            assert not exists(reader, "late")
        block_until(lambda: exists(reader, "late"))
        assert [type(error), False, True] == explored("0:lost-request 2:late")

        name, client = follower()
        with client, nemesis.pause(name):
            error = error_of(pay, client, "request", timeout_s=TIMEOUT_S)
            nemesis.kill(name).now()
        assert [type(error), False, exists(reader, "request")] == explored("0:lost-request")

        with Ledger(ledger_cluster.url(name), timeout_s=TIMEOUT_S) as client:
            error = error_of(pay, client, "refused")
            assert isinstance(error_of(client.account, "ada"), UnavailableError)
        nemesis.heal_now()
        assert [type(error), False, exists(reader, "refused")] == explored("0:unavailable")
        assert not exists(reader, "request")


def test_a_batch_is_recorded_in_part_if_the_leader_stalls_after_a_block(tmp_path, monkeypatch):
    real, injected = [], []
    seal_next = Replica._seal_next

    def seal_once(replica, intake):
        monkeypatch.setattr(Replica, "_seal_next", lambda *_: False)
        return seal_next(replica, intake)

    async def on_a_cluster():
        async with running_cluster(tmp_path, http=True, initial_chain_format=3) as cluster:
            port = cluster.servers[await cluster.leader()].port
            async with LedgerClient(f"http://127.0.0.1:{port}") as client:
                for name in ("ada", "shop"):
                    await client.open_account(name, currency="EUR", floor=None)
                monkeypatch.setattr(Replica, "_seal_next", seal_once)
                with pytest.raises(BatchError) as caught:
                    await client.transfers(halves(*map(str, range(2_000))), timeout_s=10)
                monkeypatch.undo()
                real.extend(caught.value.outcomes)

    def in_memory(ledger, run):
        open_accounts(ledger)
        injected.extend(run.job(error_of, ledger.transfers, halves("a", "b")).outcomes)

    asyncio.run(on_a_cluster())
    explore(in_memory, replay="0:partial-batch")
    assert [Transfer, UnknownOutcomeError] == list(map(type, injected))
    assert [Transfer, UnknownOutcomeError] == [kind for kind, _ in groupby(map(type, real))]
