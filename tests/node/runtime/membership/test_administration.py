"""Administrative calls on a real single-member node, and on a follower."""

from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
from nacl.signing import SigningKey
from structlog.testing import capture_logs

from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal, Membership
from bitnexus.consensus.membership.members import Member
from bitnexus.node.protocol.outcomes import UnknownChangeError
from bitnexus.node.runtime.membership.administration import Administration
from bitnexus.node.runtime.node import Node
from tests.node.real_nodes import cluster_folders, free_ports, started_nodes
from tests.support.waiting import spin_until

KEY = bytes(SigningKey(b"4" * 32).verify_key)
NODE4 = Member("node4", KEY, "127.0.0.1:1", "127.0.0.1:1")


async def refusal(call):
    """Return the reason and message of a refused call."""
    with pytest.raises(ChangeError) as caught:
        await call
    return caught.value.reason, caught.value.detail


@pytest.mark.asyncio
async def test_change_returns_the_block_that_records_it(node):
    """The resulting members match both the block and the node's status."""
    await node.read_barrier(timeout_s=5)
    calls = node.administration
    added = await calls.add(NODE4, timeout_s=5)
    assert added.block_hash == (await node.block(added.index)).hash
    assert [("node1", "leader"), ("node4", "learner")] == [
        (one.member.name, one.role) for one in node.status().members
    ]
    moved = await calls.move("node4", peer=None, http="127.0.0.1:2", timeout_s=5)
    after = Member("node4", KEY, "127.0.0.1:1", "127.0.0.1:2")
    assert (added.index + 1, after) == (moved.index, moved.membership.named("node4"))
    removed = await calls.remove("node4", timeout_s=5)
    assert ["node1"] == [one.name for one in removed.membership.members]


@pytest.mark.asyncio
async def test_refusal_names_the_member_that_has_a_name_or_address(node):
    """A position in the internal member list would mean nothing to the operator."""
    await node.read_barrier(timeout_s=5)
    calls = node.administration
    await calls.add(NODE4, timeout_s=5)
    own = node.status().members[0].member
    for taken, what in (
        (NODE4, "name"),
        (Member("node5", KEY, "h:1", "h:1"), "public_key"),
        (Member("node5", bytes(32), "127.0.0.1:1", "h:1"), "peer"),
        (Member("node5", bytes(32), "127.0.0.1:3", "127.0.0.1:1"), "http"),
    ):
        expected = (ChangeRefusal.INVALID, f"{what}: already used by member node4")
        assert expected == await refusal(calls.add(taken, timeout_s=5))
    assert (ChangeRefusal.INVALID, "peer: already used by member node1") == await refusal(
        calls.move("node4", peer=own.peer, http=None, timeout_s=5)
    )
    assert (ChangeRefusal.INVALID, "http: already used by member node1") == await refusal(
        calls.move("node4", peer=None, http=own.http, timeout_s=5)
    )


@pytest.mark.asyncio
async def test_mistyped_address_cannot_break_the_quorum(tmp_path):
    """A quorum of two needs both members, and only a quorum can correct the address."""
    async with started_nodes(cluster_folders(tmp_path, 2)) as nodes:
        await nodes[0].read_barrier(timeout_s=5)
        leader = next(node for node in nodes if node.status().role == "leader")
        other = next(node for node in nodes if node is not leader)
        right = leader.administration.membership.named(other.config.name)
        for peer in (f"127.0.0.1:{free_ports(1)[0]}", right.peer):
            made = await leader.administration.move(right.name, peer=peer, http=None, timeout_s=5)
            assert peer == made.membership.named(right.name).peer


@pytest.mark.asyncio
async def test_leader_initializes_the_format_and_the_key(tmp_path):
    configs = cluster_folders(tmp_path, 2, initial_chain_format=3, initial_recovery_key=KEY.hex())
    async with started_nodes(configs) as (node, _):
        await spin_until(lambda: node.status().recovery_key is not None)
        await node.read_barrier(timeout_s=5)
        assert (KEY, 3) == (node.status().recovery_key, node.status().chain_format)


