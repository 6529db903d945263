"""The blocking client, from threads, forks, signals and running loops."""

import _thread
import asyncio
import inspect
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from decimal import Decimal
from itertools import product
from unittest.mock import Mock
from uuid import UUID

import pytest

import bitnexus
from bitnexus import (
    ConflictError,
    InvalidContentError,
    InvalidTransactionError,
    Ledger,
    LedgerClient,
    LedgerClientError,
    NewTransaction,
    UnavailableError,
    UsageError,
)
from bitnexus.node.testing import threads
from bitnexus.node.testing.threads import wakeup
from tests.node.cli_stage import serving
from tests.node.fake_ledger import FakeNode
from tests.support.subprocesses import run_captured

ID = UUID(int=7)
DEADLINE_S = 20.0
CLIENT_ERRORS = [
    name
    for name in bitnexus.__all__
    if getattr(getattr(bitnexus, name), "__module__", "") == "bitnexus.node.client.errors"
]


@pytest.fixture
def served():
    node = FakeNode()
    with serving(node) as (url,):
        yield node, url


@pytest.fixture
def url(served):
    return served[1]


def pay(ledger, user_id="alice", payload=1, **more):
    return ledger.record_transaction(user_id=user_id, kind="payment", payload=payload, **more)


def test_same_calls_as_the_asynchronous_client():
    assert {"close"} == public(Ledger) - public(LedgerClient)
    assert {"aclose"} == public(LedgerClient) - public(Ledger)
    for name in public(Ledger) - {"close"}:
        ours, theirs = getattr(Ledger, name), getattr(LedgerClient, name)
        assert inspect.signature(ours).parameters == inspect.signature(theirs).parameters
        if name not in {"atomic", "batch"}:  # these return another kind of context manager
            assert inspect.signature(ours) == inspect.signature(theirs)
            assert ours.__doc__ == theirs.__doc__
    assert inspect.signature(Ledger) == inspect.signature(LedgerClient)


def public(kind):
    return {name for name in dir(kind) if not name.startswith("_")}


def test_records_reads_and_follows(url):
    with Ledger(url) as ledger:
        receipt = pay(ledger, transaction_id=ID)
        many = [NewTransaction(user_id="alice", kind="payment", payload=n) for n in (2, 3)]
        ledger.record_transactions(many)
        assert [3, 2, 1] == [row.payload for row in ledger.transactions("alice", page_size=2)]
        assert receipt == ledger.receipt(ID).receipt
        events = ledger.events(0)
        assert [0, 1] == [next(events).index, next(events).index]
        events.close()


def test_same_errors(url):
    with Ledger(url) as ledger:
        pay(ledger, transaction_id=ID)
        with pytest.raises(ConflictError):
            pay(ledger, payload=2, transaction_id=ID)
        with pytest.raises(InvalidContentError, match="user_id"):
            pay(ledger, user_id="")
        with pytest.raises(InvalidContentError, match="id: must be a UUID"):
            pay(ledger, transaction_id="17")
        with pytest.raises(InvalidContentError, match="id: must be a UUID"):
            ledger.record_transactions(
                [NewTransaction(id=17, user_id="alice", kind="payment", payload=1)]
            )
        with pytest.raises(UsageError, match="UUID"):
            ledger.receipt(17)
    with pytest.raises(UsageError, match="the ledger is closed"):
        pay(ledger)
    ledger.close()


def test_threads_share_one(served):
    node, url = served
    with Ledger(url) as ledger, ThreadPoolExecutor(16) as pool:
        receipts = list(pool.map(lambda n: pay(ledger, payload=n), range(200)))
    assert 200 == len({receipt.id for receipt in receipts}) == node.recorded


def test_works_where_an_event_loop_runs(url):
    async def cell_of_a_notebook():
        with Ledger(url) as ledger:
            return pay(ledger)

    assert 1 == asyncio.run(cell_of_a_notebook()).index


def test_interrupt_ends_a_call(served):
    """Ctrl-C interrupts a wait for events, and the client remains usable."""
    _, url = served
    with Ledger(url) as ledger:
        events = ledger.events(0)
        assert 0 == next(events).index
        interrupt = threading.Timer(0.0, os.kill, (os.getpid(), signal.SIGINT))
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012 - it may come a little early
            interrupt.start()
            next(events)
        interrupt.join()
        assert 1 == pay(ledger).index


def test_a_signal_just_before_a_wait_ends_the_wait():
    """Like `interrupt_main`, such a signal sets Python's flag but interrupts no system call."""
    waiting, handled = threading.Lock(), threading.Event()
    waiting.acquire()

    def interrupt(done):
        waiting.acquire()  # returns when the main thread releases the GIL in its wait
        _thread.interrupt_main()
        was_handled = handled.wait(DEADLINE_S)
        done.set()
        return was_handled

    with wakeup() as done, ThreadPoolExecutor(1) as pool:
        was_handled = pool.submit(interrupt, done)
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012 - nothing may run between these calls
            waiting.release()
            done.wait()
        handled.set()
    assert was_handled.result()


