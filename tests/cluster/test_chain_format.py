"""Real nodes with `max_chain_format` and `read_replica`, in the test's own process."""

from unittest import mock

import msgspec
import pytest
from nacl.signing import SigningKey

from bitnexus.cluster.cli.operations.status import format_advice
from bitnexus.consensus.block import MAX_CHAIN_FORMAT
from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal
from bitnexus.node.api.messages.serializers import cluster_shape
from bitnexus.node.config import ConfigError, NodeConfig
from bitnexus.node.protocol.outcomes import ChainFormatError
from bitnexus.node.runtime.membership import format_switch
from bitnexus.node.runtime.membership.administration import Administration
from bitnexus.node.runtime.node import Node
from tests.cluster.member_stage import Load
from tests.node.cli_stage import run
from tests.node.real_nodes import cluster_folders
from tests.support.in_process_cluster import CHANGE_S, TIMEOUT_S, InProcessCluster, voters
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio


def configure(cluster, name, **settings):
    cluster.configs[name] = msgspec.structs.replace(cluster.configs[name], **settings)


def has_alarm(node, start):
    return any(alarm.startswith(start) for alarm in node.alarms)


async def add(cluster, name, **settings):
    member = cluster.invite(name)
    configure(cluster, name, **settings)
    await cluster.start(name)
    await cluster.change(lambda admin: admin.add(member, timeout_s=CHANGE_S))
    return member


async def test_max_chain_format_prevents_the_switch_and_cannot_undo_it(tmp_path):
    async with InProcessCluster(tmp_path) as cluster:
        configure(cluster, "node3", max_chain_format=1)
        await cluster.start()
        first = cluster.nodes["node1"]
        with pytest.raises(ChangeError, match="node3 accepts only format 1") as caught:
            await first.administration.upgrade(timeout_s=TIMEOUT_S)
        assert ChangeRefusal.FORMAT_NOT_ACCEPTED is caught.value.reason
        advice = format_advice(cluster_shape(first.status()))
        assert "the chain has format 1; node3 accepts only format 1" == advice

        await cluster.stop("node3")
        configure(cluster, "node3", max_chain_format=2)
        await cluster.start("node3")
        await until(lambda: "only format 2" in format_advice(cluster_shape(first.status())))
        await first.administration.upgrade(to=2, timeout_s=TIMEOUT_S)
        with pytest.raises(ChangeError, match=r"has format 2.* node3 accepts only format 2"):
            await first.administration.upgrade(timeout_s=TIMEOUT_S)
        await cluster.same_height()
        await cluster.stop("node3")
        configure(cluster, "node3", max_chain_format=1)
        with pytest.raises(ConfigError, match="is 1, but this node's chain already has format 2"):
            await Node(cluster.configs["node3"]).start()


async def test_an_upgrade_goes_only_to_the_given_format(tmp_path):
    async with InProcessCluster(tmp_path, 2) as cluster:
        configure(cluster, "node2", max_chain_format=3)
        await cluster.start()
        node = cluster.nodes["node1"]
        for to in (2, 3, 3):
            assert to == await node.administration.upgrade(to=to, timeout_s=TIMEOUT_S)
            assert to == node.chain_format
        for to, reason, detail in (
            (2, ChangeRefusal.INVALID, "has format 3, and cannot return to format 2"),
            (4, ChangeRefusal.FORMAT_NOT_ACCEPTED, "node2 accepts only format 3"),
            (6, ChangeRefusal.INVALID, "format 6 is unknown"),
        ):
            with pytest.raises(ChangeError, match=detail) as caught:
                await node.administration.upgrade(to=to, timeout_s=TIMEOUT_S)
            assert (reason, 3) == (caught.value.reason, node.chain_format)


async def test_a_new_chain_starts_in_the_newest_format_by_default(tmp_path):
    (made,) = cluster_folders(tmp_path, 1)
    async with Node(NodeConfig(data_dir=made.data_dir, name=made.name, http_port=0)) as node:
        await until(lambda: MAX_CHAIN_FORMAT == node.chain_format)


async def test_a_first_request_waits_for_the_switch_of_a_new_chain(tmp_path):
    """The request can precede the leader's own switch, which this test leaves out."""
    async with InProcessCluster(tmp_path, 2, initial_chain_format=4) as cluster:
        with mock.patch.object(Administration, "initialize_chain"):
            await cluster.start()
            await cluster.nodes["node1"].open_account("ada", currency="EUR", timeout_s=TIMEOUT_S)
        assert 4 == cluster.nodes["node1"].chain_format


async def test_a_new_chain_switches_after_a_restart_once_every_member_runs(tmp_path):
    async with InProcessCluster(tmp_path, initial_chain_format=4) as cluster:
        await cluster.start("node1", "node2")
        await cluster.nodes["node1"].record_transaction(user_id="ada", kind="note", payload=1)
        await cluster.stop("node1", "node2")
        await cluster.start("node1", "node2")
        await cluster.nodes["node1"].read_barrier(timeout_s=TIMEOUT_S)
        await cluster.start("node3")
        await until(lambda: 4 == cluster.nodes["node1"].chain_format)


