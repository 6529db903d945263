"""Authentication and rights over HTTP, for every call and every way to reach the node."""

import asyncio
import json
from base64 import b64encode

import httpx
import pytest
import pytest_asyncio

from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.token_types import digest_of
from tests.node.access_stage import bearer, guarded, write_clients
from tests.node.api_fixture import TRANSACTIONS, problem_of
from tests.node.http_line import iterate_until

pytestmark = pytest.mark.asyncio

TRANSACTION = {"user_id": "alice", "kind": "deposit", "payload": 1}


@pytest_asyncio.fixture
async def api(tmp_path):
    """An API with one client for each right."""
    async with guarded(tmp_path) as made:
        yield made


@pytest_asyncio.fixture
async def http(api):
    """An HTTP client that sends no token by default."""
    async with httpx.AsyncClient(base_url=api[0].url, trust_env=False) as client:
        yield client


async def test_a_page_is_refused_without_the_browsers_own_dialog(http):
    """The page's scripts send this header, because a Basic challenge would open the dialog."""
    headers = {"x-requested-with": "XMLHttpRequest"}
    response = await http.get("/api/v1/cluster", headers=headers)
    problem_of(response, 401, "unauthenticated")
    assert response.headers["www-authenticate"].startswith("Bearer ")
    assert "Basic" not in response.headers["www-authenticate"]


async def test_the_access_route_identifies_the_client(http):
    """The response has the client's name and rights, with Bearer or Basic authentication."""
    basic = {"authorization": "Basic " + b64encode(b"anybody:token-to-read").decode()}
    for headers in (bearer("token-to-read"), basic):
        assert {"guarded": True, "name": "token-to-read", "may": ["read"], "users": []} == (
            await http.get("/api/v1/access", headers=headers)
        ).json()


async def test_a_change_is_made_in_the_name_of_its_client(api, http):
    """This applies to every call that changes the cluster."""
    headers = bearer("token-to-administer")
    member = {"name": "node4", "public_key": "ab" * 32, "peer": "h:1", "http": "h:2"}
    for method, path, body in (
        ("POST", "members", member),
        ("PATCH", "members/node4", {"http": "h:3"}),
        ("POST", "members/node4/promote", None),
        ("DELETE", "members/node4", None),
        ("POST", "transfer-leadership", None),
    ):
        await http.request(method, f"/api/v1/cluster/{path}", json=body, headers=headers)
    assert ["token-to-administer"] * 5 == api[0]._node.administration.clients


@pytest.mark.parametrize(
    ("shown", "status"),
    [
        ("bearer  token-to-read", 200),
        ("BASIC " + b64encode(b"anybody:token-to-read").decode(), 200),
        ("Basic " + b64encode(b"token-to-read").decode(), 401),
        ("Basic " + b64encode(b"token-to-read:").decode(), 401),
        ("Basic token-to-read", 401),
        ("Basic \xff", 401),
        ("token-to-read", 401),
        ("Digest token-to-read", 401),
        ("Bearer", 401),
        ("", 401),
    ],
)
async def test_a_token_is_accepted_as_bearer_or_basic(http, shown, status):
    """Only Bearer (RFC 6750) and Basic (RFC 7617) are accepted."""
    headers = [(b"authorization", shown.encode("latin-1"))]
    assert status == (await http.get(f"{TRANSACTIONS}/alice", headers=headers)).status_code


async def test_two_authorization_headers_are_refused(http):
    """A proxy might check a different token than the node does."""
    headers = [("authorization", "Bearer token-to-read")] * 2
    assert 401 == (await http.get("/api/v1/cluster", headers=headers)).status_code


@pytest.mark.parametrize("path", [f"{TRANSACTIONS}/alice", "/api/v1/ledger/blocks/latest"])
async def test_revoked_client_is_refused(api, http, tmp_path, path):
    """Revocation applies to open connections, and an empty file admits no client."""
    headers = bearer("token-to-read")
    assert 200 == (await http.get(path, headers=headers)).status_code
    write_clients(tmp_path / "access.toml", {"new": frozenset({Right.READ})})
    api[0]._renew()
    assert 401 == (await http.get(path, headers=headers)).status_code
    assert 200 == (await http.get(path, headers=bearer("new"))).status_code
    write_clients(tmp_path / "access.toml", {})
    api[0]._renew()
    assert 401 == (await http.get(path, headers=bearer("new"))).status_code


@pytest.mark.parametrize(
    ("path", "right", "more"),
    [
        (TRANSACTIONS, Right.RECORD, ""),
        (TRANSACTIONS, Right.RECORD, "Accept-Encoding: gzip\r\nExpect: 100-continue\r\n"),
        ("/api/v1/cluster/members", Right.ADMINISTER, ""),
    ],
)
async def test_client_revoked_during_its_upload_is_refused(
    api, tmp_path, monkeypatch, path, right, more
):
    """A body may take half a minute, so rights are checked again once it has arrived."""
    asked = []

    def digest(token):
        asked.append(token)
        return digest_of(token)

    monkeypatch.setattr("bitnexus.node.api.http.authentication.digest_of", digest)
    reader, writer = await asyncio.open_connection(api[0].host, api[0].port)
    body = json.dumps(TRANSACTION).encode()
    head = (
        f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        f"Authorization: Bearer token-to-{right}\r\n{more}Content-Length: {len(body)}\r\n\r\n"
    )
    writer.write(head.encode() + body[:-1])
    await iterate_until(lambda: bool(asked))  # the request was authenticated
    write_clients(tmp_path / "access.toml", {"new": frozenset({Right.READ})})
    api[0]._renew()
    writer.write(body[-1:])
    async with asyncio.timeout(5):
        assert b" 401 " in await reader.readuntil(b"Unauthorized")
    writer.transport.abort()


async def test_a_stream_ends_when_the_access_file_changes(api, http, tmp_path):
    """The subscriber must reconnect, and is then refused if it was removed from the file."""
    headers = bearer("token-to-read")
    async with http.stream("GET", "/api/v1/ledger/events", headers=headers) as response:
        write_clients(tmp_path / "access.toml", {"new": frozenset({Right.READ})})
        api[0]._renew()
        with pytest.raises(httpx.RemoteProtocolError):
            async for _ in response.aiter_bytes():
                pass
    assert 401 == (await http.get("/api/v1/ledger/events", headers=headers)).status_code
