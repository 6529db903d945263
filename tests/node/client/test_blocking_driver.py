"""`Ledger` runs each call in the caller's thread, also through failures, signals and forks."""

import asyncio
import errno
import json
import signal
import socket
import ssl
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest

from bitnexus import (
    Ledger,
    LedgerClient,
    NewTransaction,
    RejectedError,
    UnavailableError,
    UnknownOutcomeError,
)
from bitnexus.cluster.bench.secure_loads import write_certificates
from bitnexus.node.client import tracing
from bitnexus.node.client.policy import failover
from bitnexus.node.client.transport import blocking_driver, http11
from tests.node.access_stage import CERTIFICATE
from tests.node.cli_stage import serving
from tests.node.fake_ledger import FIRST, node_after
from tests.node.scripted_node import start_at
from tests.support.subprocesses import run_python

DEADLINE_S = 60


class Handler(BaseHTTPRequestHandler):
    """Returns a receipt for each record, unless the server has another step in its `script`."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        with suppress(OSError):
            super().handle()

    def log_message(self, *_):
        pass

    def do_GET(self):
        self.respond(200, {})

    def do_POST(self):
        (self.server.script.pop(0) if self.server.script else Handler.accept)(self)

    def receive(self):
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.seen.append(body)
        self.server.ports.append(self.client_address[1])
        self.server.received.set()
        return body

    def accept(self, before=lambda: None):
        body = self.receive()
        before()
        block = {"index": 1, "position": 0, "block_hash": "0" * 64, "timestamp": "now"}
        receipts = [block | {"id": one["id"]} for one in body.get("transactions", [body])]
        self.respond(201, {"receipts": receipts} if "transactions" in body else receipts[0])

    def hang_up(self):
        self.receive()
        self.close_connection = True

    def freeze(self):
        self.hang_up()
        with suppress(OSError):
            self.rfile.read(1)
        self.server.disconnected.set()

    def respond(self, status, document):
        body = json.dumps(document).encode()
        head = b"HTTP/1.1 %d X\r\ncontent-length: %d\r\n\r\n" % (status, len(body))
        self.wfile.write(head + body + self.server.surplus)


@contextmanager
def scripted(scheme, key_pair=CERTIFICATE):
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if scheme == "https":
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(key_pair)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        server.url = f"{scheme}://localhost:{server.server_port}"
        server.script, server.seen, server.ports, server.surplus = [], [], [], b""
        server.received, server.disconnected = threading.Event(), threading.Event()
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


@pytest.fixture(params=["http", "https"])
def node(request, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(CERTIFICATE))
    with scripted(request.param) as server:
        yield server


@pytest.fixture
def other():
    with scripted("http") as server:
        yield server


@pytest.fixture
def ledger(node, other):
    """A client with an open connection to `node`."""
    with Ledger([node.url, other.url], attempt_timeout_s=DEADLINE_S) as ledger:
        pay(ledger)
        for state in node.seen, node.received:
            state.clear()
        yield ledger


def pay(ledger, **more):
    return ledger.record_transaction(user_id="ada", kind="payment", payload=1, **more)


LARGE = [NewTransaction(user_id="ada", kind="note", payload="x" * 7000)] * 1000


def test_small_and_large_calls_use_one_connection(ledger, node):
    assert pay(ledger).id == node.seen[0]["id"]
    assert len(LARGE) == len(ledger.record_transactions(LARGE))
    assert 1 == len(set(node.ports))


@pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_INFO")
@pytest.mark.parametrize("is_blocking", [True, False])
def test_both_drivers_report_the_progress_of_an_upload(node, monkeypatch, is_blocking):
    checked, news = threading.Event(), LARGE[:10]

    def check_upload(connection, _attempt):
        if 70_000 < connection.stream.acknowledged_bytes() < 90_000:
            checked.set()

    async def record():
        async with LedgerClient(node.url) as client:
            await client.record_transactions(news)

    monkeypatch.setattr(http11.Connection, "check_upload", check_upload)
    node.script = [lambda handler: handler.accept(lambda: checked.wait(DEADLINE_S))]
    if is_blocking:
        with Ledger(node.url) as ledger:
            ledger.record_transactions(news)
    else:
        asyncio.run(record())
    assert checked.is_set()


NO_THREADS = """
import sys, threading
from bitnexus import Ledger
with Ledger(sys.argv[1:]) as ledger:
    ledger.record_transaction(user_id="ada", kind="payment", payload=1)
    print(len(sys._current_frames()), "asyncio" in sys.modules)
