"""An HTTP proxy that loses, forges and confuses responses, and checks the use of its connections.

The proxy is faulty but honest: it forwards no request for which it sends a status that HTTP defines
as not processed, and it never invents a definite statement of a node.
"""

import asyncio
import json
import re
import ssl
from collections import deque
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from time import monotonic
from urllib.parse import unquote

from bitnexus import id_to_uuid
from tests.stream_server import stream_server

FAULTS = (
    *("drop_request", "drop_response", "silence", "delay", "truncate", "duplicate"),
    *("status", "swap", "narrow_token", "fail_items", "hurry"),
)
NOT_PROCESSED = (400, 401, 405, 407, 411, 413, 414, 415, 421, 426, 431)
COMMON_STATUSES = (200, 201, 204, 302, 307, 403, 404, 409, 422, 429, 502, 504, 520, 524)
UNKNOWN = {"type": "urn:bitnexus:problem:unknown", "title": "", "status": 503, "detail": "planted"}
BROKEN = (OSError, asyncio.IncompleteReadError)


@dataclass(frozen=True)
class Message:
    """A request or a response. `head` has no Content-Length and no final empty line."""

    head: bytes
    body: bytes

    def __bytes__(self):
        return b"%b\r\ncontent-length: %d\r\n\r\n%b" % (self.head, len(self.body), self.body)

    @property
    def line(self):
        return self.head.partition(b"\r\n")[0].decode()


@dataclass(frozen=True)
class Arrival:
    """A request for a ledger route, on its way to the node at `port`."""

    port: int
    subjects: set


class Connection:
    """A client's connection to the proxy of one node."""

    def __init__(self, reader, writer, node_port):
        self.reader, self.writer, self.node_port = reader, writer, node_port
        self.upstream = None
        self.is_idle, self.is_forgotten, self.has_swapped = True, False, False


