"""Clients that are restricted to some users: no call reaches the data of other users."""

import asyncio
import json
import re
from urllib.parse import quote
from uuid import uuid4

import httpx
import pytest
import pytest_asyncio

from bitnexus.node.api.routes import ROUTES
from bitnexus.node.client.errors import AccessError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.keys.access import access_entry
from bitnexus.node.protocol.rights import Right
from tests.node.access_stage import bearer, guarded
from tests.node.api.route_rights import PUBLIC, accepts_scoped_tokens, rights_of
from tests.node.api_fixture import TRANSACTIONS, problem_of

BOTH = frozenset({Right.RECORD, Right.READ})
ODD = 'Zoë "/%2F?#\\ \u202e\U0001f980'
USERS = ("shop-*", ODD)
HELD = bearer("held")
FREE = bearer("free")


def write_access(file, **users):
    file.write_text(
        "".join(access_entry(name, name, BOTH, patterns) for name, patterns in users.items())
    )


@pytest_asyncio.fixture
async def api(tmp_path):
    """An API with a scoped client and an unscoped client."""
    async with guarded(tmp_path) as (server, _):
        write_access(tmp_path / "access.toml", held=USERS, free=())
        server._renew()
        yield server


@pytest_asyncio.fixture
async def http(api):
    """An HTTP client that sends no token by default."""
    async with httpx.AsyncClient(base_url=api.url, trust_env=False) as client:
        yield client


def new(user_id, **members):
    return {"user_id": user_id, "kind": "deposit", "payload": 1, **members}


async def record(http, user_id, **members):
    """Record with the unscoped token, and return the receipt."""
    answer = await http.post(TRANSACTIONS, json=new(user_id, **members), headers=FREE)
    assert 201 == answer.status_code
    return answer.json()


def forbidden(answer, path=None):
    """Assert that a response is a 403 caused by the token's scope, and return its detail."""
    problem = problem_of(answer, 403, "forbidden")
    assert re.search(
        "held (is scoped to specific users|has no access to this user)", problem["detail"]
    )
    if path is not None:
        assert [path] == [fault["path"] for fault in problem["errors"]]
    return problem["detail"]


@pytest.mark.asyncio
@pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.operation_id)
async def test_a_call_that_covers_all_users_is_refused(http, route):
    path = route.path.format(user_id="shop-1", id=uuid4(), index="0", name="x", account="shop-1")
    methods = [route.method, "HEAD"] if route.method == "GET" else [route.method]
    for method in methods:
        async with http.stream(method, path, headers=HELD) as answer:
            pass  # a stream has no end
        is_refused = answer.status_code == 403
        # Proofs are refused because no transaction has that id. Events need a filter.
        may = accepts_scoped_tokens(route) and bool(BOTH & rights_of(route))
        may &= route.operation_id not in {"proveTransaction", "proveDecision", "followBlocks"}
        assert is_refused != may, answer.status_code
    assert (accepts_scoped_tokens(route) and route.operation_id not in PUBLIC) == route.for_users


@pytest.mark.asyncio
async def test_the_refusal_of_a_stream_or_a_block_names_the_reason(http):
    for path in ("events", "events?transactions=false"):
        response = await http.get(f"/api/v1/ledger/{path}", headers=HELD)
        assert "Set kind or user_prefix" in problem_of(response, 403, "forbidden")["detail"]
    for path in ("blocks", "blocks/latest", "blocks/0"):
        detail = forbidden(await http.get(f"/api/v1/ledger/{path}", headers=HELD))
        assert "may not use this endpoint" in detail


@pytest.mark.asyncio
@pytest.mark.parametrize("query", ["", "?wait=accepted", "?wait=committed&timeout_ms=500"])
async def test_recording_is_for_its_users_alone(api, http, query):
    for user_id, is_own in (("shop-1", True), (ODD, True), ("bob", False), ("shop", False)):
        answer = await http.post(TRANSACTIONS + query, json=new(user_id), headers=HELD)
        if is_own:
            assert answer.status_code == (202 if "accepted" in query else 201)
        else:
            forbidden(answer, "$.user_id")
    assert 2 == api._node.recorded


@pytest.mark.asyncio
async def test_a_batch_with_another_user_is_refused_whole(api, http):
    own = new("shop-1", id=str(uuid4()))
    for batch, place in (
        ([own, new("bob")], 1),
        ([own, own, own, new("bob"), new("eve")], 3),
        ([own] + [new("shop-2")] * 999 + [new("bob")], 1000),
    ):
        for query in ("", "?wait=accepted"):
            answer = await http.post(
                TRANSACTIONS + query, json={"transactions": batch}, headers=HELD
            )
            forbidden(answer, f"$.transactions[{place}].user_id")
    assert 0 == api._node.recorded
    answer = await http.post(TRANSACTIONS, json={"transactions": [own, own]}, headers=HELD)
    assert 201 == answer.status_code


@pytest.mark.asyncio
async def test_chunked_and_expect_bodies_are_checked_too(api, http):
    body = json.dumps(new("bob")).encode()

    async def chunks():
        yield body[:5]
        yield body[5:]

    headers = HELD | {"content-type": "application/json"}
    forbidden(await http.post(TRANSACTIONS, content=chunks(), headers=headers), "$.user_id")
    headers["expect"] = "100-continue"
    forbidden(await http.post(TRANSACTIONS, content=body, headers=headers), "$.user_id")
    assert 0 == api._node.recorded


