"""Signatures, retries, and the conversion of events to webhooks."""

import base64
import json
import time
from contextlib import aclosing, asynccontextmanager
from email.utils import formatdate

import msgspec
import pytest
import standardwebhooks

from bitnexus.cluster.relay import endpoint
from bitnexus.cluster.relay.events import RawBlock
from bitnexus.cluster.relay.webhooks import (
    Webhook,
    WebhookSender,
    parse_secrets,
    parse_url,
    signed_headers,
)
from tests.stream_server import stream_server

OLD, NEW = (f"whsec_{base64.b64encode(key).decode()}" for key in (b"o" * 24, b"n" * 64))
WEBHOOK = Webhook("msg_1", '{"memo":"Grüße"}'.encode())


def block_of(**lists):
    head = {"index": 7, "hash": "ab" * 32, "timestamp": "2026-01-01T00:00:00.000000Z"}
    return msgspec.json.decode(msgspec.json.encode(head | lists), type=RawBlock)


@asynccontextmanager
async def scripted_sender(*responses):
    """Yield a sender, its delays and its warnings. A response of None is never sent."""
    script, delays, warnings = iter(responses), [], []

    async def serve(reader, writer):
        await reader.readuntil(WEBHOOK.body)
        if (response := next(script)) is None:
            await reader.read()
        else:
            writer.write(f"HTTP/1.1 {response}\r\nconnection: close\r\n\r\n".encode())
        writer.close()

    async def sleep(delay_s):
        delays.append(delay_s)

    async with stream_server(serve) as server:
        url = parse_url(f"http://u:hidden@127.0.0.1:{server.sockets[0].getsockname()[1]}/?hidden")
        async with aclosing(WebhookSender(url, parse_secrets(NEW), warnings.append)) as sender:
            sender.sleep = sleep
            yield sender, delays, warnings


@pytest.mark.parametrize("secret", [OLD, NEW])
def test_either_secret_verifies_during_a_rotation(secret):
    headers = signed_headers(WEBHOOK, parse_secrets(f"{NEW} {OLD}\n"), int(time.time()))
    assert {"memo": "Grüße"} == standardwebhooks.Webhook(secret).verify(WEBHOOK.body, headers)


@pytest.mark.parametrize("text", ["", OLD[6:], OLD[:-4], OLD + "!", OLD + "é", f"{OLD} x"])
def test_invalid_secret_is_rejected_without_being_quoted(text):
    with pytest.raises(ValueError, match=r"^must be whsec_ followed by 24 to 64 bytes in base64$"):
        parse_secrets(text)


@pytest.mark.parametrize("text", ["", "a/b", "ftp://a", "http://", "http://a:x", "http://a:99999"])
def test_invalid_url_is_rejected(text):
    with pytest.raises(ValueError, match="must be an http or https URL"):
        parse_url(text)


@pytest.mark.asyncio
async def test_failures_are_retried_with_capped_exponential_backoff():
    failures = ["500 x", "404 x", "307 x\r\nlocation: /", "garbage", *["503 x"] * 6]
    async with scripted_sender(*failures, "202 x") as (sender, delays, warnings):
        await sender.deliver(WEBHOOK)
    for longest_s, delay_s in zip([0.5, 1, 2, 4, 8, 16, 32, 60, 60, 60], delays, strict=True):
        assert 0.75 * longest_s <= delay_s <= longest_s
    assert warnings[0].startswith("msg_1 was not delivered: status 500; retrying in")
    assert "status 307 (the relay follows no redirects" in warnings[2]
    assert "hidden" not in "".join(warnings)


@pytest.mark.asyncio
async def test_retry_after_extends_the_delay():
    values = ["120", formatdate(time.time() + 1_000, usegmt=True), "9" * 400, "soon"]
    failures = [f"429 x\r\nretry-after: {value}" for value in values]
    async with scripted_sender(*failures, "200 x") as (sender, delays, _):
        await sender.deliver(WEBHOOK)
    assert [120, pytest.approx(1_000, abs=100), 3_600, pytest.approx(3.5, abs=0.5)] == delays


@pytest.mark.asyncio
async def test_silent_receiver_times_out_and_then_gets_more_time(monkeypatch):
    monkeypatch.setattr(endpoint, "REQUEST_TIMEOUT_S", 0.5)
    async with scripted_sender(None, None, *["200 x"] * 9) as (sender, _, warnings):
        await sender.deliver(WEBHOOK)
    assert "no response within 0.5 s" in warnings[0]
    assert "no response within 1 s" in warnings[1]


def test_webhooks_follow_the_order_of_the_block():
    block = block_of(
        transfers=[{"id": "a", "position": 10, "status": "posted"}],
        accounts=[
            {"id": "a", "position": 9, "kind": "open"},
            {"id": "a", "position": 11, "kind": "update"},
        ],
    )
    types = [json.loads(webhook.body)["type"] for _, webhook in block.webhooks]
    assert ["account.opened", "transfer.posted", "account.updated"] == types


def test_data_is_passed_through_unchanged():
    data = b'{"id":"a","position":0,"status":"posted","new_field":[1.10,12345678901234567890123]}'
    ((_, webhook),) = block_of(transfers=[msgspec.Raw(data)]).webhooks
    assert webhook.body.endswith(b'"data":%b}' % data)


@pytest.mark.parametrize("change", [{"id": "b"}, {"status": "declined"}])
def test_other_operation_or_outcome_at_the_same_position_has_another_id(change):
    removed = {"id": "a", "position": 0, "status": "posted"}
    ids = {block_of(transfers=[fields]).webhooks[0][1].id for fields in (removed, removed | change)}
    assert 2 == len(ids)


def test_an_account_with_missing_fields_is_rejected():
    with pytest.raises(msgspec.ValidationError, match="missing required field"):
        block_of(accounts=[{"account": "ada"}])
