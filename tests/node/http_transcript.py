"""Sends raw requests to a server and records a transcript of the responses."""

import asyncio
import re
import ssl
from contextlib import asynccontextmanager

from bitnexus.consensus.block import encode_transaction
from tests.node.access_stage import CERTIFICATE, bearer, credentials_in
from tests.node.fake_ledger import FakeNode
from tests.node.http_cases import HOST, KEPT, get
from tests.node.http_line import let_pass
from tests.support.http_servers import http_api

LATE_S = 31
PROBE = (b"Connection: close", b"X-Probe: 1")
ON_EVERY_ANSWER = ("date", "cache-control: no-store", "x-content-type-options", "x-request-id")
"""Headers that are omitted from transcripts because every response has them."""
ROUTING = ("bitnexus-node", "bitnexus-prefer", "bitnexus-leader")


def played_node():
    """A node with the same few blocks each time."""
    node = FakeNode()
    rows = [("alice", {"amount": 5}), ("alice", "€"), ("b/o b+é", [1, 2.5, None])]
    for number, (user, payload) in enumerate(rows):
        identifier = bytes.fromhex(KEPT.decode().replace("-", ""))[:-1] + bytes([number + 1])
        raw = encode_transaction(
            transaction_id=identifier, user_id=user, kind="deposit", payload=payload
        )
        node.seal([raw])
    return node


@asynccontextmanager
async def serving(case, folder):
    """Serve a node that is configured for `case`."""
    node = played_node()
    case.arrange(node)
    credentials = None
    if case.token is not None:
        credentials = credentials_in(folder, CERTIFICATE if case.tls else None)
    async with http_api(node, credentials=credentials) as server:
        yield server


class Client:
    """One connection and the data received on it."""

    def __init__(self, server, case):
        self._server = server
        self._case = case

    async def play(self):
        """Send all parts and return the transcript, whose last line is the connection's state."""
        case, server = self._case, self._server
        tls = ssl.create_default_context(cafile=CERTIFICATE) if case.tls else None
        name = "localhost" if case.tls else None
        self._reader, self._writer = await asyncio.open_connection(
            server.host, server.port, ssl=tls, server_hostname=name, limit=1 << 20
        )
        try:
            for part in case.sends:
                self._writer.write(self._with_token(part))
                await self._let_read()
            if case.late:
                let_pass(server, LATE_S)
            is_head = case.sends[0].startswith(b"HEAD")
            answers = []
            try:
                while len(answers) < case.answers:
                    answers.append(await self._answer(is_head=is_head))
            except asyncio.IncompleteReadError, ConnectionError:
                return "\n\n".join([*answers, "-- closed without an answer"])
            return "\n\n".join([*answers, await self._end()])
        finally:
            self._writer.transport.abort()

    def _with_token(self, part):
        if not self._case.token:
            return part
        shown = f"\r\nAuthorization: {bearer(self._case.token)['authorization']}".encode()
        return re.sub(rb"(HTTP/1\.\d)(?=\r\n)", lambda match: match[1] + shown, part)

    async def _let_read(self):
        """Wait until the server has read what was sent."""
        if self._case.tls or (len(self._case.sends) == 1 and not self._case.late):
            return
        reader, writer = await asyncio.open_connection(self._server.host, self._server.port)
        writer.write(get(b"/livez", *PROBE))
        await reader.read()
        writer.close()

    async def _answer(self, *, is_head=False):
        """Read one response to its end, or to the case's `until` marker."""
        head = (await self._reader.readuntil(b"\r\n\r\n")).decode("latin-1")
        status, *fields = head.rstrip().split("\r\n")
        status = status[: len("HTTP/1.1 200")]  # reason phrases differ between Python versions
        omitted = ON_EVERY_ANSWER + ROUTING
        kept = sorted(field for field in fields if not field.lower().startswith(omitted))
        if status.endswith(" 100"):
            return "\n".join([status, await self._answer()])
        body = b"" if is_head else await self._body(head.lower())
        if self._case.any_body:
            kept = [one for one in kept if not one.startswith("content-length")]
            body = b"(any)"
        return "\n".join([status, *kept, "", body.decode("utf-8", "replace")]).rstrip()

    async def _body(self, head):
        length = re.search(r"\ncontent-length: (\d+)", head)
        if length is not None:
            return await self._reader.readexactly(int(length[1]))
        if self._case.until:
            body = await self._reader.readuntil(self._case.until)
            return re.sub(rb"(?:^|\r\n)[0-9a-f]+\r\n", b"", body)  # chunk boundaries do not matter
        if "transfer-encoding: chunked" not in head:
            return await self._reader.read()
        body = b""
        while size := int(await self._reader.readline(), 16):
            body += (await self._reader.readexactly(size + 2))[:-2]
        await self._reader.readexactly(2)
        return body

    async def _end(self):
        """Report whether the connection accepts another request, and any extra data received."""
        if self._case.until:
            return "-- left"
        self._writer.write(self._with_token(get(b"/livez", *PROBE)))
        try:
            rest = await self._reader.read()
        except ConnectionError:
            return "-- reset"
        if rest.startswith(b"HTTP/1.1 200") and rest.endswith(b'{"status":"live"}'):
            return "-- open"
        return f"-- closed {rest!r}" if rest else "-- closed"


async def status_of(server, method, path, token=""):
    """Return the status and the allowed methods for a minimal request."""
    reader, writer = await asyncio.open_connection(server.host, server.port)
    fields = [HOST, b"Connection: close"]
    if token:
        fields.append(f"Authorization: Bearer {token}".encode())
    writer.write(b"\r\n".join([f"{method} {path} HTTP/1.1".encode(), *fields, b"", b""]))
    head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
    writer.transport.abort()
    allowed = re.search(r"(?i)\nallow: (.*?)\r", head)
    others = [] if allowed is None else sorted({*allowed[1].split(", ")} - {"OPTIONS"})
    allow = " " + ",".join(others) if others else ""
    return head.split(" ")[1] + allow
