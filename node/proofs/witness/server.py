"""The HTTP server of a witness. It needs no authentication, because every head is signed."""

import asyncio
import socket
from contextlib import suppress
from http import HTTPStatus
from typing import Final

import httptools

from bitnexus.node.proofs.witness.messages import Message, TooLargeError
from bitnexus.node.proofs.witness.protocol import ADD_CHECKPOINT
from bitnexus.node.proofs.witness.witness import Response, Witness, origin_hash

MAX_CONNECTIONS: Final = 256
"""A further connection replaces the oldest, so idle connections cannot lock a log out."""
REQUEST_TIMEOUT_S: Final = 10.0
"""The time for a client to send a request and accept its response."""


class WitnessServer:
    """Serves one witness, with one request per connection."""

    def __init__(self, witness: Witness) -> None:
        self._witness = witness
        self._origins = {f"/{origin_hash(one)}/checkpoint": one for one in witness.logs}
        self._connections: dict[asyncio.StreamWriter, None] = {}
        self._failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def run(self, listener: socket.socket) -> None:
        """Serve until cancelled. Raises OSError if the witness cannot save its state."""
        server = await asyncio.start_server(self._serve, sock=listener)
        try:
            await self._failed
        finally:
            server.close()
            for writer in self._connections:
                writer.transport.abort()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._connections) >= MAX_CONNECTIONS:
            oldest = next(iter(self._connections))
            del self._connections[oldest]
            oldest.transport.abort()
        self._connections[writer] = None
        try:
            with suppress(OSError):  # the client disconnected or timed out
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    response = await self._respond(reader)
                    if writer.is_closing():  # uvloop raises RuntimeError for a write after a reset
                        return
                    writer.write(_encode(response))
                    writer.write_eof()
                    # Closing with unread input would reset the connection and lose the response.
                    while await reader.read(1 << 16):
                        pass
        finally:
            self._connections.pop(writer, None)
            writer.transport.abort()

    async def _respond(self, reader: asyncio.StreamReader) -> Response:
        request = Message()
        parser = httptools.HttpRequestParser(request)
        try:
            await request.read(reader, parser)
        except TooLargeError as error:
            return Response(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"{error}\n")
        except ValueError as error:
            return Response(HTTPStatus.BAD_REQUEST, f"{error}\n")
        if not request.is_complete:
            raise ConnectionResetError
        method, path = parser.get_method(), request.target.decode("latin-1")
        if (method, path) == (b"POST", ADD_CHECKPOINT):
            return self._add_checkpoint(bytes(request.body))
        if method == b"GET" and (latest := self._witness.latest.get(self._origins.get(path, ""))):
            return Response(HTTPStatus.OK, latest.note)
        detail = f"expected POST {ADD_CHECKPOINT}, or GET /ORIGIN_HASH/checkpoint of a cosigned log"
        return Response(HTTPStatus.NOT_FOUND, f"{detail}\n")

    def _add_checkpoint(self, body: bytes) -> Response:
        if not self._failed.done():
            try:
                return self._witness.add_checkpoint(body)
            except OSError as error:
                self._failed.set_exception(error)
        return Response(HTTPStatus.SERVICE_UNAVAILABLE, "the witness is stopping\n")


def _encode(response: Response) -> bytes:
    body = response.text.encode()
    return (
        f"HTTP/1.1 {response.status.value} {response.status.phrase}\r\n"
        f"content-type: {response.content_type}\r\ncontent-length: {len(body)}\r\n"
        "connection: close\r\n\r\n"
    ).encode() + body
