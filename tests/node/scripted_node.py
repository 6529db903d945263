"""A minimal HTTP/1.1 server that responds from a script, for tests of client retries.

Each step handles one request. It sends a status, headers and a body, or closes the connection.
"""

import asyncio
import json
import uuid
from dataclasses import dataclass, field
from typing import Any

from bitnexus.node.client.policy.failover import Nodes
from tests.stream_server import stream_server

ID = uuid.UUID("0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162")


@dataclass(frozen=True)
class Answer:
    """A step that sends a response. The body is JSON unless it is given as bytes."""

    status: int
    body: Any = b""
    headers: dict[str, str] = field(default_factory=dict)


class HangUp:
    """A step that closes the connection once the request is read."""


class Silence:
    """A step that never responds."""


@dataclass(frozen=True)
class Seen:
    """A received request."""

    method: str
    target: str
    body: bytes
    request_id: str = field(default="", compare=False)

    @property
    def json(self):
        """The decoded JSON body."""
        return json.loads(self.body)

    @property
    def query(self):
        """The parameters."""
        query = self.target.partition("?")[2]
        return dict(part.split("=") for part in query.split("&") if part)


type Step = Answer | HangUp | Silence
SCRIPTED_URLS = set()
"""The running scripted nodes. `conftest` turns the client's cluster check off for these URLs."""


class ScriptedNode:
    """An async context manager that listens on a free port. A step may be a request callback."""

    def __init__(self, *script):
        self._script = list(script)
        self.seen = []
        self.url = ""

    async def __aenter__(self):
        self._serving = stream_server(self._serve)
        self._server = await self._serving.__aenter__()
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        SCRIPTED_URLS.add(self.url)
        return self

    async def __aexit__(self, kind, error, trace):
        SCRIPTED_URLS.discard(self.url)
        await self._serving.__aexit__(kind, error, trace)
        assert kind is not None or not self._script, "steps are left over"

    async def _serve(self, reader, writer):
        while head := await _read_head(reader):
            request_line, *lines = head.decode("ascii").split("\r\n")
            headers = dict(line.lower().split(": ", 1) for line in lines if line)
            body = await reader.readexactly(int(headers.get("content-length", "0")))
            method, target, _ = request_line.split(" ")
            if target == "/livez":  # the client's probe before it sends a change
                writer.write(_encode(Answer(200)))
                continue
            self.seen.append(Seen(method, target, body, headers.get("x-request-id", "")))
            step = self._script.pop(0)
            if not isinstance(step, Answer | HangUp | Silence):
                step = step(self.seen[-1])
            if isinstance(step, HangUp):
                break
            if isinstance(step, Answer):
                writer.write(_encode(step))
        writer.close()


async def _read_head(reader):
    try:
        return await reader.readuntil(b"\r\n\r\n")
    except asyncio.IncompleteReadError, ConnectionResetError:
        return b""


def _encode(answer):
    is_raw = isinstance(answer.body, bytes)
    body = answer.body if is_raw else json.dumps(answer.body).encode()
    headers = {"content-length": str(len(body)), **answer.headers}
    lines = [f"HTTP/1.1 {answer.status} X", *(f"{name}: {text}" for name, text in headers.items())]
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + body


def receipt_for(identifier):
    """A receipt as a node sends it."""
    return {
        "id": identifier,
        "index": 1,
        "position": 0,
        "block_hash": "ab" * 32,
        "timestamp": "2023-11-14T22:13:21.000000Z",
    }


def committed(seen):
    """Return the receipt response for a single submit."""
    return Answer(201, receipt_for(seen.json["id"]))


def problem(status, name, **members):
    """Return a response with problem details."""
    body = {
        "type": f"urn:bitnexus:problem:{name}",
        "title": name,
        "status": status,
        "detail": f"scripted {name}",
        **members,
    }
    return Answer(status, body, {"content-type": "application/problem+json"})


UNKNOWN = problem(503, "unknown")
FULL = problem(429, "queue-full", retry_after_s=60)


def of_each(*make, status):
    """Return a step that responds to a batch by applying one function to each id."""

    def answer(seen):
        ids = [transaction["id"] for transaction in seen.json["transactions"]]
        return Answer(
            status, {"receipts": [one(text) for one, text in zip(make, ids, strict=True)]}
        )

    return answer


def refused(status, name):
    """Make the problem of one transaction of a batch."""
    pause = {"retry_after_s": 1} if status == 429 else {}
    return lambda identifier: {**problem(status, name, **pause).body, "id": identifier}


def record(client, **changes):
    return client.record_transaction(
        **{"user_id": "alice", "kind": "deposit", "payload": {"amount": 5}, **changes}
    )


def start_at(client, node):
    """Make a client forget its failures and hints, and send its next call to an address."""
    http = getattr(client, "_client", client)._session.http
    http.nodes = Nodes(http.urls, http.nodes.random)
    http.nodes.current = node


def watch_pauses(client):
    """Skip the client's pauses, and return a list that records their durations."""
    pauses, http = [], client._session.http
    run = http.run

    def run_without_pauses(call, *arguments, **options):
        def pause_s(now):
            seconds = type(call).pause_s(call, now)
            if call._open() or not 0 < seconds < float("inf"):
                return seconds
            pauses.append(round(seconds + now - max(a.ended for a in call.attempts), 3))
            for attempt in call.attempts:  # as if the pause had passed
                attempt.retry_at -= seconds
            return 0

        call.pause_s = pause_s
        return run(call, *arguments, **options)

    http.run = run_without_pauses
    return pauses


REMOVED = Answer(200, {"index": 3, "block_hash": "ab" * 32, "members": []})
