"""`LedgerClient` has the same calls, retries and errors over client ports as over HTTP.

The tests use real libzmq sockets and in-memory nodes.
"""

import asyncio
import select
import socket
from contextlib import AsyncExitStack, ExitStack, contextmanager
from itertools import cycle

import pytest
import pytest_asyncio
import zmq
from zmq.utils import z85

from bitnexus.consensus.block import InvalidTransactionError, decode_transaction
from bitnexus.node.client.ledger import (
    BatchError,
    ConflictError,
    LedgerClient,
    LedgerFullError,
    NewTransaction,
    NoHttpError,
    Receipt,
    RejectedError,
    UnavailableError,
    UnknownOutcomeError,
)
from bitnexus.node.client.retrying import Attempts
from bitnexus.node.client.zmq_link import LinkError, PortAddress, PortLink, _Connection
from bitnexus.node.protocol.input.uuid7 import uuid7
from bitnexus.node.protocol.outcomes import NodeFailedError, Refusal, RefusalReason
from bitnexus.node.protocol.port_messages import NotFoundResult
from tests.node.port_stage import DEADLINE_S, IDENTITY, KEY, look_up, port_stage
from tests.node.scripted_node import ID, record
from tests.support.waiting import TIMEOUT_S, spin_until

pytestmark = pytest.mark.asyncio
NAMED = ("127.0.0.2", "127.0.0.3", "127.0.0.1")
"""The addresses of a host name. Only the last has a listener."""


@pytest_asyncio.fixture
async def stage():
    """A client port without authentication."""
    async with port_stage() as stage:
        yield stage


def new(user_id="alice", payload=1):
    return NewTransaction(user_id=user_id, kind="deposit", payload=payload)


def link_of(ledger):
    (link,) = ledger._ports._links
    return link


def new_link(url):
    return PortLink(PortAddress.of(url), z85.decode(zmq.curve_keypair()[1]))


