"""The client's HTTP layer against nodes, proxies and broken connections."""

import asyncio
import urllib.parse
from contextlib import asynccontextmanager, closing, suppress

import pytest

from bitnexus.node.client.calls.arguments import path_segment
from bitnexus.node.client.policy.failover import Attempt
from bitnexus.node.client.policy.messages import ConnectError, ReadError, Request
from bitnexus.node.client.policy.urls import origin_of, quote
from tests.node.client.bare_transport import send_once, transport
from tests.node.nowhere import NOWHERE
from tests.stream_server import stream_server

pytestmark = pytest.mark.asyncio


@asynccontextmanager
async def serving(*answers, is_closing=False):
    """Yield a server's URL and the request heads it received. One connection gets all responses."""
    heads = []

    async def serve(reader, writer):
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionResetError):
            for answer in answers:
                heads.append((await reader.readuntil(b"\r\n\r\n")).decode())
                writer.write(answer)
                if is_closing:
                    break

    async with stream_server(serve) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", heads


@pytest.mark.parametrize(
    ("answer", "content"),
    [
        (b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}", b"{}"),
        (b"HTTP/1.1 200\r\nContent-Length:2\r\n\r\n{}", b"{}"),
        (b"HTTP/1.1 200 OK\r\ncontent-length: 2, 2\r\n\r\n{}", b"{}"),
        (b"HTTP/2.0 200 OK\r\ncontent-length: 2\r\n\r\n{}", b"{}"),
        (
            (
                b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"
                b"3;a=b\r\nabc\r\nA\r\n0123456789\r\n0\r\nx: y\r\n\r\n"
            ),
            b"abc0123456789",
        ),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n1", b"1"),
        (b"HTTP/1.1 204 No Content\r\n\r\n", b""),
    ],
)
async def test_a_whole_answer_leaves_the_connection_for_the_next(answer, content):
    async with serving(answer, answer) as (url, heads), transport(url) as client:
        for _ in range(2):
            assert content == (await send_once(client)).content
        assert 2 == len(heads)


async def test_a_url_with_the_wrong_scheme_is_reported():
    async with (
        serving(b"\x15\x03\x01\x00\x02\x02\x46", is_closing=True) as (url, _),
        transport(url) as client,
    ):
        with pytest.raises(ReadError, match="uses TLS: use an https:// URL"):
            await send_once(client)
    async with stream_server(say_no) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with transport(url) as client:
            with pytest.raises(ConnectError, match="may not use TLS: try an http:// URL"):
                await send_once(client)


async def say_no(reader, writer):
    """Respond to a TLS handshake like a plain HTTP server."""
    await reader.read(1)
    writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    writer.close()


async def test_an_answer_may_end_with_its_connection():
    answer = b"HTTP/1.0 200 OK\r\n\r\nwhole"
    async with serving(answer, is_closing=True) as (url, heads), transport(url) as client:
        for _ in range(2):
            assert b"whole" == (await send_once(client)).content
        assert 2 == len(heads)


async def test_surplus_bytes_after_a_response_are_not_the_next_response():
    response = b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\n"
    with_surplus = response + b"first" + response + b"stale"
    async with serving(with_surplus, with_surplus) as (url, heads), transport(url) as client:
        for _ in range(2):
            assert b"first" == (await send_once(client)).content
        assert 2 == len(heads)


async def test_a_connection_that_the_server_has_closed_meanwhile_is_not_used():
    answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"
    async with serving(answer, is_closing=True) as (url, heads), transport(url) as client:
        for _ in range(20):
            await send_once(client)
        assert 20 == len(heads)


@pytest.mark.parametrize("turns", range(1, 6))
async def test_a_call_that_is_cancelled_leaves_no_connection_open(turns):
    """The call is cancelled at any point, including during the check of a pooled connection."""
    ended = []

    async def serve(reader, writer):
        ended.append(end := asyncio.Event())
        with suppress(asyncio.IncompleteReadError, ConnectionResetError):
            while True:
                await reader.readuntil(b"\r\n\r\n")
                writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
        end.set()
        writer.close()

    async with stream_server(serve) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with transport(url) as client:
            await send_once(client)
            call = asyncio.create_task(send_once(client))
            for _ in range(turns):
                await asyncio.sleep(0)
            call.cancel()
            await asyncio.wait([call])
        async with asyncio.timeout(5):
            for end in ended:
                await end.wait()


async def test_a_connection_that_outlives_its_client_is_closed():
    """The client is closed while a response is pending, so nothing would close it later."""
    asked, told = asyncio.Event(), asyncio.Event()

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        asked.set()
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
        assert b"" == await reader.read()
        told.set()
        writer.close()

    async with stream_server(serve) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with transport(url) as client:
            client.pool.close()
            attempt = Attempt(0, client.urls[0], 0, 0, 5)
            await client.send(Request("GET", "/x"), attempt, None)
            async with asyncio.timeout(5):
                await told.wait()


@pytest.mark.parametrize(
    "answer",
    [
        b"",
        b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\n{}",
        b"HTTP/1.1 200 OK\r\ncontent-length: x\r\n\r\n{}",
        b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n",
        b"SSH-2.0-OpenSSH_9.2\r\n\r\n",
        b"HTTP/1.1 200 OK\r\n" + b"x: y\r\n" * 50_000 + b"\r\n",
    ],
)
async def test_incomplete_response_is_an_error(answer):
    async with serving(answer, is_closing=True) as (url, _), transport(url) as client:
        with pytest.raises(ReadError):
            await send_once(client)


async def test_failed_connect_means_the_request_was_not_sent():
    async with transport(f"http://{NOWHERE}") as client:
        with pytest.raises(ConnectError, match=r"refused|Connect call failed"):
            await send_once(client)


async def test_an_early_refusal_of_a_large_body_is_received():
    refusal = b"HTTP/1.1 413 Too Large\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{}"
    async with serving(refusal, is_closing=True) as (url, _), transport(url) as client:
        body = bytes(4 << 20)
        answer = await send_once(client, "POST", body)
        assert 413 == answer.status_code


async def test_request_has_its_path_query_host_and_authorization():
    answer = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"
    async with (
        serving(answer) as (url, heads),
        transport(f"{url}/below/", token="secret") as client,
    ):
        await send_once(client, after="a b&c\r\n")
        lines = heads[0].split("\r\n")
        assert "GET /below/x?after=a%20b%26c%0D%0A HTTP/1.1" == lines[0]
        assert {f"host: {url.removeprefix('http://')}", "authorization: Bearer secret"} < {*lines}
    async with (
        serving(answer) as (url, heads),
        transport(url.replace("//", "//ada:p%40ss@"), token="secret") as client,
    ):
        await send_once(client)
        assert "authorization: Basic YWRhOnBAc3M=" in heads[0]


async def test_hosts_as_the_header_names_them():
    for url, header in (
        ("http://[::1]:7/x", "[::1]:7"),
        ("https://bücher.example", "xn--bcher-kva.example"),
        ("http://a:443", "a:443"),
        ("https://a:443", "a"),
    ):
        assert header == origin_of(url).header


async def test_quoting_equals_that_of_the_standard_library():
    for text in ("", "a b+c/é€😀", *map(chr, range(300))):
        assert urllib.parse.quote(text, safe="") == quote(text)
    assert "a%20%C3%A9" == path_segment("a é".encode())
