"""The calls that change the cluster, with their refusals and redirects."""

import asyncio

import httpx
import msgspec
import pytest
from nacl.signing import SigningKey

from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal, Membership
from bitnexus.consensus.membership.members import Member
from bitnexus.node.protocol.outcomes import NodeFailedError, NoLeaderError, UnknownChangeError
from tests.node.api_fixture import problem_of

MEMBERS = "/api/v1/cluster/members"
TRANSFER = "/api/v1/cluster/transfer-leadership"
KEY = bytes(SigningKey(b"4" * 32).verify_key)
NODE4 = {"name": "node4", "public_key": KEY.hex(), "peer": "10.0.0.4:7001", "http": "10.0.0.4:8001"}
NODE2 = Member("node2", bytes(SigningKey(b"2" * 32).verify_key), "127.0.0.1:7002", "127.0.0.1:8002")
CALLS = [
    ("POST", MEMBERS, NODE4),
    ("DELETE", MEMBERS + "/node2", None),
    ("PATCH", MEMBERS + "/node2", {"http": "h:1"}),
    ("POST", MEMBERS + "/node2/promote", None),
    ("POST", TRANSFER, {"to": "node2"}),
]


def lead_elsewhere(stage, **changes):
    """Make node2 the leader, optionally with different addresses."""
    leader = msgspec.structs.replace(NODE2, **changes)
    stage.node.membership = Membership((stage.node.member, leader))
    stage.node.leader = "node2"


async def call(stage, method, path, body, **headers):
    return await stage.http.request(method, path, json=body, headers=headers)


@pytest.mark.parametrize(("method", "path", "body"), CALLS)
@pytest.mark.asyncio
async def test_the_client_sets_the_timeout(stage, method, path, body):
    """The timeout is in milliseconds and defaults to 10 s."""
    stage.node.membership = Membership((stage.node.member, NODE2), frozenset({NODE2.public_key}))
    await call(stage, method, path + "?timeout_ms=250", body)
    await call(stage, method, path, body)
    assert [0.25, 10.0] == stage.node.administration.timeouts_s
    problem_of(await call(stage, method, path + "?timeout_ms=0", body), 400, "invalid-request")


@pytest.mark.parametrize(
    ("peer", "http", "expected"),
    [
        ("10.0.0.2:7001", "ledger.example:80", "ledger.example:80"),
        ("10.0.0.2:7001", "0.0.0.0:8001", "10.0.0.2:8001"),
        ("[fd00::2]:7001", "[::]:8001", "[fd00::2]:8001"),
        ("127.0.0.1:7002", "0.0.0.0:8002", "localhost:8002"),
        ("127.0.0.1:7002", "[::]:8002", "localhost:8002"),
    ],
)
@pytest.mark.asyncio
async def test_a_redirect_replaces_a_wildcard_address(stage, peer, http, expected):
    """The redirect uses the peer host, or the request's host if both nodes share a machine."""
    lead_elsewhere(stage, peer=peer, http=http)
    host = f"localhost:{httpx.URL(stage.server.url).port}"
    response = await call(stage, "POST", TRANSFER, {}, host=host)
    assert f"http://{expected}{TRANSFER}" == response.headers["location"]


@pytest.mark.asyncio
async def test_no_redirect_to_another_machines_loopback(stage):
    """The client would reach its own machine, or this node again."""
    lead_elsewhere(stage, peer="10.0.0.2:7001", http="127.0.0.1:8001")
    problem = problem_of(await call(stage, "POST", TRANSFER, {}), 503, "unavailable")
    assert "the leader node2 accepts HTTP only on loopback" in problem["detail"]


@pytest.mark.asyncio
async def test_no_redirect_to_the_nodes_own_address(stage):
    """The redirect would loop."""
    lead_elsewhere(stage, http=stage.node.member.http)
    problem = problem_of(await call(stage, "POST", TRANSFER, {}), 503, "unavailable")
    expected = "node2 is the leader, but it has the same address as this node (127.0.0.1:8001)"
    expected += "; specify the leader with --node"
    assert expected == problem["detail"]


@pytest.mark.parametrize("leader", [None, "node1", "node9"])
@pytest.mark.asyncio
async def test_no_redirect_without_a_known_leader(stage, leader):
    """The response is 503 with Retry-After, even if this node has just lost leadership."""
    stage.node.administration.faults = [ChangeError(ChangeRefusal.NOT_LEADER, "not any more")]
    stage.node.leader = leader
    response = await call(stage, "POST", TRANSFER, {})
    problem_of(response, 503, "no-leader")
    assert "1" == response.headers["retry-after"]