"""


def test_a_call_with_a_failover_needs_neither_a_thread_nor_asyncio(node, other):
    node.script = [Handler.hang_up]
    assert "1 False\n" == run_python(NO_THREADS, node.url, other.url)


def test_a_broken_connection_fails_over_with_the_same_id(ledger, node, other):
    node.script = [Handler.hang_up]
    pay(ledger)
    assert node.seen == other.seen
    pay(ledger)
    assert 2 == len(other.seen)


def test_a_frozen_node_is_hedged_and_disconnected(ledger, node, other):
    node.script, failover.SILENCE_S = [Handler.freeze], 0.01
    pay(ledger)
    assert node.disconnected.wait(DEADLINE_S)
    assert node.seen == other.seen


def test_the_first_request_can_still_win_after_hedging(ledger, node, other):
    node.script = [lambda handler: handler.accept(lambda: other.received.wait(DEADLINE_S))]
    other.script, failover.SILENCE_S = [Handler.freeze], 0.01
    assert [pay(ledger).id] * 2 == [one["id"] for one in node.seen + other.seen]


def test_a_timeout_reports_an_unknown_outcome(ledger, node):
    node.script = [Handler.freeze]
    with pytest.raises(UnknownOutcomeError, match="timed out"):
        pay(ledger, timeout_s=0.02)
    assert node.disconnected.wait(DEADLINE_S)


def test_a_connection_that_the_node_has_closed_causes_no_failover(ledger, node, other):
    def accept_and_close(handler):
        handler.accept()
        handler.connection.shutdown(socket.SHUT_RDWR)
        node.disconnected.set()

    node.script = [accept_and_close]
    pay(ledger)
    assert node.disconnected.wait(DEADLINE_S)
    pay(ledger)
    assert (2, 0) == (len(node.seen), len(other.seen))


def test_surplus_bytes_are_not_the_next_response(ledger, node):
    node.surplus = b"HTTP/1.1 403 X\r\ncontent-length: 0\r\n\r\n"
    assert [pay(ledger).id, pay(ledger).id] == [one["id"] for one in node.seen]


def test_an_early_rejection_of_a_large_body_is_received(ledger, node):
    def reject(handler):
        handler.respond(413, {})
        handler.close_connection = True

    node.script = [reject]
    with pytest.raises(RejectedError, match="413"):
        ledger.record_transactions(LARGE)


def test_ctrl_c_ends_a_call_and_its_connection(ledger, node, other):
    def interrupt(handler):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        handler.freeze()

    node.script = [interrupt]
    with pytest.raises(KeyboardInterrupt):
        pay(ledger)
    assert node.disconnected.wait(DEADLINE_S)
    assert pay(ledger).id == (node.seen + other.seen)[-1]["id"]


def test_the_timeout_of_a_signal_handler_reaches_the_caller(ledger, other, monkeypatch):
    def expire(*_, **__):
        raise TimeoutError("the application's alarm")

    monkeypatch.setattr(blocking_driver, "_poll", expire)
    with pytest.raises(TimeoutError, match="alarm"):
        pay(ledger)
    assert [] == other.seen


@pytest.mark.parametrize("call", ["connect_ex", "setsockopt", "send", "recv"])
@pytest.mark.parametrize("code", [errno.ETIME, errno.ECONNRESET])
@pytest.mark.parametrize("has_names", [False, True])
def test_a_signal_handler_can_raise_an_error_with_an_errno(other, call, code, has_names):
    def expire(*_):
        raise TimeoutError(code, "the application's alarm")

    def expire_with_names(_number, _frame):
        expire()

    def signal_after_the_call(_frame, event, function):
        if event == "c_return" and function.__name__ == call:
            signal.raise_signal(signal.SIGUSR1)

    ledger = Ledger(other.url)
    previous = signal.signal(signal.SIGUSR1, expire_with_names if has_names else expire)
    sys.setprofile(signal_after_the_call)
    try:
        with ledger, pytest.raises(TimeoutError, match="alarm"):
            pay(ledger)
    finally:
        sys.setprofile(None)
        signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize("call", ["connect_ex", "setsockopt", "send", "recv"])
def test_a_socket_error_is_retried_if_a_library_wraps_sockets(other, monkeypatch, call):
    original, failures = getattr(socket.socket, call), [errno.ECONNRESET]

    def wrapper(own, *args):
        if threading.current_thread() is threading.main_thread() and failures:
            if call == "send":
                own.shutdown(socket.SHUT_RDWR)
            raise OSError(failures.pop(), "the peer has reset the connection")
        return original(own, *args)

    monkeypatch.setattr(socket.socket, call, wrapper)
    with Ledger(other.url) as ledger:
        assert pay(ledger).id == other.seen[-1]["id"]
    assert [] == failures


def test_a_signal_at_the_start_of_a_call_ends_its_trace(other, monkeypatch):
    current = tracing._current

    def set_and_interrupt(call):
        current.set(call)
        raise KeyboardInterrupt

    monkeypatch.setattr(
        tracing, "_current", SimpleNamespace(get=current.get, set=set_and_interrupt)
    )
    with Ledger(other.url) as ledger, pytest.raises(KeyboardInterrupt):
        pay(ledger)
    assert () == tracing.current_traces()


def test_a_signal_after_the_queue_does_not_use_up_a_slot(other, monkeypatch):
    acquire = blocking_driver.BlockingDriver.acquire

    async def acquire_and_interrupt(*args, **kwargs):
        await acquire(*args, **kwargs)
        raise KeyboardInterrupt

    monkeypatch.setattr(blocking_driver, "MAX_IN_FLIGHT", 1)
    with Ledger(other.url) as ledger:
        with monkeypatch.context() as patch:
            patch.setattr(blocking_driver.BlockingDriver, "acquire", acquire_and_interrupt)
            with pytest.raises(KeyboardInterrupt):
                pay(ledger)
        assert pay(ledger).id == other.seen[0]["id"]


def test_another_thread_calls_and_closes_during_a_call(ledger, node):
    node.script = [Handler.freeze]
    with ThreadPoolExecutor(1) as pool:
        frozen = pool.submit(pay, ledger)
        assert node.received.wait(DEADLINE_S)
        assert pay(ledger).id == node.seen[1]["id"]
        ledger.close()
        assert isinstance(frozen.exception(DEADLINE_S), UnknownOutcomeError)
    assert node.disconnected.wait(DEADLINE_S)


def test_an_untrusted_certificate_or_another_host_name_is_rejected(tmp_path, monkeypatch):
    monkeypatch.setattr(failover, "_LAST_START_S", 3600)  # no retry fits into the timeout
    ca_file, key_pair = write_certificates(tmp_path, "ledger.example")
    with scripted("https", key_pair) as server:
        for trusted, cause in (CERTIFICATE, "verify failed"), (ca_file, "Hostname mismatch"):
            ledger = Ledger(server.url, ca_file=str(trusted))
            with ledger, pytest.raises(UnavailableError, match=cause):
                pay(ledger)
    assert [] == server.seen


def test_a_call_rejects_a_superseded_node():
    old, recovered = node_after(), node_after(FIRST)
    with serving(old, recovered) as urls, Ledger(urls) as ledger:
        for address in 0, 1:
            start_at(ledger, address)
            pay(ledger)
        start_at(ledger, 0)
        ledger._client._session.http.pin.checked.add(
            urls[0]
        )  # only the request's own header protects it now
        pay(ledger)
        assert 2 == len(list(ledger.transactions("ada", page_size=1)))
        assert 1 == old.recorded


def test_closing_disconnects_a_paused_event_iterator(node, monkeypatch):
    block = json.dumps({"index": 7, "hash": "0" * 64, "timestamp": "now", "transactions": []})

    def stream(handler):
        if "/events" not in handler.path:
            handler.respond(200, {})
            return
        handler.wfile.write(f"HTTP/1.1 200 X\r\n\r\nid: 7\ndata: {block}\n\n".encode())
        handler.close_connection = True
        with suppress(OSError):
            handler.rfile.read(1)
        node.disconnected.set()

    monkeypatch.setattr(Handler, "do_GET", stream)
    with Ledger(node.url) as ledger:
        events = ledger.filtered_events()
        assert 7 == next(events).index
    assert node.disconnected.wait(DEADLINE_S)
    with pytest.raises(UnavailableError, match="the client is closed"):
        next(events)


PRELUDE = """
import os, sys
from bitnexus import Ledger, UsageError
ledger = Ledger(sys.argv[1], timeout_s=600, attempt_timeout_s=600)
pay = lambda: ledger.record_transaction(user_id="ada", kind="payment", payload=1)
pay()
"""
FORK = """
import ctypes, warnings
warnings.simplefilter("ignore", DeprecationWarning)
group = ledger.atomic()
if not {fork}():
    try:
        with group:
            group.void("hold")
    except UsageError:
        pay(), pay(), ledger.close()
    sys.exit()
