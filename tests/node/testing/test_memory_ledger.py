"""The in-memory ledger. test_client_accounts.py runs the account methods against it."""

import asyncio
import builtins
import gc
import multiprocessing
import os
import socket
import subprocess
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest

from bitnexus import (
    AccessError,
    BatchError,
    DeclinedError,
    FileSigner,
    Ledger,
    NewTransaction,
    NewTransfer,
    NotFoundError,
    Policy,
    RejectedError,
    UnknownOutcomeError,
    UsageError,
)
from bitnexus.consensus.transaction import MAX_CHAIN_FORMAT
from bitnexus.node.api.http.read_limiter import MAX_ACTIVE_READERS
from bitnexus.node.member.books import MemberBooks
from bitnexus.node.member.expiries import EXPIRIES_PER_BLOCK
from bitnexus.testing import AsyncMemoryLedger, MemoryLedger, NotInMemoryError
from tests.node.payment_books import fund


def pay(amount, **more):
    return NewTransfer(source="ada", target="shop", amount=amount, currency="EUR", **more)


@pytest.fixture
def ledger(memory_ledger):
    return fund(memory_ledger)


@pytest.fixture
def signer(tmp_path):
    return FileSigner.create(tmp_path / "key.pem")


def test_each_ledger_is_empty_and_has_the_newest_format(ledger):
    with MemoryLedger() as other:
        assert isinstance(other, Ledger)
        assert [] == list(other.accounts())
        cluster = other.cluster()
        assert (MAX_CHAIN_FORMAT,) * 2 == (cluster.chain_format, other.upgrade_chain())
        assert "healthy" == cluster.verdict.state
        assert ledger.cluster().cluster_id != cluster.cluster_id


def test_it_opens_no_socket_file_or_process(ledger, monkeypatch):
    def refuse(*arguments, **_):
        raise AssertionError(arguments)

    with monkeypatch.context() as patch:
        for owner, name in (
            (socket, "socket"),
            (socket, "getaddrinfo"),
            (builtins, "open"),
            (os, "open"),
            (subprocess, "Popen"),
        ):
            patch.setattr(owner, name, refuse)
        with MemoryLedger() as other:
            assert 100 == fund(other).account("ada").balance


def test_the_environment_of_a_real_cluster_is_ignored(monkeypatch, signer):
    monkeypatch.setenv("BITNEXUS_TOKEN", "not a token")
    monkeypatch.setenv("BITNEXUS_INCARNATION", "ab" * 32)
    monkeypatch.setenv("BITNEXUS_CLUSTER_ID", "ab" * 32)
    with MemoryLedger(signer=signer) as ledger:
        assert 100 == fund(ledger).account("ada").balance


def test_advance_expires_a_hold_at_its_deadline(ledger):
    hold = ledger.transfer("ada", "shop", "30", "EUR", hold_s=3600)
    ledger.advance(seconds=3000)
    assert 70 == ledger.account("ada").available
    now = ledger.advance(seconds=600)
    assert timedelta(minutes=59) < now - datetime.now(UTC) <= timedelta(hours=1)
    assert 100 == ledger.account("ada", consistency="local").available
    assert "expired" == ledger.get_transfer(hold.id).status
    with pytest.raises(DeclinedError):
        ledger.capture(hold.id)


def test_advance_expires_more_holds_than_fit_into_a_block(ledger):
    ledger.transfers([pay("0.01", hold_s=60)] * (2 * EXPIRIES_PER_BLOCK + 1))
    assert ledger.account("ada").available < 96
    ledger.advance(seconds=60)
    assert 100 == ledger.account("ada", consistency="local").available


def test_advance_moves_the_booking_date_and_keeps_the_past(ledger):
    before = ledger.advance(seconds=0)
    now = ledger.advance(seconds=40 * 86400)
    paid = ledger.transfer("ada", "shop", "1", "EUR")
    assert now <= datetime.fromisoformat(paid.timestamp)
    assert now.date().isoformat() <= paid.date
    assert 100 == ledger.account("ada", at=before).balance


