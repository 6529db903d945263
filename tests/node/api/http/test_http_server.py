"""The HTTP server's listening address and shutdown."""

import asyncio
import gc
import signal
import socket
import warnings
from contextlib import suppress

import pytest
import uvloop

from bitnexus.node.api.http import server as server_module
from bitnexus.node.api.http.listener import ListenError
from bitnexus.node.api.http.server import HttpServer
from tests.node.fake_ledger import FakeNode
from tests.node.http_line import GOOD, submit


@pytest.mark.asyncio
async def test_port_in_use_gives_a_one_line_error():
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(ListenError) as caught:
            await HttpServer(FakeNode(), "127.0.0.1", port).start()
    assert f"HTTP address 127.0.0.1 port {port} is in use by another process" == str(caught.value)


@pytest.mark.asyncio
async def test_address_of_another_machine_gives_a_one_line_error():
    """203.0.113.1 is reserved for documentation (RFC 5737)."""
    with pytest.raises(ListenError, match=r"203\.0\.113\.1 port 0 is not an address of this"):
        await HttpServer(FakeNode(), "203.0.113.1", 0).start()


@pytest.mark.asyncio
async def test_the_port_is_free_after_a_stop():
    """The port can be bound again immediately, and a second stop is harmless."""
    first = HttpServer(FakeNode(), "127.0.0.1", 0)
    await first.start()
    await first.stop()
    await first.stop()
    second = HttpServer(FakeNode(), "127.0.0.1", first.port)
    await second.start()
    await second.stop()


@pytest.mark.parametrize("turns", range(5))
def test_shutdown_closes_connections_that_are_being_accepted(turns):
    """Python warns about an unclosed socket if the event loop ends right after the server."""

    async def serve():
        server = HttpServer(FakeNode(), "127.0.0.1", 0)
        await server.start()
        client = socket.create_connection(("127.0.0.1", server.port))
        for _ in range(turns):
            await asyncio.sleep(0)
        await server.stop()
        return client

    loop = asyncio.new_event_loop()
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        with loop.run_until_complete(serve()) as client:
            loop.close()
            del loop
            gc.collect()
            with suppress(ConnectionResetError):  # it was not accepted yet
                assert b"" == client.recv(1)
    assert [] == [str(one.message) for one in told]


@pytest.mark.parametrize("turns", range(6))
def test_client_arriving_at_shutdown_is_answered_or_refused(turns):
    """Shutdown must not wait for that connection, because uvloop does not report its end."""

    async def serve():
        server = HttpServer(FakeNode(), "127.0.0.1", 0)
        await server.start()
        client = socket.create_connection(("127.0.0.1", server.port))
        client.sendall(submit())
        for _ in range(turns):
            await asyncio.sleep(0)
        async with asyncio.timeout(server_module.STOP_TIMEOUT_S / 2):
            await server.stop()
        return client

    with uvloop.run(serve()) as client, suppress(ConnectionResetError):
        assert client.recv(12) in {b"", b"HTTP/1.1 201"}


@pytest.mark.asyncio
async def test_server_listens_on_ipv6_and_brackets_the_address():
    server = HttpServer(FakeNode(), "::1", 0)
    await server.start()
    assert f"http://[::1]:{server.port}" == server.url
    await server.stop()


@pytest.mark.asyncio
async def test_server_does_not_change_signal_handlers():
    signals = (signal.SIGTERM, signal.SIGINT)
    before = [signal.getsignal(number) for number in signals]
    server = HttpServer(FakeNode(), "127.0.0.1", 0)
    await server.start()
    assert before == [signal.getsignal(number) for number in signals]
    await server.stop()
    assert before == [signal.getsignal(number) for number in signals]


@pytest.mark.asyncio
async def test_shutdown_finishes_requests_in_flight_and_accepts_no_new_ones(stage):
    stage.node.gate = asyncio.Event()
    waiting = asyncio.ensure_future(stage.post(GOOD))
    await stage.get("/livez")
    stopping = asyncio.ensure_future(stage.server.stop())
    await asyncio.sleep(0)
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(stage.server.host, stage.server.port)
    assert not stopping.done()
    stage.node.gate.set()
    response = await waiting
    assert (201, "close") == (response.status_code, response.headers["connection"])
    await stopping


@pytest.mark.asyncio
async def test_failure_of_the_periodic_connection_check_is_reported(monkeypatch):
    """That check updates the Date header and times out slow requests."""
    faults = []
    told = asyncio.Event()

    def hear(fault):
        faults.append(fault)
        told.set()

    def fail(*_):
        raise ZeroDivisionError

    monkeypatch.setattr(server_module, "_CHECK_S", 0)
    monkeypatch.setattr(HttpServer, "check_timeouts", fail)
    server = HttpServer(FakeNode(), "127.0.0.1", 0, on_failure=hear)
    await server.start()
    await told.wait()
    assert [ZeroDivisionError] == [type(fault) for fault in faults]
    await server.stop()
