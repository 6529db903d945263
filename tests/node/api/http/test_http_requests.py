"""Request parsing: the request line, headers, chunked bodies and routing."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bitnexus.node.api.http.authentication import Authentication
from bitnexus.node.api.http.parser import (
    MAX_HEAD_BYTES,
    ChunkedBody,
    RequestLine,
    parse_fields,
    parse_line,
)
from bitnexus.node.api.http.routing import Router
from bitnexus.node.api.messages.problems import ProblemError
from bitnexus.node.api.routes import ROUTES

LEDGER = b"/api/v1/ledger"


@pytest.mark.parametrize(
    ("target", "path", "query", "authority"),
    [
        (b"/", b"/", b"", None),
        (b"/a?b=c&d", b"/a", b"b=c&d", None),
        (b"/a?b?c#d", b"/a", b"b?c", None),
        (b"//a/b", b"//a/b", b"", None),
        (b"*", b"*", b"", None),
        (b"http://a.example:1/b?c", b"/b", b"c", b"a.example:1"),
        (b"HTTPS://a.example", b"/", b"", b"a.example"),
        (b"http://a.example?b", b"/", b"b", b"a.example"),
    ],
)
def test_request_line_is_parsed(target, path, query, authority):
    expected = RequestLine("GET", path, query, authority, is_http_1_0=False)
    assert expected == parse_line(b"GET " + target + b" HTTP/1.1")


@pytest.mark.parametrize(
    ("line", "status"),
    [
        (b"", 400),
        (b"GET /", 400),
        (b"GET  / HTTP/1.1", 400),
        (b"GET / HTTP/1.1 ", 400),
        (b"GET / HTTP/1.1\n", 400),
        (b"GET / HTTP/11", 400),
        (b"get / HTTP/1.1", 400),
        (b"GET /\t HTTP/1.1", 400),
        (b"GET /\xe9 HTTP/1.1", 400),
        (b"CONNECT a:1 HTTP/1.1", 501),
        (b"GET / HTTP/2.0", 505),
    ],
)
def test_invalid_request_line_is_refused(line, status):
    with pytest.raises(ProblemError) as caught:
        parse_line(line)
    assert status == caught.value.problem.status


def test_headers_determine_how_a_request_is_read():
    fields = parse_fields(
        b"\r\nHOST: a\r\nContent-Length: 5\r\nConnection: Upgrade , Close\r\nConnection: x\r\n"
        b"Upgrade: h2c\r\n\r\n"
    )
    assert (5, False, {b"upgrade", b"close", b"x"}) == (
        fields.body_bytes,
        fields.is_chunked,
        fields.connection,
    )
    assert ([b"a"], []) == (fields.values(b"host"), fields.values(b"accept"))
    assert parse_fields(b"\r\nTransfer-Encoding: Chunked\r\n\r\n").is_chunked


def test_equal_queries_are_one_object():
    """Equal requests are recognized by this identity and executed together."""
    router = Router(ROUTES)
    lines = [b"GET %b/receipts/%d?timeout_ms=5 HTTP/1.1" % (LEDGER, number) for number in (1, 2)]
    first, second = (router.find(parse_line(line)) for line in lines)
    assert first.query is second.query


def chunked(chunks, extension=b"", trailer=b""):
    """Return a body in chunked encoding."""
    framed = b"".join(b"%x%b\r\n%b\r\n" % (len(one), extension, one) for one in chunks if one)
    return framed + b"0\r\n" + trailer + b"\r\n"


@given(
    st.lists(st.binary(max_size=40), max_size=8),
    st.integers(1, 50),
    st.sampled_from([b"", b";a", b' ; a="b"']),
    st.sampled_from([b"", b"A: b\r\n", b"A: b\r\nC: d\r\n"]),
)
def test_chunks_are_reassembled_and_following_bytes_are_left_unread(
    chunks, piece_bytes, extension, trailer
):
    body, data = ChunkedBody(1_000), bytearray()
    sent = chunked(chunks, extension, trailer) + b"GET / "
    for at in range(0, len(sent), piece_bytes):
        data += sent[at : at + piece_bytes]
        if not body.is_complete:
            del data[: body.take(data)]
    assert (True, b"".join(chunks), b"GET / ") == (body.is_complete, body.body, bytes(data))


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"\r\n", 400),
        (b"x\r\n", 400),
        (b"-1\r\n", 400),
        (b"1 1\r\n", 400),
        (b"1" * 17 + b"\r\n", 400),
        (b"1\r\nab", 400),
        (b"1\r\na\n", 400),
        (b"0\r\nA : b\r\n\r\n", 400),
        (b"0\r\nA: b\n\r\n\r\n", 400),
        (b"11\r\n", 413),
        (b"10\r\n" + bytes(16) + b"\r\n1\r\n", 413),
        (b"1;" + b"x" * MAX_HEAD_BYTES, 431),
        (b"0\r\n" + b"x" * MAX_HEAD_BYTES, 431),
        ((b"1;" + b"x" * 9_000 + b"\r\na\r\n") * 9, 431),
    ],
)
def test_invalid_chunked_encoding_is_refused_as_early_as_possible(data, status):
    with pytest.raises(ProblemError) as caught:
        ChunkedBody(16).take(data)
    assert status == caught.value.problem.status


@pytest.mark.parametrize(
    ("listening_on", "has_clients", "host", "is_confirmed"),
    [
        ("127.0.0.1", False, b"localhost:8001", True),
        ("127.0.0.1", False, b"LOCALHOST", True),
        ("127.0.0.1", False, b"127.8.7.6:1", True),
        ("127.0.0.1", False, b"[::1]", True),
        ("127.0.0.1", False, b"", False),
        ("127.0.0.1", False, b"localhost.evil.example", False),
        ("127.0.0.1", False, b"127.0.0.1.evil.example", False),
        ("127.0.0.1", False, b"localhost@evil.example", False),
        ("127.0.0.1", False, b"ledger.example", False),
        ("127.0.0.1", False, b"Allowed.example:443", True),
        ("127.0.0.1", False, b"allowed.example.evil", False),
        ("127.0.0.1", True, b"ledger.example", True),
        ("127.0.0.1", True, b"a@b", False),
        ("0.0.0.0", False, b"ledger.example", True),  # noqa: S104 - the case of insecure_http
    ],
)
def test_a_public_name_is_allowed_or_guarded_by_tokens(
    listening_on, has_clients, host, is_confirmed
):
    """A page that uses DNS rebinding has neither an allowed name nor a token."""
    authentication = Authentication(
        listening_on,
        allowed_hosts=["allowed.example"],
        clients=lambda: {} if has_clients else None,
    )
    refusal = authentication.host_rejection(parse_fields(b"\r\nHost: %b\r\n\r\n" % host))
    assert is_confirmed == (refusal is None)
