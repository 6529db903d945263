"""A cluster of real nodes in the test's process, for tests of membership changes.

Every wait is for an event of a node's loop and is bounded by TIMEOUT_S.
"""

from __future__ import annotations

import asyncio
import uuid
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from bitnexus.cluster.new.node import Introduction, NewNode, init_node, make_restored
from bitnexus.cluster.offline.restore import open_backup
from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal
from bitnexus.node.config import NodeConfig, load_config
from bitnexus.node.protocol.outcomes import NodeFailedError, RefusedError
from bitnexus.node.recovery.bootstrap import Invitation, load_bootstrap
from bitnexus.node.runtime.node import Node
from bitnexus.node.runtime.shared_settings import shared_settings
from tests.node.cli_stage import run
from tests.node.real_nodes import cluster_folders, free_ports

if TYPE_CHECKING:
    from bitnexus.node.protocol.outcomes import NodeReceipt

TIMEOUT_S = 20.0
CHANGE_S = 5.0
QUIET_S = 1.3
"""Two election timeouts, which is enough for a disruptive node to start an election."""
_LATER = frozenset(
    {
        ChangeRefusal.NOT_LEADER,
        ChangeRefusal.NO_COMMIT_IN_TERM,
        ChangeRefusal.CHANGE_UNDER_WAY,
        ChangeRefusal.TRANSFER_UNDER_WAY,
        ChangeRefusal.NO_QUORUM,
    }
)
"""Transient refusals: the leader is newly elected, or has not reached all members yet."""
SHARED = {
    "audit_all_writes": True,
    "allowed_hosts": ("ledger.example",),
    "cors_origins": ("https://app.example",),
    "clock_grace_s": 0,
    "queue_wait_ms": 900,
    "heartbeat_ms": 200,
    "election_timeout_min_ms": 1_200,
    "election_timeout_max_ms": 2_400,
}


class InProcessCluster:
    """The configurations of all nodes and the running nodes, by name."""

    def __init__(self, base, size=3):
        """Create the data directories of `size` initial members."""
        self._base = base
        base.mkdir(exist_ok=True)
        self.configs = {config.name: config for config in cluster_folders(base, size)}
        self.nodes = {}

    async def start(self, *names):
        """Start the named nodes, or all initial members if no name is given."""

        async def start_one(name):
            node = Node(self.configs[name])
            await node.start()
            self.nodes[name] = node

        async with asyncio.TaskGroup() as group:
            for name in names or tuple(self.configs):
                group.create_task(start_one(name))

    async def stop(self, *names):
        """Stop nodes gracefully."""
        for name in names:
            await self.nodes.pop(name).stop()

    def invite(self, name, backup=None):
        """Create the data directory of a joining node, and return its member entry.

        With `backup`, its chain starts with the blocks of the backup.
        """
        asked = next(iter(self.nodes.values()))
        status = asked.status()
        peer, http = free_ports(2)
        new = NewNode(
            data_dir=self._base / name,
            name=name,
            peer=f"127.0.0.1:{peer}",
            http=f"127.0.0.1:{http}",
        )
        genesis = load_bootstrap(asked.config).genesis
        members = tuple(one.member for one in status.members)
        invitation = Invitation(status.incarnation, status.commit_index, members)
        cluster = Introduction(genesis, invitation)
        if backup is None:
            member = init_node(new, cluster)
        else:
            member = make_restored(new, open_backup(backup), cluster)[0]
        self.configs[name] = load_config(new.data_dir)
        return member

    def bind(self, name, peer):
        """Change the peer address that a node binds at its next start."""
        config = self.configs[name]
        self.configs[name] = NodeConfig(
            data_dir=config.data_dir, name=name, http_port=0, peer_bind=peer
        )

    async def join(self, name, backup=None):
        """Start and add a new node, and wait until it is a voter."""
        member = self.invite(name, backup)
        await self.start(name)
        await self.change(lambda admin: admin.add(member, timeout_s=CHANGE_S))
        await apply_until(self.nodes[name], lambda node: member.public_key in voters(node))

    async def change(self, work):
        """Apply a membership change at the leader, retrying after transient refusals."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                node = self.nodes[await self.leader()]
                try:
                    return await work(node.administration)
                except ChangeError as error:
                    if error.reason not in _LATER:
                        raise
                # There is no event to wait for, so retry after one heartbeat.
                await asyncio.sleep(node.config.heartbeat_ms / 1_000)

    async def leader(self):
        """Wait for a leader and return its name."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                for name, node in self.nodes.items():
                    if node._parts.core.raft.leadership is not None:
                        return name
                await first_of(
                    node._parts.core.loop.wait_leader_change() for node in self.nodes.values()
                )

    async def stays_quiet(self):
        """Return whether the leader and all terms stay unchanged for QUIET_S."""
        terms = {name: node._parts.core.raft.term for name, node in self.nodes.items()}
        try:
            async with asyncio.timeout(QUIET_S):
                await first_of(
                    node._parts.core.loop.wait_leader_change() for node in self.nodes.values()
                )
        except TimeoutError:
            return terms == {name: node._parts.core.raft.term for name, node in self.nodes.items()}
        return False

    async def same_height(self):
        """Wait until every running node has applied a read barrier's index, and return it."""
        leader = self.nodes[await self.leader()]
        index = await leader.read_barrier(timeout_s=TIMEOUT_S)
        for node in self.nodes.values():
            await apply_until(node, lambda node: node.applied_index >= index)
        return index

    async def check(self, receipts):
        """Assert that all nodes have the same chain, with every receipt and no duplicate id."""
        index = await self.same_height()
        chains = [
            [(await node.block(number)).encode() for number in range(index + 1)]
            for node in self.nodes.values()
        ]
        assert all(chains[0] == chain for chain in chains)
        found = {}
        for number in range(1, index + 1):
            block = await next(iter(self.nodes.values())).block(number)
            for position, raw in enumerate(block.transactions):
                assert transaction_id(raw) not in found
                found[transaction_id(raw)] = (number, position)
        assert {one.id: (one.index, one.position) for one in receipts.values()} == {
            key: found[key] for key in receipts
        }

    async def __aenter__(self):
        return self

    async def __aexit__(self, kind, error, trace):
        """Stop all nodes concurrently, because no leadership transfer is needed."""
        async with asyncio.TaskGroup() as group:
            for node in self.nodes.values():
                group.create_task(node.stop())