@contextmanager
def deaf(host, port):
    """Listen with a full accept queue, so that further connection attempts hang."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind((host, port))
        listener.listen(0)
        for _ in range(4):
            client = stack.enter_context(socket.socket())
            client.setblocking(False)
            client.connect_ex((host, port))
        yield


async def test_a_connection_that_completes_after_a_poll_is_not_missed(stage, monkeypatch):
    """The second poll consumes the edge-triggered event, so missing it would hang every call."""
    look, missed = _Connection._events, []

    def look_too_soon(self):
        events = look(self)
        if events & zmq.POLLOUT and not missed:
            missed.append(events)
            return 0
        return events

    monkeypatch.setattr(_Connection, "_events", look_too_soon)
    link = new_link(stage.port.url)
    answers = await asyncio.gather(*(link.ask(look_up, DEADLINE_S) for _ in range(3)))
    link.close()
    assert [(NotFoundResult(),)] * 3 == answers
    assert missed


async def test_many_calls_at_once_share_a_connection_and_its_messages(stage):
    """The calls of one event-loop iteration become one submission, with a receipt for each."""
    async with LedgerClient([stage.port.url]) as ledger:
        first = await record(ledger)
        receipts = await asyncio.gather(*(record(ledger, user_id=f"user-{n}") for n in range(200)))
    assert (1, 0) == (first.index, first.position)
    assert 1 == stage.port.metrics["client_connections_accepted_total"]
    assert [1, 200] == [len(raws) for raws, _, _ in stage.node.submits]
    for number, receipt in enumerate(receipts):
        raw = stage.node.blocks[receipt.index].transactions[receipt.position]
        assert f"user-{number}" == decode_transaction(raw).user_id


async def test_receipts_are_those_of_http(stage):
    async with LedgerClient([stage.port.url]) as ledger:
        receipt = await record(ledger)
        lookup = await ledger.receipt(receipt.id)
        unknown = await ledger.receipt(uuid7(), consistency="local")
    block = stage.node.blocks[receipt.index]
    assert (block.hash.hex(), "2023-11-14T22:13:21.000000Z") == (
        receipt.block_hash,
        receipt.timestamp,
    )
    assert ("committed", receipt) == (lookup.status, lookup.receipt)
    assert "unknown" == unknown.status


async def test_a_batch_has_its_receipts_in_order(stage):
    async with LedgerClient([stage.port.url]) as ledger:
        receipts = await ledger.record_transactions([new(f"user-{n}") for n in range(50)])
    users = [
        decode_transaction(stage.node.blocks[one.index].transactions[one.position]).user_id
        for one in receipts
    ]
    assert [f"user-{n}" for n in range(50)] == users


async def test_refusals_are_the_exceptions_of_http(stage, monkeypatch):
    """A conflict is raised immediately, and transient refusals are retried until the deadline.

    The deadline ends in a pause, because an attempt that it interrupts has an unknown outcome.
    """
    pauses_s = cycle([0, 0, TIMEOUT_S])
    monkeypatch.setattr(Attempts, "_next_pause", lambda *_: next(pauses_s))
    async with LedgerClient([stage.port.url], timeout_s=TIMEOUT_S) as ledger:
        await record(ledger, transaction_id=ID)
        with pytest.raises(ConflictError) as conflict:
            await record(ledger, transaction_id=ID, payload=2)
        assert 409 == conflict.value.problem.status
        for reason, expected in (
            (RefusalReason.QUEUE_FULL, UnavailableError),
            (RefusalReason.NO_SPACE, LedgerFullError),
            (RefusalReason.UNAVAILABLE, UnavailableError),
            (RefusalReason.UNKNOWN, UnknownOutcomeError),
        ):
            stage.node.refusals[b"mallory"] = Refusal(b"", reason, "because", 0)
            stage.node.submits.clear()
            with pytest.raises(expected, match="because"):
                await record(ledger, user_id="mallory")
            assert 3 == len(stage.node.submits)
        with pytest.raises(InvalidTransactionError):
            await record(ledger, payload=float("nan"))
        with pytest.raises(RejectedError, match=r"\$.kind"):
            await record(ledger, kind="membership")


async def test_a_partly_refused_batch_reports_each_outcome(stage):
    """The other transactions are still recorded."""
    stage.node.refusals[b"mallory"] = Refusal(b"", RefusalReason.CONFLICT, "taken", None)
    async with LedgerClient([stage.port.url]) as ledger:
        with pytest.raises(BatchError) as caught:
            await ledger.record_transactions([new(), new("mallory"), new()])
    kinds = [type(outcome) for outcome in caught.value.outcomes]
    assert [Receipt, ConflictError, Receipt] == kinds


async def test_a_batch_that_is_too_large_is_refused_before_it_is_sent(stage):
    """The port would close the connection."""
    async with LedgerClient([stage.port.url]) as ledger:
        with pytest.raises(RejectedError, match="more than 8388608 bytes") as caught:
            await ledger.record_transactions([new(payload="x" * 60_000) for _ in range(150)])
        assert 413 == caught.value.problem.status
        with pytest.raises(RejectedError, match="the limit is 10000"):
            await ledger.record_transactions([new() for _ in range(10_001)])
        with pytest.raises(RejectedError, match=r"transactions\[1\].kind"):
            await ledger.record_transactions(
                [new(), NewTransaction(user_id="a", kind="genesis", payload=1)]
            )
        # A single transaction is sent as a batch too.
        with pytest.raises(RejectedError, match=r"\$.kind"):
            await ledger.record_transactions(
                [NewTransaction(user_id="a", kind="genesis", payload=1)]
            )
    assert 0 == stage.node.recorded


async def test_a_call_fails_over_with_the_same_bytes():
    """The client fails over after a refusal, a failed connect and a dropped connection."""
    async with AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(port_stage()) for _ in range(2)]
        with socket.socket() as bound:
            bound.bind(("127.0.0.1", 0))
            nobody = f"tcp://127.0.0.1:{bound.getsockname()[1]}?key={KEY}"
            ledger = LedgerClient([nobody, first.port.url, second.port.url])
            await stack.enter_async_context(ledger)
            first.node.fault = NodeFailedError("stopped")
            await record(ledger)
        assert (0, 1) == (first.node.recorded, second.node.recorded)
        second.node.gate = asyncio.Event()
        first.node.fault = None
        call = asyncio.create_task(record(ledger, user_id="bob"))
        await spin_until(lambda: len(second.node.calls) == 2)
        (submission,) = [one for one in second.node.calls if not one.is_done]
        for connection in list(second.port._connections):
            connection.abort()
        receipt = await call
        recorded = first.node.blocks[receipt.index].transactions[receipt.position]
        assert submission.transactions == (recorded,)


async def test_a_broken_connection_is_reopened(stage):
    """The next call or a call in flight reconnects."""
    async with LedgerClient([stage.port.url]) as ledger:
        for count in (1, 2, 3):
            await record(ledger)
            assert count == stage.port.metrics["client_connections_accepted_total"]
            for connection in list(stage.port._connections):
                connection.abort()
            await spin_until(lambda: not stage.port._connections)
            await spin_until(lambda: link_of(ledger)._connection is None)


async def test_unsent_request_is_known_to_be_unrecorded():
    """A failed connect means unavailable. A missing response means an unknown outcome."""
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        url = f"tcp://127.0.0.1:{silent.getsockname()[1]}?key={KEY}"
        async with LedgerClient([url], timeout_s=0.3) as ledger:
            with pytest.raises(UnavailableError, match="is unreachable"):
                await record(ledger)
            silent.listen()
            with pytest.raises(UnavailableError, match="in time"):
                await record(ledger)
    async with (
        port_stage() as stage,
        LedgerClient([stage.port.url], timeout_s=0.3, attempt_timeout_s=0.1) as ledger,
    ):
        stage.node.gate = asyncio.Event()
        with pytest.raises(UnknownOutcomeError) as caught:
            await record(ledger, transaction_id=ID)
        assert ID == caught.value.transaction_id


async def test_a_port_with_client_keys_checks_the_key():
    """A client with the wrong key gets an error that names the cause."""
    public, secret = (z85.decode(key) for key in zmq.curve_keypair())
    async with port_stage(client_keys=[public]) as stage:
        async with LedgerClient([stage.port.url], client_key=secret) as ledger:
            await record(ledger)
        async with LedgerClient([stage.port.url], timeout_s=1) as ledger:
            with pytest.raises(UnavailableError, match="rejected this client's key"):
                await record(ledger)


async def test_a_node_with_another_key_is_rejected(stage):
    """The key in the URL is the node's identity."""
    other = stage.port.url.replace(KEY, (b"\x58" + b"\x66" * 31).hex())
    async with LedgerClient([other], timeout_s=0.2) as ledger:
        with pytest.raises(UnavailableError, match="check the node's key"):
            await record(ledger)
    assert 0 == stage.node.recorded


