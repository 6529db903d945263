"""The server's TLS reads allocate memory for one record, regardless of the requested size."""

import ssl
import tracemalloc
from contextlib import suppress
from random import Random

import pytest

from bitnexus.node.api.http.tls import tls_context
from tests.node.access_stage import CERTIFICATE

REQUESTED = 256 << 10


@pytest.fixture
def ends():
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    trust = ssl.create_default_context(cafile=CERTIFICATE)
    client = trust.wrap_bio(down, up, server_hostname="127.0.0.1")
    server = tls_context(CERTIFICATE, None).wrap_bio(up, down, server_side=True)
    for end in (client, server) * 2:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return client, server


def test_a_small_request_needs_no_large_allocation(ends):
    client, server = ends
    client.write(b"request")
    tracemalloc.start()
    try:
        received = server.read(REQUESTED)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert b"request" == received
    assert peak < REQUESTED / 2


@pytest.mark.parametrize("size", [1_000, REQUESTED])
def test_reads_return_all_data_and_then_the_end(ends, size):
    client, server = ends
    client.write(sent := Random(1).randbytes(40_000))
    with suppress(ssl.SSLWantReadError):
        client.unwrap()
    assert 10 == server.read(10, first := bytearray(10))
    parts = list(iter(lambda: server.read(size), b""))
    assert sent == b"".join([first, *parts])
    assert max(map(len, parts)) <= size