async def apply_until(node, holds):
    """Wait until `holds(node)` is true, checking after each applied block."""
    async with asyncio.timeout(TIMEOUT_S):
        while not holds(node):
            await node._parts.core.loop.wait_applied(node.applied_index)


def has_removed_alarm(node):
    """Return whether the node raises the REMOVED alarm."""
    return any(alarm.startswith("REMOVED: ") for alarm in node.status().alarms)


def voters(node):
    """Return the voters in the node's current membership."""
    return node.administration.membership.voters


def key_of(node):
    return node._parts.core.raft.member


async def first_of(events):
    """Wait for the first of several events."""
    tasks = [asyncio.ensure_future(event) for event in events]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()


@dataclass
class Load:
    """Records transactions continuously at the running nodes, and retries each until it commits."""

    cluster: InProcessCluster
    workers: int = 4
    receipts: dict[bytes, NodeReceipt] = field(default_factory=dict)
    _tasks: list[asyncio.Task[None]] = field(default_factory=list)
    _stopped: bool = False

    async def _work(self, number):
        while not self._stopped:
            await self.record(number)

    async def record(self, number=0):
        """Record one transaction, retrying after failures."""
        wanted = uuid.uuid4()
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                nodes = list(self.cluster.nodes.values())
                node = nodes[(len(self.receipts) + number) % len(nodes)]
                try:
                    receipt = await node.record_transaction(
                        user_id=f"user{number}",
                        kind="note",
                        payload=number,
                        transaction_id=wanted,
                        timeout_s=2.0,
                    )
                except (RefusedError, NodeFailedError):
                    await asyncio.sleep(0)  # a node that has stopped refuses at once
                    continue
                self.receipts[wanted.bytes] = receipt
                return

    async def __aenter__(self):
        self._tasks = [asyncio.create_task(self._work(n)) for n in range(self.workers)]
        return self

    async def __aexit__(self, kind, error, trace):
        """Stop after the transactions in flight are recorded."""
        self._stopped = True
        if error is not None:
            for task in self._tasks:
                task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=error is not None)


def reported(**settings):
    return shared_settings(NodeConfig(data_dir=".", name="node1", http_port=0, **settings))


def recover(cluster, name):
    """Run a forced recovery on a stopped node."""
    folder = cluster.configs[name].data_dir
    (folder / "node.toml").write_text(f'name = "{name}"\nhttp_port = {free_ports(1)[0]}\n')
    result = run("node", "recover", "--unsafe", "--yes", "--data-dir", folder)
    assert (0, "") == (result.code, result.stderr)