@pytest.mark.parametrize("seconds", [-1, float("nan"), float("inf"), 1e12, "60", None])
def test_an_invalid_advance_is_refused(ledger, seconds):
    with pytest.raises(UsageError, match="seconds must be a number from 0 to"):
        ledger.advance(seconds=seconds)


@pytest.mark.parametrize("recorded", [True, False])
def test_a_failed_write_is_paid_once_by_a_retry(ledger, recorded):
    ledger.fail_next_write(recorded=recorded)
    assert 0 == ledger.account("shop").balance  # a read does not use up the failure
    with pytest.raises(UnknownOutcomeError) as caught:
        ledger.transfer("ada", "shop", "30", "EUR")
    assert (30 if recorded else 0) == ledger.account("shop").balance
    ledger.transfer("ada", "shop", "30", "EUR", id=caught.value.transaction_id)
    assert 30 == ledger.account("shop").balance


def test_a_lost_response_hides_a_decline(ledger):
    ledger.fail_next_write(recorded=True)
    with pytest.raises(UnknownOutcomeError) as caught:
        ledger.transfer("ada", "shop", "500", "EUR")
    assert "declined" == ledger.get_transfer(caught.value.transaction_id).status


def test_failures_apply_in_order_to_records_and_batches_of_any_client(ledger):
    for recorded in (False, True, False, True):
        ledger.fail_next_write(recorded=recorded)
    with ledger.client() as other:
        for payload in (1, 2):
            with pytest.raises(UnknownOutcomeError):
                other.record_transaction(user_id="u", kind="k", payload=payload)
    with pytest.raises(BatchError) as records:
        ledger.record_transactions([NewTransaction(user_id="u", kind="k", payload=3)])
    with pytest.raises(BatchError) as transfers:
        ledger.transfers([pay("1"), pay("2")])
    outcomes = (*records.value.outcomes, *transfers.value.outcomes)
    assert [UnknownOutcomeError] * 3 == list(map(type, outcomes))
    assert [2] == [row.payload for row in ledger.transactions("u")]
    assert 3 == ledger.account("shop").balance


def test_a_client_has_only_its_rights_and_its_scope(ledger):
    with ledger.client(may="read", users="shop") as reader:
        assert 0 == reader.account("shop").balance
        with pytest.raises(AccessError):
            reader.account("ada")
        with pytest.raises(AccessError):
            reader.transfer("shop", "ada", "1", "EUR")


@pytest.mark.parametrize(
    ("token", "message"),
    [
        ({"may": ["fly"]}, "'fly' is not a valid Right. The rights are record"),
        ({"may": []}, "may: must list at least one"),
        ({"users": ["ada"]}, "also needs `may`"),
        ({"may": "read", "users": "a*b"}, "only at its end"),
    ],
)
def test_an_invalid_token_is_refused(ledger, token, message):
    with pytest.raises(UsageError, match=message):
        ledger.client(**token)


def test_an_account_with_keys_needs_its_signature(ledger, signer):
    with ledger.client(signer=signer) as owner:
        owner.update_account("ada", keys=[signer.public_key])
        with pytest.raises(DeclinedError):
            ledger.transfer("ada", "shop", "1", "EUR")
        assert "posted" == owner.transfer("ada", "shop", "1", "EUR").status


def test_proofs_blocks_and_statements_are_real(ledger):
    old = ledger.head()
    paid = ledger.transfer("ada", "shop", "1", "EUR")
    record = ledger.record_transaction(user_id="u", kind="k", payload=1)
    policy = Policy(ledger.cluster().cluster_id)
    assert ledger.decision_proof(paid.id, policy=policy).document
    assert ledger.proof(record.id).document
    assert ledger.statement_proof("ada").document
    assert ledger.balance_proof("ada", policy=policy).document
    assert old.head.size + 2 == ledger.consistency(old).head.size
    assert paid.index == ledger.block(ledger.block(paid.index).hash).index
    assert 99 == list(ledger.statement("ada"))[-1].closing_balance
    assert ["u"] == list(ledger.users("u"))
    with pytest.raises(NotFoundError):
        ledger.block("ab" * 32)
    with pytest.raises(NotFoundError):
        ledger.proof(uuid4())


