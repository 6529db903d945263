"""The audit log names denied requests at a limited rate, and never their tokens."""

import logging
from types import SimpleNamespace

import pytest

from bitnexus.cluster.cli.operations.status import take_snapshot
from bitnexus.node.api.http import service
from bitnexus.node.api.http.sources import SourceResolver
from tests.node.access_stage import bearer
from tests.node.books_stage import pay

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest.fixture
def denials(caplog):
    caplog.set_level(logging.INFO, "bitnexus.audit")
    return lambda: [
        dict(field.split("=") for field in line.split())
        for line in caplog.messages
        if "access_denied" in line
    ]


async def test_status_with_a_valid_token_logs_no_denial(books, denials, monkeypatch):
    monkeypatch.setenv("BITNEXUS_TOKEN", books.tokens["admin"])
    snapshot = await take_snapshot([str(books.http.base_url.join("/"))], timeout_s=8)
    assert snapshot.best.leader
    assert [] == denials()


async def test_every_kind_of_denial_is_logged_without_the_token(books, denials, caplog):
    _, ada, shop = await books.open()
    token, foreign = books.tokens["ada"], pay(shop, ada, "1")
    await books.read(f"accounts/{ada}", token="ada")
    await books.post("operations", {"operations": [{"transfer": pay(ada, shop, "1")}]}, token="ada")
    responses = [
        await books.http.get(f"accounts/{token}?token={token}", headers=bearer(f"{token}x")),
        await books.get("blocks", token="ada"),
        await books.post("transfers", foreign, token="ada"),
        await books.post("operations", {"operations": [{"transfer": foreign}]}, token="ada"),
    ]
    assert [
        ("401", None, "readAccount"),
        ("403", "ada", "listBlocks"),
        ("403", "ada", "transfer"),
        ("403", "ada", "recordOperations"),
    ] == [(one["status"], one.get("client"), one["route"]) for one in denials()]
    for response, line in zip(responses, denials(), strict=True):
        assert response.headers["x-request-id"] == line["request_id"]
        assert "127.0.0.1" == line["address"]
    assert token not in caplog.text


async def test_an_ipv6_client_is_logged_with_its_whole_address(books, denials, monkeypatch):
    monkeypatch.setattr(SourceResolver, "is_proxy", lambda _, host: host == "127.0.0.1")
    await books.http.get("blocks", headers={"x-forwarded-for": "192.0.2.1, 2001:db8::7"})
    assert ["2001:db8::7"] == [one["address"] for one in denials()]


async def test_a_flood_is_counted_and_hides_no_other_client(books, denials, monkeypatch):
    for now_s, token, count in ((1, "eve", 25), (1, "shop", 1), (11, "eve", 2)):
        monkeypatch.setattr(service, "time", SimpleNamespace(monotonic=lambda now_s=now_s: now_s))
        for _ in range(count):
            await books.get("blocks", token=token)
    expected = [("eve", "0")] * 10 + [("shop", "0"), ("eve", "15"), ("eve", "0")]
    assert expected == [(one["client"], one["suppressed"]) for one in denials()]


async def test_requests_that_differ_only_in_their_token_do_not_share_a_client(books, monkeypatch):
    """Their header fields are parsed once."""
    parsed, parse = [], service.parse_fields
    monkeypatch.setattr(service, "parse_fields", lambda block: parsed.append(block) or parse(block))
    admin, ada = books.tokens["admin"], books.tokens["ada"]

    async def status(*tokens):
        fields = [("x-case", "shared"), *(("authorization", f"Bearer {one}") for one in tokens)]
        return (await books.http.get("blocks", headers=fields)).status_code

    statuses = [await status(token) for token in (admin, ada, "unknown", "-", admin)]
    assert ([200, 403, 401, 401, 200], 1) == (statuses, len(parsed))
    assert [401, 401] == [await status(admin, ada), await status(admin, admin)]
