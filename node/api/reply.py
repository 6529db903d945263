"""Answers as handlers make them: a status, a body and its type. Relies on msgspec for JSON."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    Write = Callable[[bytes], Awaitable[None]]

JSON: Final = b"application/json"
PROBLEM_JSON: Final = b"application/problem+json"

_JSON_ENCODER: Final = msgspec.json.Encoder()


class Reply(msgspec.Struct, frozen=True):
    """A complete answer. `headers` are those beside Content-Type and Content-Length."""

    status: int
    body: bytes
    content_type: bytes = JSON
    headers: tuple[tuple[bytes, bytes], ...] = ()


@dataclass(frozen=True, slots=True)
class StreamReply:
    """An answer that is sent as it is made. `run` writes it, and returns at its end."""

    headers: tuple[tuple[bytes, bytes], ...]
    run: Callable[[Write], Awaitable[None]] | None
    """None for HEAD."""
    close: Callable[[], None] = lambda: None
    """Releases its resources. The server calls it once, even if `run` was never called."""


def encode_json(value: msgspec.Struct) -> bytes:
    """Encode a shape."""
    return _JSON_ENCODER.encode(value)


def json_reply(status: int, value: msgspec.Struct) -> Reply:
    """Return a shape as an answer."""
    return Reply(status, _JSON_ENCODER.encode(value))