async def test_http_only_calls_need_an_http_url(stage):
    async with LedgerClient([stage.port.url]) as ledger:
        for call in (ledger.history_page("alice"), ledger.block(0), ledger.cluster()):
            with pytest.raises(NoHttpError, match="HTTP URL"):
                await call


@pytest.mark.parametrize(
    "url",
    [
        "tcp://127.0.0.1:1",
        "tcp://127.0.0.1:1?key=00",
        f"tcp://127.0.0.1?key={KEY}",
        f"tcp://:1?key={KEY}",
        f"tcp://127.0.0.1:1?key={KEY}&x=1",
        f"tcp://127.0.0.1:1/x?key={KEY}",
        f"tcp://127.0.0.1:99999?key={KEY}",
        f"tcp://127.0.0.1:1?key={'02' * 32}",
    ],
)
async def test_invalid_port_url_is_refused_at_once(url):
    with pytest.raises(ValueError, match="tcp://"):
        LedgerClient([url])


async def test_a_port_address_is_parsed_and_printed():
    """The text omits the key, which is long."""
    address = PortAddress.of(f"tcp://[::1]:9001?key={KEY}")
    assert ("::1", 9001, IDENTITY.public_key) == (address.host, address.port, address.public_key)
    assert "tcp://[::1]:9001" == str(address)
    with pytest.raises(ValueError, match="32 bytes"):
        LedgerClient([f"tcp://[::1]:9001?key={KEY}"], client_key=b"short")


async def test_malformed_answer_is_an_error(stage, monkeypatch):
    """Undecodable bytes close the connection, and an invalid response raises an error."""
    async with LedgerClient([stage.port.url], timeout_s=0.3) as ledger:
        ledger._ports._is_checked = lambda _: True
        monkeypatch.setattr("bitnexus.node.api.zmq_port.connection.encode_answers", lambda _: b"?")
        with pytest.raises(UnknownOutcomeError, match="is not a ledger node"):
            await record(ledger)
        monkeypatch.undo()
        monkeypatch.setattr("bitnexus.node.api.zmq_port.connection.outcome_fields", lambda _: (3,))
        with pytest.raises(UnknownOutcomeError):
            await record(ledger)


