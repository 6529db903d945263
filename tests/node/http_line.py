"""Raw HTTP requests, and a connection of which tests can inspect both ends."""

import asyncio
import re
import socket
import ssl
import struct

import pytest

from tests.node.access_stage import CERTIFICATE

TRANSACTIONS = b"/api/v1/ledger/transactions"
GOOD = b'{"user_id":"alice","kind":"deposit","payload":1}'
ID = b"0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162"
WITH_ID = b'{"id":"%b","user_id":"alice","kind":"deposit","payload":1}' % ID
HOST = b"Host: localhost\r\n"
LIVE = b"GET /livez HTTP/1.1\r\n" + HOST + b"\r\n"
LONG = LIVE[:-2] + b"X-Long: " + b"x" * 1_400 + b"\r\n\r\n"
"""A padded request, so that few requests and responses are needed to fill every buffer."""
HISTORY = b"GET " + TRANSACTIONS + b"/alice HTTP/1.1\r\n" + HOST + b"\r\n"
RECEIPT = b"GET /api/v1/ledger/receipts/" + ID + b" HTTP/1.1\r\n" + HOST + b"\r\n"
STATUS = re.compile(rb"HTTP/1\.1 (\d{3}) ")


def submit(body=GOOD, fields=b""):
    """A submit as clients send it."""
    line = b"POST " + TRANSACTIONS + b" HTTP/1.1\r\n"
    plain = b"Content-Type: application/json\r\nContent-Length: %d\r\n" % len(body)
    return line + HOST + plain + fields + b"\r\n" + body


def let_pass(server, seconds):
    """Run the server's timeout check as if `seconds` had passed."""
    server.check_timeouts(asyncio.get_running_loop().time() + seconds)


async def iterate_until(condition):
    """Run at most 100,000 event-loop iterations, until `condition()` is true."""
    for _ in range(100_000):
        if condition():
            return
        await asyncio.sleep(0)
    pytest.fail("the condition never became true")


def reset(writer):
    """Close with a TCP reset. After a plain close the server still sends its pending response."""
    linger = struct.pack("ii", 1, 0)
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
    writer.transport.abort()


class Line:
    """One connection to the server, and the server's end of it."""

    def __init__(self, stage):
        self._server = stage.server

    async def open(self, *, source="127.0.0.1"):
        """Connect, from that address."""
        connections = self._server.connections
        others = set(connections)
        host, port = self._server.host, self._server.port
        self.reader, self.writer = await asyncio.open_connection(host, port, local_addr=(source, 0))
        await iterate_until(lambda: connections - others)
        (self.end,) = connections - others
        return self

    async def ask(self, request):
        """Send a request and read its JSON response."""
        self.writer.write(request)
        return await self.answer()

    async def answer(self):
        """Read one response."""
        head = await self.reader.readuntil(b"\r\n\r\n")
        length = re.search(rb"content-length: (\d+)", head)
        return head + await self.reader.readexactly(int(length[1]))

    async def statuses(self, count):
        """Read `count` responses and return their status codes."""
        return [int((await self.answer())[9:12]) for _ in range(count)]

    async def close(self):
        self.writer.close()
        await self.writer.wait_closed()


class TlsClient:
    """A TLS client that controls which bytes are sent together."""

    def __init__(self):
        self._heard, self._said = ssl.MemoryBIO(), ssl.MemoryBIO()
        context = ssl.create_default_context(cafile=CERTIFICATE)
        self._tls = context.wrap_bio(self._heard, self._said, server_hostname="localhost")

    async def open(self, server):
        """Connect without sending anything."""
        self.reader, self.writer = await asyncio.open_connection(server.host, server.port)
        return self

    def first_flight(self):
        """Return the first flight of the handshake."""
        with pytest.raises(ssl.SSLWantReadError):
            self._tls.do_handshake()
        return self._said.read()

    async def last_flight(self):
        """Return the last flight of the handshake, once the server has responded to the first."""
        while True:
            await self._listen()
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                continue
            return self._said.read()

    def encrypted(self, data):
        """Return application data as TLS records."""
        self._tls.write(data)
        return self._said.read()

    async def read(self):
        """Read until the server sends close_notify."""
        heard = []
        while not heard or heard[-1]:
            try:
                heard.append(self._tls.read(65_536))
            except ssl.SSLWantReadError:
                await self._listen()
        return b"".join(heard)

    async def _listen(self):
        heard = await self.reader.read(65_536)
        assert heard
        self._heard.write(heard)
