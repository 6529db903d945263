"""CORS: pages of the configured origins can read responses, and other pages cannot."""

import pytest
import pytest_asyncio

from bitnexus.node.config import ConfigError, NodeConfig
from tests.node.access_stage import bearer, credentials_in
from tests.node.api_fixture import TRANSACTIONS, problem_of
from tests.node.fake_ledger import FakeNode
from tests.support.http_servers import http_api, http_client

APP = "https://app.example"
ALLOW = "access-control-allow-origin"
NEW = {"user_id": "ada", "kind": "note", "payload": 1}
PREFLIGHT = {"access-control-request-method": "POST"}


@pytest_asyncio.fixture
async def http(tmp_path):
    api = http_api(FakeNode(), credentials=credentials_in(tmp_path), cors_origins=[APP])
    async with api as server, http_client(server.url) as client:
        yield client


@pytest.mark.asyncio
async def test_preflight_needs_no_token(http):
    response = await http.options(TRANSACTIONS, headers={"origin": APP, **PREFLIGHT})
    assert (200, APP) == (response.status_code, response.headers[ALLOW])
    assert "authorization" in response.headers["access-control-allow-headers"]
    assert "POST" in response.headers["access-control-allow-methods"]
    assert "access-control-allow-credentials" not in response.headers


@pytest.mark.asyncio
async def test_only_the_configured_origin_can_read_responses(http):
    """This holds for successes, errors and streams on a connection that origins share."""
    calls = [
        ("POST", TRANSACTIONS, "token-to-record", NEW, 201),
        ("POST", TRANSACTIONS, "wrong", NEW, 401),
        ("POST", TRANSACTIONS, "wrong", "x" * 500_000, 401),
        ("GET", "/api/v1/ledger/events", "token-to-read", None, 200),
        ("OPTIONS", TRANSACTIONS, "wrong", None, 200),
    ]
    for method, path, token, body, status in calls:
        for origin in (APP, f"{APP}.other.example", "http://app.example", "null", None):
            headers = bearer(token) | ({"origin": origin} if origin else {})
            async with http.stream(method, path, json=body, headers=headers) as response:
                assert (status, "origin") == (response.status_code, response.headers["vary"])
                assert (APP if origin == APP else None) == response.headers.get(ALLOW)
                if method != "GET":
                    await response.aread()


@pytest.mark.asyncio
async def test_configured_origin_cannot_change_the_cluster(http):
    headers = {"origin": APP, **bearer("token-to-administer")}
    response = await http.post("/api/v1/cluster/transfer-leadership", headers=headers)
    problem_of(response, 403, "cross-origin")


@pytest.mark.parametrize("origin", [APP, "http://localhost:3000", "http://[::1]:8080"])
def test_origin_is_accepted(tmp_path, origin):
    config = NodeConfig(data_dir=tmp_path, name="node1", http_port=0, cors_origins=(origin,))
    assert (origin,) == config.cors_origins


@pytest.mark.parametrize(
    "origin",
    ["*", "null", "app.example", f"{APP}/", f"{APP}:443", "https://App.example", "https://*.a", ""],
)
def test_origin_that_no_browser_sends_is_rejected(tmp_path, origin):
    with pytest.raises(ConfigError, match="cors_origins"):
        NodeConfig(data_dir=tmp_path, name="node1", http_port=0, cors_origins=(origin,))
