"""Serves `/livez` while a process without a node waits for the rescue of its deleted chain.

A supervisor with a liveness probe, such as the kubelet, would otherwise kill the process, and the
kernel would discard the open file.
"""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from http import HTTPStatus
from typing import Final

from bitnexus.node.api.http.listener import ListenError, listen
from bitnexus.node.api.messages.problems import ProblemKind, problem_reply, retryable_problem
from bitnexus.node.api.messages.reply import json_reply
from bitnexus.node.protocol.shapes import Health
from bitnexus.node.system.log import get_logger

_TIMEOUT_S: Final = 10.0
_READ_BYTES: Final = 1 << 16
_DETAIL: Final = "the node waits for the rescue of its deleted chain; try another node"

_log = get_logger("node")


@asynccontextmanager
async def serving_liveness(host: str, port: int, tls: ssl.SSLContext | None) -> AsyncIterator[None]:
    """Respond to `/livez` with 200 and to all other requests with 503, if the port is free."""
    try:
        listener = listen("HTTP", host, port)
    except ListenError as error:
        _log.error("liveness_not_served", error=str(error))
        yield
        return
    with closing(await asyncio.start_server(_respond, sock=listener, ssl=tls)):
        yield


async def _respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError, ValueError):  # ValueError: the line is too long
        async with asyncio.timeout(_TIMEOUT_S):
            writer.write(_response_to(await reader.readline()))
            # A close with an unread request body would reset the connection.
            while await reader.read(_READ_BYTES):
                pass


def _response_to(request_line: bytes) -> bytes:
    method, _, target = request_line.partition(b" ")
    if target.startswith((b"/livez ", b"/livez?")):
        reply = json_reply(HTTPStatus.OK, Health(status="live"))
    else:
        reply = problem_reply(retryable_problem(ProblemKind.UNAVAILABLE, _DETAIL))
    lines = [
        b"HTTP/1.1 %d %s" % (reply.status, HTTPStatus(reply.status).phrase.encode()),
        b"content-type: %s" % reply.content_type,
        b"content-length: %d" % len(reply.body),
        b"connection: close",
        *(b"%s: %s" % header for header in reply.headers),
    ]
    return b"\r\n".join([*lines, b"", b"" if method == b"HEAD" else reply.body])