@pytest.mark.parametrize(
    ("reason", "status", "kind", "retry_after"),
    [
        (ChangeRefusal.TRANSFER_UNDER_WAY, 409, "change-refused", "1"),
        (ChangeRefusal.CHANGE_UNDER_WAY, 409, "change-refused", "1"),
        (ChangeRefusal.NO_COMMIT_IN_TERM, 409, "change-refused", "1"),
        (ChangeRefusal.FORMER_MEMBER, 409, "change-refused", None),
        (ChangeRefusal.NOT_CAUGHT_UP, 409, "change-refused", None),
        (ChangeRefusal.NO_QUORUM, 409, "change-refused", None),
        (ChangeRefusal.UNKNOWN_MEMBER, 404, "unknown-member", None),
        (ChangeRefusal.INVALID, 422, "invalid-change", None),
    ],
)
@pytest.mark.asyncio
async def test_a_refusal_has_its_reason(stage, reason, status, kind, retry_after):
    """The problem has a reason code and a detail, and Retry-After if the refusal is transient."""
    for method, path, body in CALLS:
        stage.node.administration.faults = [ChangeError(reason, "for a test")]
        response = await call(stage, method, path, body)
        problem = problem_of(response, status, kind)
        assert (reason.value, "for a test") == (problem["reason"], problem["detail"])
        assert retry_after == response.headers.get("retry-after")


@pytest.mark.parametrize(
    ("fault", "kind", "words"),
    [
        (UnknownChangeError("block 7 with the change is late"), "unknown", "unknown: block 7"),
        (NodeFailedError("the disk is gone"), "unavailable", "the disk is gone"),
    ],
)
@pytest.mark.asyncio
async def test_a_change_can_have_an_unknown_outcome(stage, fault, kind, words):
    """An unknown outcome is never reported as a failure."""
    for method, path, body in CALLS:
        # Use a new exception, because a raised one keeps the connection alive in its traceback.
        stage.node.administration.faults = [type(fault)(*fault.args)]
        problem = problem_of(await call(stage, method, path, body), 503, kind)
        assert words in problem["detail"]


@pytest.mark.asyncio
async def test_a_slow_leadership_transfer_has_an_unknown_outcome(stage):
    """The other node's election may still be in progress."""
    stage.node.administration.faults = [NoLeaderError("nobody took over within 1 s")]
    problem = problem_of(await call(stage, "POST", TRANSFER, {}), 503, "unknown")
    assert "nobody took over" in problem["detail"]


@pytest.mark.asyncio
async def test_a_change_in_flight_when_the_node_stops_is_unknown(stage, monkeypatch):
    """The change may still be committed."""
    begun = asyncio.Event()

    async def never(name, *, successor, timeout_s, client):
        begun.set()
        await asyncio.Event().wait()

    monkeypatch.setattr("bitnexus.node.api.http.server.STOP_TIMEOUT_S", 0)
    monkeypatch.setattr(stage.node.administration, "remove", never)
    asked = asyncio.ensure_future(call(stage, "DELETE", MEMBERS + "/node2", None))
    await begun.wait()
    await stage.server.stop()
    problem_of(await asked, 503, "unknown")


@pytest.mark.parametrize(
    ("body", "status", "kind", "path"),
    [
        (b"", 400, "invalid-json", "$"),
        (b"{", 400, "invalid-json", "$"),
        (b'{"name": NaN}', 400, "invalid-json", "$.name"),
        (b'{"name": "\xff"}', 400, "invalid-json", "$.name"),
        (b"[]", 422, "invalid-content", "$"),
        (b"{}", 422, "invalid-content", "$.name"),
        (b'{"name": "a", "name": "b"}', 422, "invalid-content", "$.name"),
        ({"colour": "red"}, 422, "invalid-content", "$.colour"),
        ({"role": "voter"}, 422, "invalid-content", "$.role"),
        ({"name": "Node 4"}, 422, "invalid-content", "$.name"),
        ({"name": "node4\n"}, 422, "invalid-content", "$.name"),
        ({"public_key": "ab"}, 422, "invalid-content", "$.public_key"),
        ({"public_key": KEY.hex().upper()}, 422, "invalid-content", "$.public_key"),
        ({"peer": "nowhere"}, 422, "invalid-content", "$.peer"),
        ({"http": "h:0"}, 422, "invalid-content", "$.http"),
        ({"http": ""}, 422, "invalid-content", "$.http"),
    ],
)
@pytest.mark.asyncio
async def test_invalid_member_is_refused(stage, body, status, kind, path):
    """The problem names the invalid field, and the node is not called."""
    raw = body if isinstance(body, bytes) else msgspec.json.encode(NODE4 | body)
    headers = {"content-type": "application/json"}
    response = await stage.http.post(MEMBERS, content=raw, headers=headers)
    assert path == problem_of(response, status, kind)["errors"][0]["path"]
    assert [] == stage.node.administration.calls


