"""Unusual responses, size limits and proxies, with real servers on loopback."""

import asyncio
import json
import ssl
import threading
import time
from collections import Counter
from contextlib import aclosing, asynccontextmanager, closing, suppress
from functools import partial
from types import SimpleNamespace

import pytest
import standardwebhooks

from bitnexus.cluster.relay import endpoint
from bitnexus.cluster.relay.endpoint import Endpoint, NoResponseError, ResponseHead
from bitnexus.cluster.relay.webhooks import (
    ReceiverGoneError,
    Webhook,
    WebhookSender,
    parse_secrets,
    parse_url,
    signed_headers,
)
from tests.node.access_stage import CERTIFICATE
from tests.stream_server import stream_server

pytestmark = pytest.mark.asyncio

SECRET = "whsec_" + "A" * 32
OK = "200 OK\r\ncontent-length: 2\r\n\r\nok"


@asynccontextmanager
async def listening(handle, scheme="http", user=""):
    async def serve(reader, writer):
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            await handle(reader, writer)

    tls = None
    if scheme == "https":
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        tls.load_cert_chain(CERTIFICATE)
    async with stream_server(serve, ssl=tls) as server:
        yield parse_url(f"{scheme}://{user}127.0.0.1:{server.sockets[0].getsockname()[1]}")


async def read_headers(reader):
    line, *fields = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    return {":": line} | {name.lower(): text for name, text in (one.split(": ") for one in fields)}


class Receiver:
    """Sends the given responses and then 200. It closes without reading a body over 100 KiB."""

    def __init__(self, *responses, keep_alive=False):
        self.responses, self.keep_alive = iter(responses), keep_alive
        self.headers, self.events, self.connections = [], [], 0

    async def __call__(self, reader, writer):
        self.connections += 1
        while True:
            self.headers.append(headers := await read_headers(reader))
            if (size := int(headers["content-length"])) > 100 << 10:
                writer.write(b"HTTP/1.0 413 Too Large\r\n\r\n")
                return
            body = await reader.readexactly(size)
            self.events.append(standardwebhooks.Webhook(SECRET).verify(body, headers))
            response = f"HTTP/1.{self.keep_alive:d} {next(self.responses, OK)}"
            writer.write(response.encode("latin-1"))
            if not self.keep_alive:
                return


async def deliver(url, proxy=None, **data):
    """Deliver one webhook, and return the delays before its retries."""
    delays, body = [], json.dumps({"type": "transfer.posted", "data": data}).encode()

    async def sleep(delay_s):
        delays.append(delay_s)
        assert len(delays) < 3

    async with aclosing(WebhookSender(url, parse_secrets(SECRET), print, proxy)) as sender:
        sender.sleep = sleep
        await sender.deliver(Webhook("msg_1", body))
    return delays


@pytest.mark.parametrize(
    ("rest", "keep_alive"),
    [
        ("content-length: 5\r\n\r\nok", False),
        ("content-length: 5\r\n\r\nok", True),
        ("transfer-encoding: chunked\r\n\r\nnot a chunk\r\n", False),
        ("content-encoding: gzip\r\n\r\nnot gzip", False),
        ("location: https:login\r\n\r\n", False),
        ("set-cookie: a=\xff\r\nretry-after: \xb2\r\n\r\n", False),
    ],
)
async def test_status_alone_decides(rest, keep_alive):
    responses = [f"{status} x\r\n{rest}" for status in (302, 200, 410)]
    async with listening(Receiver(*responses, keep_alive=keep_alive)) as url:
        assert 1 == len(await deliver(url))
        with pytest.raises(ReceiverGoneError):
            await deliver(url)


async def test_connection_is_reused(monkeypatch):
    monkeypatch.setattr(endpoint, "_BODY_TIMEOUT_S", 30)
    async with listening(receiver := Receiver(OK.replace("200", "503"), keep_alive=True)) as url:
        await deliver(url)
    assert (2, 1) == (len(receiver.events), receiver.connections)


