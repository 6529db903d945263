"""The tests' stream server closes every connection."""

import asyncio
import socket
from contextlib import suppress

import pytest

from tests.stream_server import stream_server


@pytest.mark.asyncio
@pytest.mark.parametrize("iterations", range(6))
async def test_a_connection_is_closed_at_any_stage_of_accepting(iterations):
    with socket.socket() as client:
        client.settimeout(5)
        async with stream_server(lambda reader, _: reader.read()) as server:
            client.connect(server.sockets[0].getsockname())
            for _ in range(iterations):
                await asyncio.sleep(0)
        with suppress(ConnectionResetError):  # the connection was still in the backlog
            assert b"" == client.recv(1)