@pytest.mark.asyncio
async def test_histories_are_those_of_its_users(http):
    for user_id in ("shop-1", ODD, "bob", "shop"):
        await record(http, user_id)
    for path, is_own in (
        ("shop-1", True),
        ("shop%2D1", True),
        ("%73hop-1", True),
        (quote(ODD, safe=""), True),
        ("bob", False),
        ("%62ob", False),
        ("shop", False),
        ("Shop-1", False),
        ("bob?limit=1&consistency=local", False),
    ):
        for method in ("GET", "HEAD"):
            url = http.base_url.copy_with(raw_path=f"{TRANSACTIONS}/{path}".encode())
            answer = await http.request(method, url, headers=HELD)
            assert url.raw_path == answer.request.url.raw_path
            assert (200 if is_own else 403) == answer.status_code, path
            if method == "GET" and not is_own:
                forbidden(answer, "path.user_id")
            if method == "GET" and is_own:
                assert 1 == len(answer.json()["transactions"])


@pytest.mark.asyncio
@pytest.mark.parametrize("at_hand", [True, False])
async def test_a_receipt_of_another_user_looks_like_an_unused_id(api, http, at_hand):
    api._node.at_hand = at_hand
    own, foreign = await record(http, "shop-1"), await record(http, "bob")
    pending = str(uuid4())
    await http.post(f"{TRANSACTIONS}?wait=accepted", json=new("bob", id=pending), headers=FREE)
    unknown = str(uuid4())
    answers = {
        identifier: await http.get(f"/api/v1/ledger/receipts/{identifier}", headers=HELD)
        for identifier in (own["id"], foreign["id"], pending, unknown)
    }
    assert {"status": "committed", "receipt": own} == answers[own["id"]].json()
    assert {"status": "unknown"} == answers[unknown].json()
    for identifier in (foreign["id"], pending):
        same = answers[identifier]
        assert (200, answers[unknown].content) == (same.status_code, same.content)
    free = await http.get(f"/api/v1/ledger/receipts/{foreign['id']}", headers=FREE)
    assert foreign == free.json()["receipt"]


@pytest.mark.asyncio
async def test_a_proof_reveals_nothing_about_other_users(http):
    own, foreign = await record(http, "shop-1"), await record(http, "bob")
    proof = await http.get(f"/api/v1/ledger/proofs/{own['id']}", headers=HELD)
    assert 200 == proof.status_code
    paths = [f"/api/v1/ledger/proofs/{one}" for one in (foreign["id"], uuid4())]
    paths += [f"{path}?size=1" for path in paths]
    answers = [await http.get(path, headers=HELD) for path in paths]
    assert 1 == len({answer.content for answer in answers})
    assert "no committed transaction in its scope has this id" in forbidden(answers[0])


@pytest.mark.asyncio
async def test_tokens_on_one_connection_do_not_share_rights(api):
    """The server caches request heads together with their authenticated clients."""
    body = json.dumps(new("bob")).encode()

    def request(token, method, path, content=b""):
        return (
            f"{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
            f"Authorization: Bearer {token}\r\nContent-Length: {len(content)}\r\n\r\n"
        ).encode() + content

    reader, writer = await asyncio.open_connection(api.host, api.port)

    async def status():
        head = await reader.readuntil(b"\r\n\r\n")
        length = head.lower().partition(b"content-length: ")[2].partition(b"\r\n")[0]
        await reader.readexactly(int(length))
        return int(head.split()[1])

    calls = [("POST", TRANSACTIONS, body), ("GET", f"{TRANSACTIONS}/bob", b"")]
    for method, path, content in calls * 2:
        for token, expected in (("free", {200, 201}), ("held", {403})):
            whole = request(token, method, path, content)
            writer.write(whole)
            assert await status() in expected
            writer.write(whole[:-1])
            await asyncio.sleep(0)
            writer.write(whole[-1:])
            assert await status() in expected
    pipeline = [request(token, *call) for call in calls for token in ("free", "held")]
    writer.write(b"".join(pipeline))
    assert [201, 403, 200, 403] == [await status() for _ in pipeline]
    writer.transport.abort()


@pytest.mark.asyncio
async def test_a_new_scope_applies_immediately(api, http, tmp_path):
    assert 200 == (await http.get(f"{TRANSACTIONS}/bob", headers=FREE)).status_code
    write_access(tmp_path / "access.toml", free=["shop-*"])
    api._renew()
    assert 403 == (await http.get(f"{TRANSACTIONS}/bob", headers=FREE)).status_code
    assert 403 == (await http.post(TRANSACTIONS, json=new("bob"), headers=FREE)).status_code


@pytest.mark.asyncio
async def test_a_refused_user_does_not_fail_concurrent_calls(api):
    """Concurrent calls are sent as one batch."""
    async with LedgerClient(api.url, token="held") as ledger:
        first, *others = await asyncio.gather(
            *(ledger.record_transaction(**new(user)) for user in ("bob", "shop-1", "shop-2")),
            return_exceptions=True,
        )
        assert isinstance(first, AccessError)
        assert "$.user_id" in str(first)
        assert [1, 1] == [
            len((await ledger.history_page(user)).transactions) for user in ("shop-1", "shop-2")
        ]
    assert [] == [one for one in others if isinstance(one, Exception)]


@pytest.mark.asyncio
async def test_the_access_route_reports_the_scope(http):
    answer = await http.get("/api/v1/access", headers=HELD)
    assert {"guarded": True, "name": "held", "may": ["read", "record"], "users": sorted(USERS)} == (
        answer.json()
    )