async def test_webhooks_share_a_thread_and_need_few_calls(monkeypatch):
    monkeypatch.setattr(endpoint, "_BODY_TIMEOUT_S", 30)
    calls = Counter()
    threading.setprofile(lambda _frame, event, _argument: calls.update([event]))
    try:
        async with listening(Receiver(keep_alive=True)) as url:
            before = set(threading.enumerate())
            async with aclosing(WebhookSender(url, parse_secrets(SECRET), print)) as sender:
                for _ in range(50):
                    await sender.deliver(Webhook("msg_1", b"{}"))
                assert 1 == len(set(threading.enumerate()) - before)
    finally:
        threading.setprofile(None)
    assert calls["call"] < 50 * 100


@pytest.mark.parametrize(
    "response",
    [
        "100 Continue\r\n\r\nHTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\nHTTP/1.1 204\r\n\r\n",
        "200 OK\ncontent-length: 0\n\n",
        "200 OK\r\ncontent-length: 0\r\ncontent-length: 0\r\n\r\n",
        "200 OK\r\nfolded: a\r\n b\r\ncontent-length: 0\r\n\r\n",
        "200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
        "200 OK\r\ncontent-length: 200000\r\n\r\n" + "x" * 200_000,
        "200 OK\r\ncontent-length: 0\r\na: " + "x" * 70_000 + "\r\n\r\n",
    ],
    ids=["interim", "bare LF", "two lengths", "folded", "chunked", "large", "large head"],
)
async def test_unusual_response_leaves_the_next_request_intact(response):
    async with (
        listening(Receiver(response, "410 x\r\n\r\n", keep_alive=True)) as url,
        aclosing(WebhookSender(url, parse_secrets(SECRET), pytest.fail)) as sender,
    ):
        await sender.deliver(Webhook("msg_1", b"{}"))
        with pytest.raises(ReceiverGoneError):
            await sender.deliver(Webhook("msg_2", b"{}"))


@pytest.mark.parametrize(
    ("response", "message_id", "cause"),
    [
        ("200 OK\r\n", "msg_1", "closed before the response was complete"),
        ("200 OK\r\na: " + "x" * 110_000, "msg_1", "header of more than"),
        ("2000 x\r\n\r\n", "msg_1", "not HTTP/1.1"),
        ("200 OK\r\ncontent-length: 2, 20\r\n\r\nok", "msg_1", "invalid Content-Length"),
        (OK, "msg_1\r\nhost: other", "control character"),
    ],
    ids=["incomplete", "large", "long status", "different lengths", "line break in the id"],
)
async def test_invalid_head_is_no_response(response, message_id, cause):
    headers = signed_headers(Webhook(message_id, b"{}"), parse_secrets(SECRET), int(time.time()))
    async with listening(Receiver(response)) as url:
        with closing(Endpoint(url)) as target, pytest.raises(NoResponseError, match=cause):
            await target.post(headers, b"{}")


