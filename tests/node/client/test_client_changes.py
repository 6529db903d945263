"""Cluster changes by the client follow redirects to the leader and are retried only if safe."""

import asyncio

import pytest
from nacl.signing import SigningKey

from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal, Membership
from bitnexus.consensus.membership.members import Member
from bitnexus.node.client.calls.changes import _location
from bitnexus.node.client.errors import (
    ChangeRefusedError,
    NotFoundError,
    ProtocolError,
    RejectedError,
    UnavailableError,
    UnknownChangeFateError,
    UsageError,
)
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.client.policy import failover
from bitnexus.node.client.policy.messages import Request, Response
from tests.node.nowhere import NOWHERE
from tests.node.protocol.key_files import DER, PRIVATE, RAW
from tests.node.scripted_node import (
    REMOVED,
    Answer,
    HangUp,
    ScriptedNode,
    Silence,
    problem,
    watch_pauses,
)

MEMBERS = "/api/v1/cluster/members"
KEY = bytes(SigningKey(b"4" * 32).verify_key).hex()
NODE2 = Member("node2", bytes(SigningKey(b"2" * 32).verify_key), "127.0.0.1:7002", "127.0.0.1:8002")
NO_LEADER = problem(503, "no-leader")


def sent_to(url, path=f"{MEMBERS}/node2?timeout_ms=1"):
    """Return a follower's redirect to `url`."""
    return Answer(307, problem(307, "not-leader").body, {"location": url + path})


@pytest.mark.asyncio
async def test_a_member_key_may_be_der_but_not_a_private_key(stage):
    new = {"name": "node4", "peer": "h:1", "http": "h:2"}
    async with LedgerClient([stage.server.url]) as ledger:
        with pytest.raises(UsageError, match="is a private key"):
            await ledger.add_member(public_key=PRIVATE, **new)
        assert RAW.hex() == (await ledger.add_member(public_key=DER, **new)).members[1].public_key


@pytest.mark.asyncio
async def test_each_change_has_a_client_method(stage):
    """The test adds, promotes, moves and removes a member, and transfers leadership."""
    async with LedgerClient([stage.server.url]) as ledger:
        added = await ledger.add_member(name="node4", public_key=KEY, peer="h:1", http="h:2")
        assert (1, ["leader", "learner"]) == (added.index, [one.role for one in added.members])
        promoted = await ledger.promote_member("node4")
        assert ["leader", "follower"] == [one.role for one in promoted.members]
        moved = await ledger.move_member("node4", http="h:3")
        assert ("h:1", "h:3") == (moved.members[1].peer, moved.members[1].http)
        moved = await ledger.move_member("node4", peer="h:4")
        assert ("h:4", "h:3") == (moved.members[1].peer, moved.members[1].http)
        listed = await ledger.members()
        assert (moved.members, "node1") == (listed.members, listed.leader)
        assert ["node1"] == [one.name for one in (await ledger.remove_member("node4")).members]
        stage.node.membership = Membership((stage.node.member, NODE2))
        assert "node2" == await ledger.transfer_leadership()
        stage.node.leader = "node1"
        assert "node2" == await ledger.transfer_leadership("node2")
    assert [
        "add node4",
        "promote node4",
        "move node4 peer=None http=h:3",
        "move node4 peer=h:4 http=None",
        "remove node4",
        "transfer None",
        "transfer node2",
    ] == stage.node.administration.calls


@pytest.mark.asyncio
async def test_refusals_have_types(stage):
    """Unknown members, refused changes and bad input raise different errors."""
    async with LedgerClient([stage.server.url]) as ledger:
        with pytest.raises(NotFoundError, match="node9 is not a member"):
            await ledger.remove_member("node9")
        with pytest.raises(ChangeRefusedError, match="node1 is already a voter") as caught:
            await ledger.promote_member("node1")
        assert ("invalid-change", 422) == (caught.value.reason, caught.value.problem.status)
        stage.node.administration.faults = [ChangeError(ChangeRefusal.NO_QUORUM, "too few")]
        with pytest.raises(ChangeRefusedError, match="too few") as caught:
            await ledger.remove_member("node1")
        assert ("no-quorum", 409) == (caught.value.reason, caught.value.problem.status)
        with pytest.raises(RejectedError, match=r"\$\.peer"):
            await ledger.move_member("node1", peer="nowhere")


@pytest.mark.asyncio
async def test_the_leader_gets_the_whole_timeout(stage):
    """The per-attempt timeout does not apply to cluster changes."""
    async with LedgerClient([stage.server.url], attempt_timeout_s=0.5, timeout_s=20) as ledger:
        with pytest.raises(NotFoundError):
            await ledger.remove_member("node9")
        with pytest.raises(NotFoundError):
            await ledger.remove_member("node9", timeout_s=7)
    first, second = stage.node.administration.timeouts_s
    assert 19 < first <= 20
    assert 6 < second <= 7


@pytest.mark.asyncio
async def test_the_call_follows_to_the_leader():
    """The redirected request has the same method and body, and the remaining timeout."""
    async with ScriptedNode(Answer(200, {"leader": "node2"})) as leader:
        path = "/api/v1/cluster/transfer-leadership?timeout_ms=1"
        async with (
            ScriptedNode(sent_to(leader.url, path)) as follower,
            LedgerClient([follower.url], timeout_s=20) as ledger,
        ):
            assert "node2" == await ledger.transfer_leadership("node2")
    (seen,) = leader.seen
    assert ("POST", {"to": "node2"}) == (seen.method, seen.json)
    assert int(seen.query["timeout_ms"]) > 19_000