def test_only_the_main_thread_wakes_to_check_for_signals(monkeypatch):
    def timeout_of_wait():
        lock = Mock()
        with monkeypatch.context() as patch:
            patch.setattr(threads, "threading", Mock(wraps=threading, Lock=lambda: lock))
            with wakeup() as done:
                done.wait()
        return lock.acquire.call_args.kwargs["timeout"]

    with ThreadPoolExecutor(1) as pool:
        assert -1 == pool.submit(timeout_of_wait).result()
    assert 0.25 == timeout_of_wait()


def test_closing_ends_what_another_thread_follows(url):
    ledger = Ledger(url)
    events = ledger.events(0)
    next(events)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(next, events)
        ledger.close()
        with pytest.raises(LedgerClientError, match="closed"):
            waiting.result(DEADLINE_S)


PROGRAM = """
import os, sys
from bitnexus import Ledger

ledger = Ledger(sys.argv[1])

def pay(payload):
    return ledger.record_transaction(user_id="alice", kind="k", payload=payload)

pay(1)
child = os.fork()
if not child:
    pay(2)
    sys.exit(0)
_, status = os.waitpid(child, 0)
pay(3)
events = ledger.events(0)
next(events)
print("child", status, "rows", len(list(ledger.transactions("alice"))))
"""


def test_a_fork_and_the_end_of_a_program_that_closes_nothing(url):
    done = run_captured([sys.executable, "-c", PROGRAM, url], timeout=DEADLINE_S)
    assert ("child 0 rows 3\n", "", 0) == (done.stdout, done.stderr, done.returncode)


def test_an_unreferenced_ledger_is_closed(url):
    ledger = Ledger(url)
    pay(ledger)
    pool = ledger._client._session.http.pool
    del ledger
    assert [[]] == list(pool._idle.values())


def test_an_iterator_survives_the_event_loop_in_which_it_began(url):
    async def first_of(values):
        return next(values)

    with Ledger(url) as ledger:
        pay(ledger)
        events = ledger.events(0)
        assert 0 == asyncio.run(first_of(events)).index
        assert 1 == next(events).index


@pytest.mark.parametrize("seconds", [float("inf"), 10**400])
def test_a_timeout_can_be_infinite(url, seconds):
    async def pay_async():
        async with LedgerClient([url, url], timeout_s=seconds, attempt_timeout_s=seconds) as client:
            return await pay(client, timeout_s=seconds)

    with Ledger([url, url], timeout_s=seconds, attempt_timeout_s=seconds) as ledger:
        assert 1 == pay(ledger, timeout_s=seconds).index
        assert 1 == next(ledger.events(1)).index
        assert ledger.move_member("node1", http="127.0.0.1:9").members
    assert asyncio.run(pay_async()).index > 1


@pytest.mark.parametrize(
    "value", ["5", Decimal(5), timedelta(seconds=5), True, [5], float("nan"), 0]
)
def test_an_invalid_timeout_is_a_usage_error(served, value):
    node, url = served
    for kind, name in product([Ledger, LedgerClient], ["timeout_s", "attempt_timeout_s"]):
        with pytest.raises(UsageError, match=name):
            kind(url, **{name: value})
    with Ledger(url) as ledger, pytest.raises(UsageError, match="timeout_s"):
        pay(ledger, timeout_s=value)
    assert 0 == node.recorded


def test_every_error_of_a_call_is_a_client_error_that_says_what_to_do():
    assert issubclass(InvalidContentError, InvalidTransactionError)
    assert issubclass(UsageError, ValueError)
    assert not issubclass(UsageError, UnavailableError)
    for name in CLIENT_ERRORS:
        error = getattr(bitnexus, name)
        assert issubclass(error, LedgerClientError)
        assert error.__doc__


@pytest.mark.parametrize(
    "call",
    [
        lambda ledger: ledger.receipt(""),
        lambda ledger: ledger.receipt(None),
        lambda ledger: ledger.proof(17),
        lambda ledger: ledger.history_page("\ud800"),
        lambda ledger: ledger.history_page(17),
        lambda ledger: ledger.history_page("a", after="\ud800"),
        lambda ledger: ledger.history_page("a" * 70_000),
        lambda ledger: list(ledger.transactions(None)),
        lambda ledger: pay(ledger, payload={1, 2}),
        lambda ledger: pay(ledger, user_id="\ud800"),
        lambda ledger: pay(ledger, transaction_id="order 17"),
        lambda ledger: pay(ledger, timeout_s="5"),
        lambda ledger: ledger.record_transactions([{"user_id": "a", "kind": "k", "payload": 1}]),
        lambda ledger: ledger.record_transactions(None),
        lambda ledger: ledger.remove_member("\ud800"),
        lambda ledger: ledger.transfer_leadership("\ud800"),
        lambda ledger: ledger.transfer_leadership({1}),
        lambda ledger: ledger.events("x").__next__(),
        lambda ledger: ledger.head("x", keys=()),
        lambda ledger: ledger.consistency("x"),
        lambda ledger: ledger.blocks("x"),
    ],
)
def test_invalid_arguments_raise_a_client_error(url, call):
    with Ledger(url) as ledger, pytest.raises(LedgerClientError):
        call(ledger)