async def test_a_call_that_is_given_up_leaves_nothing_behind(stage):
    """The late response is discarded."""
    async with LedgerClient([stage.port.url]) as ledger:
        stage.node.gate = asyncio.Event()
        call = asyncio.create_task(record(ledger))
        await spin_until(lambda: bool(stage.node.calls))
        call.cancel()
        await asyncio.wait({call}, timeout=DEADLINE_S)
        stage.node.gate.set()
        await record(ledger, user_id="bob")
        assert ({}, {}) == (link_of(ledger)._calls, link_of(ledger)._unsent)


async def test_an_answer_is_not_missed_where_a_request_takes_the_edge(stage):
    """The libzmq event is edge-triggered, and any use of the socket consumes it."""
    loop = asyncio.get_running_loop()
    async with LedgerClient([stage.port.url]) as ledger:
        await record(ledger)
        stage.node.gate = asyncio.Event()
        first = asyncio.create_task(record(ledger))
        await spin_until(lambda: len(stage.node.calls) == 2)
        connection = link_of(ledger)._connection
        loop.remove_reader(connection._socket.fileno())
        stage.node.gate.set()
        await asyncio.to_thread(select.select, [connection._socket.fileno()], [], [], DEADLINE_S)
        stage.node.gate = asyncio.Event()
        second = asyncio.create_task(record(ledger))
        await asyncio.wait_for(first, DEADLINE_S)
        loop.add_reader(connection._socket.fileno(), connection._reader._drain)
        assert not second.done()
        stage.node.gate.set()
        await second


async def test_all_addresses_of_a_name_are_tried(stage, monkeypatch):
    """A name such as localhost has several addresses, and the node listens on only one."""
    places = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, 0)) for host in NAMED]
    monkeypatch.setattr("socket.getaddrinfo", lambda *_, **__: places)
    url = f"tcp://named:{stage.port.port}?key={KEY}"
    async with LedgerClient([url], timeout_s=DEADLINE_S) as ledger:
        await record(ledger)
        assert 1 == stage.node.recorded
        assert 0 == stage.port.metrics["client_connections_turned_away_total"]
    monkeypatch.setattr("socket.getaddrinfo", lambda *_, **__: places[:2])
    async with LedgerClient([url], timeout_s=0.5) as ledger:
        with pytest.raises(UnavailableError):
            await record(ledger)


async def test_a_malformed_host_name_is_not_found():
    """The resolver raises a different exception for a malformed name."""
    async with LedgerClient([f"tcp://10.0.0..5:1?key={KEY}"], timeout_s=0.5) as ledger:
        with pytest.raises(UnavailableError, match="cannot resolve the host name"):
            await record(ledger)


async def test_a_name_that_is_never_found_costs_all_callers_the_same_time(monkeypatch):
    """The callers' timeouts run concurrently."""
    loop = asyncio.get_running_loop()

    async def never(*_, **__):
        await loop.create_future()

    monkeypatch.setattr("bitnexus.node.client.zmq_link.resolve", never)
    link, began_at = new_link(f"tcp://named:1?key={KEY}"), loop.time()
    calls = [link.ask(look_up, 0.3) for _ in range(10)]
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert loop.time() - began_at < 1.5
    assert [LinkError] * 10 == [type(one) for one in outcomes]


async def test_an_address_that_does_not_answer_at_all_is_given_up(stage, monkeypatch):
    """The kernel would retry for two minutes, while the node listens on the next address."""
    monkeypatch.setattr("bitnexus.node.client.zmq_link.CONNECT_S", 0.5)
    places = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, 0)) for host in NAMED[::2]]
    monkeypatch.setattr("socket.getaddrinfo", lambda *_, **__: places)
    url = f"tcp://named:{stage.port.port}?key={KEY}"
    with deaf(NAMED[0], stage.port.port):
        async with LedgerClient([url], timeout_s=DEADLINE_S / 2) as ledger:
            await record(ledger)
    assert 1 == stage.node.recorded