@pytest.mark.asyncio
async def test_a_leader_that_cannot_be_reached_is_asked_for_elsewhere():
    """Nothing was sent to the leader, so the call can safely start again."""
    nowhere = f"http://{NOWHERE}"
    async with (
        ScriptedNode(sent_to(nowhere)) as first,
        ScriptedNode(REMOVED) as second,
        LedgerClient([first.url, second.url]) as ledger,
    ):
        assert 3 == (await ledger.remove_member("node2")).index


@pytest.mark.asyncio
async def test_a_redirect_loop_causes_a_failover():
    """Two nodes can briefly each consider the other to be the leader."""

    def around(_):
        return sent_to(circle.url)

    circle = ScriptedNode(*[around] * 4)
    async with (
        circle,
        ScriptedNode(REMOVED) as other,
        LedgerClient([circle.url, other.url]) as ledger,
    ):
        assert 3 == (await ledger.remove_member("node2")).index


@pytest.mark.asyncio
async def test_an_endless_redirect_loop_is_reported(monkeypatch):
    """The last redirect alone would not explain the failure, such as a shared address."""

    def around(_):
        return sent_to(circle.url)

    monkeypatch.setattr(failover, "_LAST_START_S", 100.0)  # no retry fits into the timeout
    circle = ScriptedNode(*[around] * 4)
    async with circle, LedgerClient([circle.url], timeout_s=20) as ledger:
        with pytest.raises(
            UnavailableError,
            match=r"not-leader, but a different node responds at that address; .* --node",
        ):
            await ledger.remove_member("node2")


@pytest.mark.parametrize(
    "location", ["", "ftp://h/x", "http://h/elsewhere", f"http://h{MEMBERS}/node3"]
)
@pytest.mark.asyncio
async def test_a_redirect_to_another_path_is_refused(location):
    """A redirect may change only the node."""
    async with (
        ScriptedNode(Answer(307, b"", {"location": location})) as node,
        LedgerClient([node.url]) as ledger,
    ):
        with pytest.raises(ProtocolError):
            await ledger.remove_member("node2")


def test_a_redirect_never_downgrades_tls():
    """A node behind a TLS proxy redirects to plain HTTP, which would expose the token."""
    request = Request("DELETE", f"{MEMBERS}/node2")
    for asked, told, expected in (
        ("https", "http", "https"),
        ("https", "https", "https"),
        ("http", "https", "https"),
        ("http", "http", "http"),
    ):
        url, location = f"{asked}://a:1", f"{told}://b:1{request.path}"
        response = Response(url, 307, {"location": location})
        assert f"{expected}://b:1" == _location(response, request)


@pytest.mark.parametrize("step", [NO_LEADER, problem(503, "unavailable"), problem(408, "too-slow")])
@pytest.mark.asyncio
async def test_change_that_was_certainly_not_made_is_retried(step):
    async with (
        ScriptedNode(step) as first,
        ScriptedNode(REMOVED) as second,
        LedgerClient([first.url, second.url]) as ledger,
    ):
        assert 3 == (await ledger.remove_member("node2")).index


@pytest.mark.parametrize(
    "step",
    [
        HangUp(),
        Silence(),
        problem(503, "unknown"),
        problem(500, "internal"),
        Answer(502),
        Answer(504, b"<html>"),
    ],
)
@pytest.mark.asyncio
async def test_change_with_unknown_outcome_is_not_retried(step):
    """The caller must check whether the change was made."""
    async with (
        ScriptedNode(step) as first,
        ScriptedNode() as second,
        LedgerClient([first.url, second.url], timeout_s=0.5) as ledger,
    ):
        with pytest.raises(UnknownChangeFateError, match="may have been applied"):
            await ledger.remove_member("node2")
    assert [] == second.seen


@pytest.mark.parametrize("reason", ["change-under-way", "no-commit-in-term", "transfer-under-way"])
@pytest.mark.asyncio
async def test_a_transient_refusal_is_retried(reason):
    """The call is retried at the leader, and the refusal is raised at the deadline."""
    refusal = problem(409, "change-refused", reason=reason)
    async with (
        ScriptedNode(refusal, refusal, REMOVED, refusal) as node,
        LedgerClient([node.url]) as ledger,
    ):
        pauses = watch_pauses(ledger)
        assert 3 == (await ledger.remove_member("node2")).index
        assert 2 == len(pauses)
        with pytest.raises(ChangeRefusedError) as caught:
            await ledger.remove_member("node2", timeout_s=0.1)
    assert reason == caught.value.reason


@pytest.mark.asyncio
async def test_without_any_leader_the_call_ends_in_time(monkeypatch):
    """Nothing is changed, and the error has the reason."""
    monkeypatch.setattr(failover, "_LAST_START_S", 60.0)
    async with (
        ScriptedNode(NO_LEADER) as node,
        LedgerClient([node.url], timeout_s=5) as ledger,
    ):
        with pytest.raises(UnavailableError, match="scripted no-leader"):
            await asyncio.wait_for(ledger.remove_member("node2"), 5)
