"""The response objects that handlers return."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

import msgspec

type Write = Callable[[bytes], Awaitable[None]]

JSON: Final = b"application/json"
PROBLEM_JSON: Final = b"application/problem+json"

_JSON_ENCODER: Final = msgspec.json.Encoder()


class Reply(msgspec.Struct, frozen=True):
    """A complete response. `headers` excludes Content-Type and Content-Length."""

    status: int
    body: bytes
    content_type: bytes = JSON
    headers: tuple[tuple[bytes, bytes], ...] = ()


@dataclass(frozen=True, slots=True)
class StreamReply:
    """A streaming response. `run` writes the body and returns when the stream ends."""

    headers: tuple[tuple[bytes, bytes], ...]
    run: Callable[[Write], Awaitable[None]] | None
    """The function that writes the body, or None for a HEAD request."""
    close: Callable[[], None] = lambda: None
    """Releases the stream's resources. The server calls it once, even if `run` was never called."""


def encode_json(value: msgspec.Struct) -> bytes:
    """Encode a struct as JSON."""
    return _JSON_ENCODER.encode(value)


def json_reply(status: int, value: msgspec.Struct) -> Reply:
    """Build a response with a struct as its JSON body."""
    return Reply(status, _JSON_ENCODER.encode(value))
