"""Reads one HTTP/1.1 request or response of limited size from an asyncio stream."""

import asyncio
from typing import Final

import httptools

MAX_MESSAGE_BYTES: Final = 96 << 10
"""The limit on headers and body together. It allows for the largest head and its proof."""


class TooLargeError(ValueError):
    """An HTTP message exceeds `MAX_MESSAGE_BYTES`."""


class Message:
    """The parts of an HTTP message, which httptools passes to the `on_` methods."""

    def __init__(self) -> None:
        self.target = b""
        self.body = bytearray()
        self.is_complete = False
        self.has_length = False

    def on_message_begin(self) -> None:
        """Reject a pipelined message. httptools reports the exception as a parser error."""
        if self.is_complete:
            raise ValueError("pipelining is not supported")

    def on_url(self, part: bytes) -> None:
        """Collect the request target."""
        self.target += part

    def on_header(self, name: bytes, _value: bytes) -> None:
        """Note whether the message states where its body ends."""
        self.has_length |= name.lower() in {b"content-length", b"transfer-encoding"}

    def on_body(self, part: bytes) -> None:
        """Collect the body."""
        self.body += part

    def on_message_complete(self) -> None:
        """Note the end of the message."""
        self.is_complete = True

    async def read(
        self,
        reader: asyncio.StreamReader,
        parser: httptools.HttpRequestParser | httptools.HttpResponseParser,
    ) -> None:
        """Feed this message's parser until the message or the stream ends. Raises ValueError."""
        left = MAX_MESSAGE_BYTES
        while not self.is_complete and (part := await reader.read(left + 1)):
            left -= len(part)
            if left < 0:
                raise TooLargeError(f"the message is larger than {MAX_MESSAGE_BYTES} bytes")
            try:
                parser.feed_data(part)
            except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
                raise ValueError("the message is not valid HTTP/1.1") from error