async def test_a_new_chain_starts_in_the_newest_format_that_every_member_accepts(tmp_path):
    async with InProcessCluster(tmp_path, 2, initial_chain_format=4) as cluster:
        configure(cluster, "node2", max_chain_format=3)
        configure(cluster, "node2", election_timeout_min_ms=50_000, election_timeout_max_ms=60_000)
        await cluster.start()
        await until(lambda: cluster.nodes["node1"].chain_format == 3)
        await until(lambda: not list(tmp_path.rglob(format_switch.NEW_CHAIN_FILE)))


async def test_a_founder_that_never_ran_does_not_switch_an_old_chain(tmp_path, monkeypatch):
    """Its store is empty as in a new cluster, but the first block is older than its start."""
    async with InProcessCluster(tmp_path) as cluster:
        await cluster.start("node1", "node2")
        await cluster.nodes["node1"].record_transaction(user_id="ada", kind="note", payload=1)
        monkeypatch.setattr(format_switch, "LATE_FOUNDER_US", 0)
        configure(cluster, "node3", initial_chain_format=MAX_CHAIN_FORMAT)
        await cluster.start("node3")
        with pytest.raises(ChainFormatError, match="must first run `bitnexus cluster upgrade`"):
            await cluster.nodes["node3"].open_account("ada", currency="EUR", timeout_s=TIMEOUT_S)
        await until(lambda: not list(tmp_path.rglob(format_switch.NEW_CHAIN_FILE)))
        assert cluster.nodes["node3"].chain_format == 1


@pytest.mark.parametrize("old_format", [1, 2])
async def test_only_an_upgrade_switches_an_old_chain(tmp_path, old_format):
    async with InProcessCluster(tmp_path, 1) as cluster:
        await cluster.start()
        await cluster.nodes["node1"].record_transaction(user_id="ada", kind="note", payload=1)
        await cluster.nodes["node1"].administration.upgrade(to=old_format, timeout_s=TIMEOUT_S)
        await cluster.stop("node1")
        configure(cluster, "node1", initial_chain_format=MAX_CHAIN_FORMAT)
        await cluster.start("node1")
        node = cluster.nodes["node1"]
        with pytest.raises(ChainFormatError, match="must first run `bitnexus cluster upgrade`"):
            await node.lock_period("2020-01-31")
        assert old_format == node.chain_format

        await node.administration.upgrade(timeout_s=TIMEOUT_S)
        assert "2020-01-31" == (await node.lock_period("2020-01-31")).through


async def test_a_recovery_key_does_not_switch_an_old_chain(tmp_path):
    async with InProcessCluster(tmp_path, 1) as cluster:
        await cluster.start()
        node = cluster.nodes["node1"]
        await node.read_barrier(timeout_s=TIMEOUT_S)
        key = bytes(SigningKey.generate().verify_key)
        with pytest.raises(ChangeError, match="First run `bitnexus cluster upgrade`"):
            await node.administration.set_recovery_key(key, timeout_s=TIMEOUT_S)
        assert 1 == node.chain_format


async def test_a_joiner_that_rejects_the_format_is_reported_until_it_accepts(tmp_path):
    async with InProcessCluster(tmp_path, 1) as cluster:
        await cluster.start()
        leader = cluster.nodes["node1"]
        await leader.administration.upgrade(timeout_s=TIMEOUT_S)
        member = await add(cluster, "late", max_chain_format=2)
        await until(lambda: has_alarm(leader, "FORMAT: late accepts only chain format 2"))
        await until(lambda: has_alarm(cluster.nodes["late"], "REJECTED: this node rejected"))
        assert member.public_key not in voters(leader)

        await cluster.stop("late")
        configure(cluster, "late", max_chain_format=MAX_CHAIN_FORMAT)
        await cluster.start("late")
        await until(lambda: member.public_key in voters(leader) and not leader.alarms)


async def test_a_read_replica_serves_clients_and_votes_only_after_its_promotion(tmp_path):
    async with InProcessCluster(tmp_path, 1) as cluster:
        await cluster.start()
        member = await add(cluster, "replica", read_replica=True)
        leader, replica = cluster.nodes["node1"], cluster.nodes["replica"]
        receipt = await replica.record_transaction(user_id="ada", kind="note", payload=1)
        assert receipt.index <= await replica.read_barrier(timeout_s=TIMEOUT_S)
        await until(lambda: cluster_shape(leader.status()).members[1].read_replica)
        assert await cluster.stays_quiet()
        assert member.public_key not in voters(leader)

        await cluster.change(lambda admin: admin.promote("replica", timeout_s=CHANGE_S))
        assert not cluster_shape(leader.status()).members[1].read_replica
        assert "replica" == await cluster.change(
            lambda admin: admin.transfer_leadership("replica", timeout_s=CHANGE_S)
        )


async def test_a_read_replica_takes_over_by_a_forced_recovery(tmp_path):
    async with InProcessCluster(tmp_path, 1) as cluster:
        await cluster.start()
        await add(cluster, "replica", read_replica=True)
        load = Load(cluster)
        await load.record()
        await cluster.same_height()
        await cluster.stop("replica", "node1")
        place = cluster.configs["replica"].data_dir
        with (place / "node.toml").open("a") as file:
            file.write("read_replica = true\n")
        command = ("node", "recover", "--unsafe", "--yes", "--data-dir", place)
        result = run(*command)
        assert 0 == result.code, result.stderr

        await cluster.start("replica")
        await load.record()
        await cluster.check(load.receipts)
