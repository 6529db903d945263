"""A probe reads a bounded amount from an untrusted server."""

import socket
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from bitnexus.node.peers.probe import probe

CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"


def probe_of(response, max_bytes):
    """Return the body that a probe reads from a server that sends `response`."""
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:

        def respond():
            with server.accept()[0] as connection, suppress(OSError):
                connection.recv(4096)
                connection.sendall(response)

        pool.submit(respond)
        address = f"127.0.0.1:{server.getsockname()[1]}"
        return probe("http", address, "/", timeout_s=60, max_bytes=max_bytes).body


@pytest.mark.parametrize(("max_bytes", "body"), [(3, b"abc"), (100, b"abcd")])
def test_chunked_body_is_read_up_to_the_limit(max_bytes, body):
    assert body == probe_of(CHUNKED + b"2\r\nab\r\n2\r\ncd\r\n0\r\n\r\n", max_bytes)


def test_negative_chunk_size_does_not_lift_the_limit():
    response = CHUNKED + b"-1\r\n" + bytes(16 << 20)
    tracemalloc.start()
    try:
        with pytest.raises(OSError):  # noqa: PT011 - the message depends on the Python version
            probe_of(response, 100)
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()