@pytest.mark.asyncio
async def test_follower_refuses_changes_without_validating_them():
    """Its chain may be behind, so an unknown name may still be a member."""
    log = SimpleNamespace(roster=SimpleNamespace(latest=Membership((NODE4,))))
    replica = SimpleNamespace(raft=SimpleNamespace(leadership=None, log=log))
    calls = Administration(
        None,
        replica,
        switch_format=None,
        wait_approved=None,
        check_promotion=None,
        check_address=None,
        confirm_clock=None,
    )
    for call in (
        calls.add(NODE4, timeout_s=1),
        calls.promote("node9", timeout_s=1),
        calls.remove("node9", timeout_s=1),
        calls.move("node9", peer="h:1", http=None, timeout_s=1),
        calls.transfer_leadership("node9", timeout_s=1),
    ):
        assert ChangeRefusal.NOT_LEADER is (await refusal(call))[0]


@pytest.mark.asyncio
async def test_log_names_the_requester_and_the_outcome_of_a_change(tmp_path):
    async with Node(cluster_folders(tmp_path, 1)[0]) as node:
        await node.read_barrier(timeout_s=5)
        calls = node.administration
        with capture_logs() as lines:
            added = await calls.add(NODE4, timeout_s=5, client="ops")
            await refusal(calls.promote("node4", timeout_s=5, client="ops"))
            await calls.remove("node4", timeout_s=5)
    asked, made, second, refused, third, last = lines
    what = {"client": "ops", "change": "add", "member": "node4", "public_key": KEY.hex()}
    assert what.items() <= asked.items()
    assert ("change_asked", "127.0.0.1:1") == (asked["event"], asked["peer"])
    assert (asked | {"event": "change_made", "index": added.index}) == made
    assert ("change_asked", "promote") == (second["event"], second["change"])
    assert ("change_refused", "not-caught-up") == (refused["event"], refused["reason"])
    assert ("(this process)", "remove") == (third["client"], third["change"])
    assert "change_made" == last["event"]


@pytest.mark.asyncio
async def test_log_reports_a_transfer_and_a_change_with_an_unknown_outcome(tmp_path):
    async with started_nodes(cluster_folders(tmp_path, 2)) as nodes:
        await nodes[0].read_barrier(timeout_s=5)
        leader, other = sorted(nodes, key=lambda node: node.status().role != "leader")
        with capture_logs() as lines:
            to = other.config.name
            assert to == await leader.administration.transfer_leadership(
                to, timeout_s=5, client="ops"
            )
            await other.read_barrier(timeout_s=5)
            with pytest.raises(UnknownChangeError):
                await other.administration.add(NODE4, timeout_s=0, client="ops")
    made = {"event": "change_made", "change": "transfer-leadership", "to": to, "leader": to}
    own = [line for line in lines if line["event"].startswith("change_")]
    assert made.items() <= own[1].items()
    assert "change_unknown" == own[3]["event"]
    assert "was not committed within" in own[3]["detail"]


@pytest.mark.asyncio
async def test_text_of_a_request_adds_no_line_to_the_log(tmp_path):
    name = "x\r\nevent=change_made \x1b[2J\u2028\u202e"
    async with Node(cluster_folders(tmp_path, 1)[0]) as node:
        await node.read_barrier(timeout_s=5)
        with capture_logs() as lines:
            await refusal(node.administration.remove(name, timeout_s=5, client="ops"))
    assert ["change_asked", "change_refused"] == [line["event"] for line in lines]
    assert all(str(value).isprintable() for line in lines for value in line.values())


@pytest.mark.asyncio
async def test_single_node_stops_without_a_leadership_transfer_or_warning(tmp_path):
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(Node(cluster_folders(tmp_path, 1)[0]))
        await node.read_barrier(timeout_s=5)
        with capture_logs() as lines:
            await stack.aclose()
    assert [] == [line for line in lines if line["log_level"] == "warning"]


@pytest.mark.asyncio
async def test_a_stopping_follower_applies_the_blocks_that_it_has_acknowledged(tmp_path):
    """Without clients, it would learn of the last commit only from the next heartbeat."""
    async with started_nodes(cluster_folders(tmp_path, 2)) as nodes:
        await nodes[0].record_transaction(user_id="ada", kind="note", payload=0)
        leader, follower = sorted(nodes, key=lambda node: node.status().role != "leader")
        leadership = leader._parts.core.raft.leadership
        (progress,) = leadership.followers.values()
        await follower.read_barrier(timeout_s=10)
        progress.has_clients_until_us = 0
        receipt = await leader.record_transaction(user_id="ada", kind="note", payload=1)
        await follower.stop()
        assert receipt.index == follower._parts.stores.indexer.applied_index
