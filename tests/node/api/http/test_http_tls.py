"""TLS clients that stall the node or do not read their responses."""

import asyncio
import socket
import ssl

import pytest

from bitnexus.consensus.block import encode_transaction
from bitnexus.node.api.http.connection import UNREAD_TIMEOUT_S, HttpConnection
from tests.node.access_stage import CERTIFICATE, bearer, guarded
from tests.node.http_line import iterate_until, let_pass

pytestmark = pytest.mark.asyncio

PAGE = "/api/v1/ledger/transactions/alice?limit=100"
EVENTS = "/api/v1/ledger/events?from=0"
NARROW = 4096
"""The receive buffer size of a client that does not read."""


def fill(server):
    """Record more data than a connection's buffers hold, and return its size."""
    ids = [bytes([1, 0x8F, 0, 0, 0, 0, 0x70, 0, 0x80, *bytes(6), one]) for one in range(100)]
    raw = [
        encode_transaction(transaction_id=one, user_id="alice", kind="k", payload="x" * 60_000)
        for one in ids
    ]
    for first in range(0, len(raw), 10):
        server._node.seal(raw[first : first + 10])
    return sum(map(len, raw))


async def ask(server, target, more=""):
    """Send a request over TLS without reading the response."""
    narrow = socket.socket()
    narrow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, NARROW)
    narrow.setblocking(False)
    await asyncio.get_running_loop().sock_connect(narrow, (server.host, server.port))
    reader, writer = await asyncio.open_connection(
        sock=narrow,
        ssl=ssl.create_default_context(cafile=CERTIFICATE),
        server_hostname="localhost",
        limit=NARROW,
    )
    shown = bearer("token-to-read")["authorization"]
    head = f"GET {target} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {shown}\r\n{more}\r\n"
    writer.write(head.encode())
    return reader, writer


async def connection_to(server):
    """Wait for the only connection and return it."""
    connections = server.connections
    await iterate_until(lambda: connections)
    (connection,) = connections
    assert isinstance(connection, HttpConnection)
    return connection


async def unread_connection_to(server):
    """Return the only connection once it has an unsent response."""
    connection = await connection_to(server)
    await iterate_until(lambda: connection.unsent_bytes)
    return connection


async def test_a_connection_is_closed_once(tmp_path):
    """The periodic check sees the connection repeatedly until the client sends close_notify."""
    async with guarded(tmp_path, CERTIFICATE) as (server, _):
        _, writer = await ask(server, "/livez")
        connection = await connection_to(server)
        connection.transport.close()
        connection.stop()
        connection.respond_stopping()
        assert 0 == connection.unsent_bytes
        writer.transport.abort()


async def test_slow_client_can_read_the_final_response(tmp_path):
    async with guarded(tmp_path, CERTIFICATE) as (server, _):
        fill(server)
        reader, writer = await ask(server, PAGE, "Connection: close\r\n")
        await asyncio.sleep(1.5)  # the event loop's TLS timers use real time
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
        assert b"\r\ncontent-length: %d" % len(body) in head
        writer.close()


async def test_server_does_not_wait_for_close_notify(tmp_path):
    """The client has read the final response, but neither closes nor sends close_notify."""
    async with guarded(tmp_path, CERTIFICATE) as (server, _):
        _, writer = await ask(server, "/livez", "Connection: close\r\n")
        assert isinstance(writer.transport, asyncio.Transport)
        writer.transport.pause_reading()
        connection = await connection_to(server)
        async with asyncio.timeout(UNREAD_TIMEOUT_S / 2):
            await connection.gone
        writer.transport.abort()


async def test_unsent_tls_bytes_are_counted(tmp_path):
    """Uncounted bytes would let clients that do not read exhaust the memory."""
    async with guarded(tmp_path, CERTIFICATE) as (server, _):
        size = fill(server)
        _, writer = await ask(server, PAGE)
        assert (await unread_connection_to(server)).unsent_bytes > size / 10
        writer.transport.abort()
    async with guarded(tmp_path, CERTIFICATE) as (server, _):
        fill(server)
        _, writer = await ask(server, EVENTS)
        connection = await connection_to(server)
        await iterate_until(lambda: connection.unread_since is not None)
        let_pass(server, UNREAD_TIMEOUT_S)
        await connection.gone
        writer.transport.abort()
