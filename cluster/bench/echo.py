"""A minimal HTTP server on uvloop, for measuring the cost of HTTP alone.

It parses only request boundaries and responds with a body of the size of a receipt. Run it with
`python -m bitnexus.cluster.bench.echo`. It prints its port and exits when stdin is closed.
"""

from __future__ import annotations

import asyncio
from functools import lru_cache
from typing import Final

import uvloop

from bitnexus.cluster.bench.processes import end_with_standard_input, print_json
from bitnexus.node.api.http.listener import Acceptor, listen

_HEAD_END: Final = b"\r\n\r\n"
_LENGTH: Final = b"\r\ncontent-length:"
_BODY: Final = b'"' + b"0" * 230 + b'"'
_RESPONSE: Final = (
    b"HTTP/1.1 201 Created\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n%b"
    % (len(_BODY), _BODY)
)


class Echo(asyncio.Protocol):
    def __init__(self) -> None:
        self._parts = b""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override] # always a socket
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        data = self._parts + data
        while True:
            head, end, rest = data.partition(_HEAD_END)
            size = body_bytes(head) if end else 0
            if not end or len(rest) < size:
                break
            self.transport.write(_RESPONSE)
            data = rest[size:]
        self._parts = data


@lru_cache
def body_bytes(head: bytes) -> int:
    """Return the Content-Length of a request head. Cached because clients repeat the same head."""
    value = head.lower().partition(_LENGTH)[2].partition(b"\r\n")[0]
    return int(value or b"0")


async def _serve() -> None:
    listener = listen("HTTP", "127.0.0.1", 0)
    Acceptor(listener, lambda _: Echo())
    print_json(listener.getsockname()[1])
    await asyncio.Event().wait()


def main() -> None:
    end_with_standard_input()
    uvloop.run(_serve())


if __name__ == "__main__":
    main()