os.wait()
pay()
"""


@pytest.mark.parametrize("fork", ["os.fork", "ctypes.PyDLL(None).fork"])  # uWSGI runs no hooks
def test_a_forked_process_neither_uses_nor_closes_the_connection_of_its_parent(node, fork):
    run_python(PRELUDE + FORK.format(fork=fork), node.url)
    parent, child, *later = node.ports
    assert parent != child
    assert [child, parent] == later


ASYNC_FORK = """
import asyncio, ctypes, os, sys
from bitnexus import LedgerClient, UsageError
client, loop = LedgerClient(sys.argv[1]), asyncio.new_event_loop()
def pay():
    loop.run_until_complete(client.record_transaction(user_id="ada", kind="payment", payload=1))
pay()
if not ctypes.PyDLL(None).fork():
    try:
        pay()
    except UsageError as error:
        os._exit("before the process forked" not in str(error))
    os._exit(2)
assert os.wait()[1] == 0
loop.run_until_complete(client.aclose())
loop.close()
"""


@pytest.mark.parametrize("node", ["http"], indirect=True)
def test_an_async_client_refuses_the_connections_of_its_parent_process(node):
    run_python(ASYNC_FORK, node.url)
    assert len(node.seen) == 1


GEVENT = """
pay()
frozen = gevent.spawn(pay)
gevent.idle()
frozen.kill()
print(type(frozen.value).__name__, pay().index)
"""


def test_a_call_blocks_only_its_greenlet_and_can_be_killed(node):
    def freeze_on_first_connection(handler):
        (handler.freeze if handler.client_address[1] == node.ports[0] else handler.accept)()

    node.script = [Handler.accept] * 2 + [freeze_on_first_connection] * 2
    program = "import gevent.monkey; gevent.monkey.patch_all()" + PRELUDE + GEVENT
    assert "GreenletExit 1\n" == run_python(program, node.url)
    assert node.disconnected.wait(DEADLINE_S)


def test_a_platform_without_poll_uses_select(node):
    run_python(f"import select; del select.poll{PRELUDE}pay()", node.url)
    assert 2 == len(node.seen)