@pytest.mark.parametrize(
    ("body", "path"),
    [
        ({}, "$"),
        ({"peer": ""}, "$.peer"),
        ({"http": "h:99999"}, "$.http"),
        ({"name": "node5"}, "$.name"),
    ],
)
@pytest.mark.asyncio
async def test_invalid_move_is_refused(stage, body, path):
    """The body must contain a valid address and no other field."""
    response = await call(stage, "PATCH", MEMBERS + "/node1", body)
    problem = problem_of(response, 422, "invalid-content")
    assert path == problem["errors"][0]["path"]
    assert [] == stage.node.administration.calls


@pytest.mark.parametrize("path", [MEMBERS, MEMBERS + "/node1", TRANSFER])
@pytest.mark.asyncio
async def test_a_body_needs_the_json_content_type(stage, path):
    """A cross-origin page can send other content types without a CORS preflight."""
    method = "PATCH" if path.endswith("node1") else "POST"
    for headers in ({}, {"content-type": "text/plain"}):
        response = await stage.http.request(method, path, content=b"{}", headers=headers)
        problem_of(response, 415, "unsupported-media-type")
    assert [] == stage.node.administration.calls


@pytest.mark.asyncio
async def test_a_body_that_is_too_long_is_refused(stage):
    """The limit applies with and without Content-Length."""
    long = b" " * 20_000

    async def parts():
        yield long[:10_000]
        yield long[10_000:]

    for content in (long, parts()):
        response = await stage.http.post(
            TRANSFER, content=content, headers={"content-type": "application/json"}
        )
        problem_of(response, 413, "too-large")
    assert [] == stage.node.administration.calls


@pytest.mark.parametrize(
    ("method", "path", "status", "kind"),
    [
        ("DELETE", MEMBERS + "/node1", 422, "invalid-content"),
        ("POST", MEMBERS + "/node1/promote", 400, "invalid-request"),
    ],
)
@pytest.mark.asyncio
async def test_an_unexpected_body_is_refused(stage, method, path, status, kind):
    problem_of(await call(stage, method, path, {"force": True}), status, kind)
    assert [] == stage.node.administration.calls


@pytest.mark.parametrize(("method", "path", "body"), CALLS)
@pytest.mark.parametrize("origin", ["http://evil.example", "null", "http://127.0.0.1:1"])
@pytest.mark.asyncio
async def test_a_page_of_another_origin_is_refused(stage, method, path, body, origin):
    """Requests from the node's own page and requests without an Origin header are allowed."""
    stage.node.membership = Membership((stage.node.member, NODE2))
    response = await call(stage, method, path, body, origin=origin)
    problem_of(response, 403, "cross-origin")
    assert [] == stage.node.administration.calls
    await call(stage, method, path, body, origin=stage.server.url)
    assert 1 == len(stage.node.administration.calls)


@pytest.mark.asyncio
async def test_a_truncated_body_changes_nothing(stage):
    """A truncated body may be valid JSON that differs from the intended request."""
    stage.node.membership = Membership((stage.node.member, NODE2))
    _, writer = await asyncio.open_connection(stage.server.host, stage.server.port)
    head = f"POST {TRANSFER} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    writer.write(head.encode() + b"Transfer-Encoding: chunked\r\n\r\n2\r\n{}\r\n")
    assert 200 == (await stage.get("/livez")).status_code
    writer.close()
    await writer.wait_closed()
    assert 200 == (await stage.get("/livez")).status_code
    await stage.server.stop()
    assert [] == stage.node.administration.calls
