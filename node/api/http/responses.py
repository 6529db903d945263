"""Encodes HTTP responses, caching the header bytes that stay the same for one second."""

from email.utils import formatdate
from http import HTTPStatus
from typing import Final

from bitnexus.node.api.messages.reply import Reply
from bitnexus.node.protocol.problem_kinds import LEADER_HEADER, NODE_HEADER, PREFER_HEADER
from bitnexus.node.runtime.monitors.routing import RequestKind, RoutingView

CLOSE: Final = b"connection: close\r\n"
KEEP_ALIVE: Final = b"connection: keep-alive\r\n"
"""The header sent to HTTP/1.0 clients, whose connections close by default."""
CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"

_CACHE_CONTROL: Final = b"cache-control"
_NO_STORE: Final = b"cache-control: no-store\r\n"
"""The default Cache-Control header, because the next block can change any response."""
_STATUS_LINES: Final = {
    int(status): f"HTTP/1.1 {status.value} {status.phrase}\r\n".encode("ascii")
    for status in HTTPStatus
}


class ResponseEncoder:
    """Encodes HTTP responses. The server must call `set_time` once per second."""

    def __init__(self) -> None:
        self._second = 0
        self._common = b""
        self._heads: dict[tuple[int, bytes, bytes], bytes] = {}
        self._view: RoutingView | None = None
        self._routing_fields: list[bytes] = []

    def set_time(self, now_s: float) -> None:
        """Set the time for the Date header."""
        if int(now_s) == self._second:
            return
        self._second = int(now_s)
        date = formatdate(now_s, usegmt=True).encode("ascii")
        self._common = b"date: %b\r\nx-content-type-options: nosniff\r\n" % date
        self._heads.clear()

    def routing_fields(self, view: RoutingView, kind: RequestKind) -> bytes:
        """Return the encoded header fields that name this node and the preferred nodes."""
        if view is not self._view:
            self._view = view
            self._routing_fields = [_encode_routing(view, each) for each in RequestKind]
        return self._routing_fields[kind]

    def encode(self, reply: Reply, fields: bytes, request_id: bytes) -> bytes:
        """Encode a complete response. `fields` are extra encoded header fields, such as CLOSE."""
        body, kind = reply.body, (reply.status, reply.content_type, fields)
        head = self._make_head(reply, fields) if reply.headers else self._heads.get(kind)
        if head is None:
            head = self._heads[kind] = self._make_head(reply, fields)
        return b"%b%d\r\nx-request-id: %b\r\n\r\n%b" % (head, len(body), request_id, body)

    def encode_start(self, headers: tuple[tuple[bytes, bytes], ...], fields: bytes) -> bytes:
        """Encode the status line and header fields of a streaming response."""
        own = b"".join(b"%b: %b\r\n" % field for field in headers)
        return b"%b%b%b%b\r\n" % (_STATUS_LINES[HTTPStatus.OK], self._common, fields, own)

    def _make_head(self, reply: Reply, fields: bytes) -> bytes:
        """Encode the response head up to the value of Content-Length."""
        own = b"".join(b"%b: %b\r\n" % field for field in reply.headers)
        if not any(name == _CACHE_CONTROL for name, _ in reply.headers):
            own += _NO_STORE
        status = _STATUS_LINES[reply.status]
        content_type = reply.content_type
        return b"%b%b%b%bcontent-type: %b\r\ncontent-length: " % (
            status,
            self._common,
            fields,
            own,
            content_type,
        )


def _encode_routing(view: RoutingView, kind: RequestKind) -> bytes:
    is_for_leader = kind is RequestKind.WRITE and view.wants_all_writes
    fields = {
        NODE_HEADER: view.node,
        PREFER_HEADER: ", ".join(view.preferred(kind)),
        LEADER_HEADER: "true" if is_for_leader else "",
    }
    return "".join(f"{name}: {value}\r\n" for name, value in fields.items() if value).encode()