@pytest.mark.parametrize(
    ("head", "line"),
    [
        (b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\n", b"trailer: a\r\n"),
        (b"", b"HTTP/1.1 102 Processing\r\n\r\n"),
    ],
    ids=["trailers", "interim responses"],
)
async def test_endless_response_is_disconnected(head, line, monkeypatch):
    monkeypatch.setattr(endpoint, "REQUEST_TIMEOUT_S", 0.5)
    disconnected = asyncio.Event()

    async def respond(reader, writer):
        await read_headers(reader)
        writer.write(head)
        with suppress(ConnectionError):
            while True:
                writer.write(line * 100)
                await writer.drain()
                await asyncio.sleep(0)
        disconnected.set()

    async with listening(respond) as url, asyncio.timeout(10):
        with closing(Endpoint(url)) as target, suppress(NoResponseError):
            await target.post({}, b"")
        await disconnected.wait()


async def test_cancellation_that_coincides_with_the_response_is_not_lost():
    def respond_and_cancel(request):
        request.head.set_result(ResponseHead(204, {}))
        posting.cancel()

    put = partial(asyncio.get_running_loop().call_soon, respond_and_cancel)
    async with listening(Receiver()) as url:
        target = Endpoint(url)
        target._connection = SimpleNamespace(requests=SimpleNamespace(put=put))
        posting = asyncio.create_task(target.post({}, b""))
        await asyncio.wait({posting})
    assert posting.cancelled()


async def test_date_without_a_time_zone_is_in_utc(monkeypatch):
    date = time.asctime(time.gmtime(time.time() + 1_000))
    monkeypatch.setenv("TZ", "EST5")
    time.tzset()
    try:
        async with listening(Receiver(f"503 x\r\nretry-after: {date}\r\n\r\n")) as url:
            assert [pytest.approx(1_000, abs=500)] == await deliver(url)
    finally:
        monkeypatch.undo()
        time.tzset()


@pytest.mark.parametrize("size", [117 << 10, 16 << 20], ids=["sent whole", "upload interrupted"])
async def test_413_is_followed_by_the_signed_short_form(size):
    async with listening(receiver := Receiver()) as url:
        assert [] == await deliver(url, id="a", postings=["x" * size])
    assert [{"type": "transfer.posted", "data": {"id": "a"}, "truncated": True}] == receiver.events
    assert ["msg_1"] * 2 == [one["webhook-id"] for one in receiver.headers]


async def test_rejected_short_form_is_retried_in_full_after_a_delay():
    async with listening(receiver := Receiver(*["413 x\r\n\r\n"] * 2)) as url:
        assert 1 == len(await deliver(url, id="a"))
    assert [None, True, None] == [one.get("truncated") for one in receiver.events]


async def tunnel(reader, writer):
    """Serve CONNECT for the user `proxy` with the password `p@ss`."""

    async def copy(source, target):
        with closing(target), suppress(OSError):
            while data := await source.read(1 << 16):
                target.write(data)

    headers = await read_headers(reader)
    if headers.get("proxy-authorization") != "Basic cHJveHk6cEBzcw==":
        writer.write(b"HTTP/1.0 407 Proxy Authentication Required\r\n\r\n")
        return
    far_reader, far_writer = await asyncio.open_connection(*headers[":"].split()[1].split(":"))
    writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
    await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_proxy_tunnels_to_an_https_receiver(scheme, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(CERTIFICATE))
    async with (
        listening(receiver := Receiver(), "https", "a:b@") as url,
        listening(tunnel, scheme, "proxy:p%40ss@") as proxy,
    ):
        assert [] == await deliver(url, proxy)
        anonymous = Endpoint(url, proxy.copy_with(userinfo=b""))
        with closing(anonymous), pytest.raises(NoResponseError, match="ProxyError 407"):
            await anonymous.post({}, b"")
    (headers,) = receiver.headers
    assert ("Basic YTpi", None) == (headers["authorization"], headers.get("proxy-authorization"))


async def test_proxy_forwards_to_an_http_receiver():
    async with listening(receiver := Receiver(), user="proxy:p%40ss@") as proxy:
        assert [] == await deliver(parse_url("http://a:b@127.0.0.1:1/hook?x=1"), proxy)
    (headers,) = receiver.headers
    assert "POST http://127.0.0.1:1/hook?x=1 HTTP/1.1" == headers[":"]
    assert "Basic cHJveHk6cEBzcw==" == headers["proxy-authorization"]


async def test_untrusted_receiver_behind_a_proxy_is_rejected_in_every_attempt():
    async with (
        listening(Receiver(), "https") as url,
        listening(tunnel, user="proxy:p%40ss@") as proxy,
    ):
        with closing(Endpoint(url, proxy)) as target:
            for _ in range(2):
                with pytest.raises(NoResponseError, match="CERTIFICATE_VERIFY_FAILED"):
                    await target.post({}, b"")