def test_a_trial_balance_by_date_has_backdated_transfers(ledger):
    ledger.transfer("ada", "shop", "7", "EUR", date="2020-01-31")
    ledger.transfers([pay("0.01", date="2020-02-01")] * 300)
    trial = ledger.trial_balance(at="2020-01-31", by="date")
    assert {"ada": -7, "bank": 0, "shop": 7} == {one.account: one.balance for one in trial.accounts}


def test_the_largest_batch_is_recorded(ledger):
    news = [NewTransaction(user_id="u", kind="k", payload="x" * 100)] * 10_000
    assert 10_000 == len({receipt.id for receipt in ledger.record_transactions(news)})


def test_an_oversized_body_is_rejected_as_by_a_node(ledger):
    news = [NewTransaction(user_id="u", kind="k", payload="x" * 50_000)] * 200
    with pytest.raises(RejectedError):
        ledger.record_transactions(news)


@pytest.mark.parametrize(
    "call",
    [
        lambda ledger: ledger.add_member(name="b", public_key=bytes(32), peer="b:1", http="b:2"),
        lambda ledger: ledger.remove_member("memory"),
        lambda ledger: ledger.promote_member("memory"),
        lambda ledger: ledger.move_member("memory", peer="b:1"),
        lambda ledger: ledger.transfer_leadership(),
        lambda ledger: ledger.set_recovery_key(bytes(32)),
        lambda ledger: ledger.confirm_clock(),
    ],
)
def test_administration_needs_a_real_cluster(memory_ledger, call):
    with pytest.raises(NotInMemoryError, match="ledger_cluster"):
        call(memory_ledger)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_cannot_use_its_parents_ledger(ledger):
    def use():
        with pytest.raises(NotInMemoryError, match="forked"):
            ledger.account("ada")

    child = multiprocessing.get_context("fork").Process(target=use)
    child.start()
    child.join()
    assert 0 == child.exitcode


def test_an_internal_error_is_raised_instead_of_retried(ledger, monkeypatch):
    monkeypatch.setattr(MemberBooks, "seal", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        ledger.transfer("ada", "shop", "1", "EUR")


@pytest.mark.asyncio
async def test_concurrent_payments_never_overdraw(async_memory_ledger):
    ledger, count = async_memory_ledger, MAX_ACTIVE_READERS + 10
    await ledger.open_account("ada", currency="EUR", floor="-100")
    await ledger.open_account("shop", currency="EUR")
    calls = [ledger.transfer("ada", "shop", "1", "EUR") for _ in range(count)]
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert count - 100 == sum(isinstance(one, DeclinedError) for one in outcomes)
    assert 100 == (await ledger.account("shop")).balance


@pytest.mark.asyncio
async def test_a_subscriber_receives_an_expiry_and_closing_leaves_no_task():
    async with AsyncMemoryLedger() as ledger:
        await ledger.open_account("ada", currency="EUR", floor=None)
        await ledger.open_account("shop", currency="EUR")
        hold = await ledger.transfer("ada", "shop", "1", "EUR", hold_s=60)
        events = ledger.events(hold.index)
        await anext(events)
        await ledger.advance(seconds=60)
        assert [hold.id] == [one.original for one in (await anext(events)).transfers]
        await events.aclose()
    if others := asyncio.all_tasks() - {asyncio.current_task()}:
        assert not (await asyncio.wait(others, timeout=10))[1]


def test_an_unclosed_async_ledger_is_collected_silently():
    ledger = AsyncMemoryLedger()
    asyncio.run(ledger.open_account("ada", currency="EUR"))
    del ledger
    gc.collect()  # a ResourceWarning fails the test


@pytest.mark.asyncio
async def test_an_unclosed_client_is_collected_silently_while_its_loop_runs():
    async with AsyncMemoryLedger() as ledger:
        await ledger.open_account("ada", currency="EUR")
        await ledger.client(may="read").account("ada")
        await asyncio.sleep(0)  # the loop still refers to the finished attempt
        gc.collect()  # a ResourceWarning fails the test
        assert 0 == (await ledger.account("ada")).balance