class Proxy:
    """Listens for each node with and without TLS. `report` receives a client's violations."""

    def __init__(self, nodes, *, report, trace, checks_connections):
        self.urls = {"http": [], "https": []}
        self.random, self.faults, self.rate = None, (), 0
        self.forgotten_requests = 0
        """The number of requests that arrived on forgotten connections."""
        self.hanging = {}
        """For a node's port, a part of the paths to which the node never responds."""
        self.delays = {}
        """For a node's port, a function from the node's response time to an additional delay."""
        self.unavailable = []
        """The bodies of the requests to which a node has responded with 503."""
        self.arrivals, self.accepted, self.slowest_s = [], 0, 0
        self._nodes, self._report, self._trace = nodes, report, trace
        self._checks_connections = checks_connections
        self._tls = ssl.create_default_context(cafile=nodes.ca_file)
        self._connections = set()
        self._responses = deque(maxlen=30)
        """Recent results and declines, each with the subjects of its request."""
        self._barrier = None

    @asynccontextmanager
    async def listening(self):
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self._nodes.key_pair)
        async with AsyncExitStack() as stack:
            for port in self._nodes.ports:
                for scheme, context in ("http", None), ("https", tls):
                    serving = stream_server(partial(self._serve, port), ssl=context, backlog=1024)
                    server = await stack.enter_async_context(serving)
                    own_port = server.sockets[0].getsockname()[1]
                    self.urls[scheme].append(f"{scheme}://127.0.0.1:{own_port}")
            yield self

    def gather(self, count):
        """Delay the next `count` requests until all have arrived, each on its own connection."""
        self._barrier = asyncio.Barrier(count)

    def forget_idle(self):
        """Silently discard all further requests on the connections that are idle now."""
        self.forgotten_requests = 0
        for connection in self._connections:
            connection.is_forgotten = connection.is_idle

    async def _serve(self, node_port, reader, writer):
        connection = Connection(reader, writer, node_port)
        self._connections.add(connection)
        self.accepted += 1
        try:
            with suppress(*BROKEN):
                while await self._exchange(connection, await read_message(reader)):
                    connection.is_idle = True
        finally:
            self._connections.remove(connection)
            writer.transport.abort()
            if connection.upstream is not None:
                connection.upstream[1].transport.abort()

    async def _exchange(self, connection, request):
        """Handle one request. Return False to close the connection."""
        connection.is_idle = False
        if connection.has_swapped and self._checks_connections:
            self._report(f"the client reused a connection after a swapped response: {request.line}")
        if connection.is_forgotten:
            self.forgotten_requests += 1
            self._trace(f"proxy {connection.node_port}: forgotten: {request.line}")
            return await ignore(connection)
        port = connection.node_port
        if "/ledger/" in request.line:
            self.arrivals.append(Arrival(port, subjects(request)))
        if port in self.hanging and self.hanging[port] in request.line:
            self._trace(f"proxy {port}: hanging: {request.line}")
            return await ignore(connection)
        if (barrier := self._barrier) is not None and "/ledger/" in request.line:
            await barrier.wait()
            self._barrier = None
        is_faulty = self.faults and self.random.random() < self.rate
        fault = self.random.choice(self.faults) if is_faulty else "forward"
        self._trace(f"proxy {connection.node_port}: {fault}: {request.line}")
        if fault == "drop_request":
            return False
        if fault == "status":
            return await self._send_status(connection, request)
        if fault == "narrow_token" and request.body:
            tokens = self._nodes.token.encode(), self._nodes.narrow_token.encode()
            request = Message(request.head.replace(*tokens), request.body)
        if fault == "hurry":
            head = re.sub(rb"timeout_ms=\d+", b"timeout_ms=1", request.head)
            request = Message(head, request.body)
        began = monotonic()
        response = await self._forward(connection, request)
        if port in self.delays:
            await asyncio.sleep(self.delays[port](monotonic() - began))
        self.slowest_s = max(self.slowest_s, monotonic() - began)
        return await self._respond(connection, request, response, fault)

    async def _respond(self, connection, request, response, fault):
        data = bytes(response)
        match fault:
            case "drop_response":
                return False
            case "silence":
                return await ignore(connection)
            case "delay":
                await asyncio.sleep(self.random.uniform(0, 0.4))
            case "truncate":
                connection.writer.write(data[: self.random.randrange(len(data))])
                return False
            case "duplicate":
                data *= 2
            case "swap" if (other := self._foreign_response(request)) is not None:
                data, connection.has_swapped = bytes(other), True
            case "fail_items" if response.body.startswith(b'{"results"'):
                data = bytes(self._with_failed_items(request, response))
        connection.writer.write(data)
        return True

    async def _forward(self, connection, request):
        if connection.upstream is None:
            address = "127.0.0.1", connection.node_port
            connection.upstream = await asyncio.open_connection(*address, ssl=self._tls)
        reader, writer = connection.upstream
        writer.write(bytes(request))
        response = await read_message(reader)
        if response.line.split()[1] == "503":
            self.unavailable.append(request.body)
        if vars(connection.reader)["_buffer"]:  # StreamReader has no public way to peek
            self._report(f"the client sent more bytes before the response to {request.line}")
        is_named = response.line.split()[1] < "300" or re.search(
            rb'problem:declined|"results"', response.body
        )
        if is_named and b'"accounts":[]' not in response.body and (about := subjects(request)):
            self._responses.append((about, response))
        return response

    async def _send_status(self, connection, request):
        status = self.random.choice([*COMMON_STATUSES, *self.random.sample(range(200, 600), 10)])
        if status not in NOT_PROCESSED:
            await self._forward(connection, request)
        problem = {"type": "about:blank", "title": "Error", "status": status, "detail": "gateway"}
        body = self.random.choice([b"", b"<html>Error</html>", b"{}", json.dumps(problem).encode()])
        self._trace(f"proxy {connection.node_port}: status {status} {body}")
        response = Message(b"HTTP/1.1 %d Proxy" % status, b"" if status in {204, 304} else body)
        connection.writer.write(bytes(response))
        return True

    def _foreign_response(self, request):
        """Return the response to a request with other subjects, or None if there is none.

        Half of them lack the request id, as from an older node, so that only the body differs.
        """
        own = subjects(request)
        others = [response for about, response in self._responses if own.isdisjoint(about)]
        if not (own and others):
            return None
        other = self.random.choice(others)
        without_id = Message(re.sub(rb"(?i)\r\nx-request-id:[^\r]*", b"", other.head), other.body)
        return self.random.choice([other, without_id])

    def _with_failed_items(self, request, response):
        """Report some outcomes as unknown, which is always true. Release 0.13 kept the status."""
        if re.search(rb'"atomic":\s*(true|\[)|"groups"', request.body):
            return response
        document = json.loads(response.body)
        document["results"] = [
            {"id": one["id"], "status": "failed", "problem": UNKNOWN}
            if self.random.random() < 0.4
            else one
            for one in document["results"]
        ]
        return Message(response.head, json.dumps(document).encode())


def subjects(request):
    """Return the UUIDs of a write, or the UUID or the accounts of a read."""
    if request.body:
        names = re.findall(r'"id":\s*"([^"]+)"', request.body.decode())
    else:
        names = re.findall(r"shop:[\w:-]+|[0-9a-f-]{36}", unquote(request.line))
    return {id_to_uuid(name) for name in names}


async def read_message(reader):
    lines, body = (await reader.readuntil(b"\r\n\r\n"))[:-4].split(b"\r\n"), b""
    for line in list(lines):
        name, _, value = line.lower().partition(b":")
        if name == b"content-length":
            body = await reader.readexactly(int(value))
            lines.remove(line)
        elif name == b"transfer-encoding":
            while size := int(await reader.readline(), 16):
                body += (await reader.readexactly(size + 2))[:-2]
            await reader.readline()
            lines.remove(line)
    return Message(b"\r\n".join(lines), body)


async def ignore(connection):
    """Send nothing until the client closes the connection."""
    await connection.reader.read()
    return False
