"""Clients that send arbitrary bytes, or disconnect, before the TLS handshake is complete."""

import asyncio
import logging

import pytest
import uvloop

from bitnexus.node.api.http import handshakes
from tests.node.access_stage import CERTIFICATE, guarded
from tests.node.http_line import LIVE, TlsClient, iterate_until, reset
from tests.node.leftovers import leftovers, without_collector

LAST = b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"

on_both_loops = pytest.mark.parametrize("run", [uvloop.run, asyncio.run], ids=["uvloop", "asyncio"])
"""Nodes run on uvloop, but an embedded API may run on either event loop."""


async def stalled_clients(server):
    """Return clients that have stalled at different points of the handshake."""
    clients = []
    for place in (0, 1, 100, None):
        client = await TlsClient().open(server)
        client.writer.write(client.first_flight()[:place])
        clients.append(client)
    for place in (0, 1, -1, None):
        client = await TlsClient().open(server)
        client.writer.write(client.first_flight())
        client.writer.write((await client.last_flight())[:place])
        clients.append(client)
    return clients


@on_both_loops
def test_requests_may_arrive_with_the_last_handshake_flight(run, tmp_path):
    """The packet holds more requests than the server reads at once."""
    count, large = 200, LIVE[:-2] + b"X: %b\r\n\r\n" % (b"x" * 4_000)

    async def ask():
        async with guarded(tmp_path, CERTIFICATE) as (server, _):
            client = await TlsClient().open(server)
            client.writer.write(client.first_flight())
            said = await client.last_flight()
            client.writer.write(said + client.encrypted(large * count + LAST))
            assert count + 1 == (await client.read()).count(b"HTTP/1.1 200 ")
            client.writer.close()

    run(ask())


@on_both_loops
@pytest.mark.parametrize("last", [b"", bytes(400)], ids=["", "garbage"])
def test_disconnect_during_a_handshake_leaks_nothing(run, last, tmp_path, caplog, monkeypatch):
    """No task or connection remains, and nothing is logged, because clients could flood the log."""
    monkeypatch.setattr(handshakes, "HANDSHAKE_S", 1_000.0)  # longer than the test waits

    async def go():
        async with guarded(tmp_path, CERTIFICATE) as (server, _):
            for client in await stalled_clients(server):
                client.writer.write(last)
                client.writer.close()
            arriving, there = server._acceptor._arriving, server.connections
            await iterate_until(lambda: not arriving and not there)

    with caplog.at_level(logging.WARNING):
        run(go())
    assert [] == caplog.messages


@on_both_loops
def test_shutdown_aborts_pending_handshakes(run, tmp_path):

    async def stop():
        async with guarded(tmp_path, CERTIFICATE) as (server, _):
            clients = await stalled_clients(server)
        for client in clients:
            try:
                while await client.reader.read(65_536):
                    pass
            except ConnectionResetError:
                pass
            client.writer.close()
        assert {asyncio.current_task()} == asyncio.all_tasks()

    run(stop())


@pytest.mark.asyncio
async def test_each_handshake_runs_in_its_own_iteration(tmp_path):
    """This includes handshakes that send one byte early and the rest simultaneously."""
    turn, seen = 0, []

    def count():
        nonlocal turn
        turn += 1
        counting[0] = asyncio.get_running_loop().call_soon(count)

    counting = [asyncio.get_running_loop().call_soon(count)]
    async with guarded(tmp_path, CERTIFICATE) as (server, credentials):
        credentials.tls.sni_callback = lambda *_: seen.append(turn)
        said = TlsClient().first_flight()
        clients = [await TlsClient().open(server) for _ in range(20)]
        for client in clients:
            client.writer.write(said[:1])
        connect = server._acceptor and server._acceptor._connect
        stalled_clients = connect.__self__._admitted._sources
        await iterate_until(lambda: 20 == sum(not one.is_idle for one in stalled_clients))
        for client in clients:
            client.writer.write(said[1:])
        for client in clients:
            assert await client.reader.read(1)
            client.writer.transport.abort()
        counting[0].cancel()
    assert 20 == len(seen) == len(set(seen))


@pytest.mark.parametrize("ending", ["reset", "close", "garbage", "timeout"])
@pytest.mark.parametrize("flights", range(3))
def test_ended_connection_is_freed_without_the_collector(tmp_path, monkeypatch, flights, ending):
    """The TLS layer of each connection has a buffer of 256 KiB."""

    async def connect(server):
        client = await TlsClient().open(server)
        if flights:
            client.writer.write(client.first_flight())
            last = await client.last_flight()
        if flights == 2:
            client.writer.write(last)
            await iterate_until(lambda: server.connections)
        if ending == "garbage":
            client.writer.write(b"\x16\x03\x03\x00\x05wrong")
        elif ending == "timeout":
            monkeypatch.setattr(handshakes, "HANDSHAKE_S", 0.01)
            client.writer.write(client.encrypted(LAST) if flights == 2 else b"\x16")
        elif ending == "close":
            client.writer.write_eof()
        if ending != "reset":
            await client.reader.read()
        reset(client.writer)

    async def serve():
        async with guarded(tmp_path, CERTIFICATE) as (server, _):
            with without_collector():
                await connect(server)
                assert [] == await leftovers(uvloop.loop.SSLProtocol, handshakes._PendingHandshake)

    uvloop.run(serve())
