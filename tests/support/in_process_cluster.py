"""A cluster of real nodes in the test's process, with optional HTTP servers and tokens.

Every wait is for an event of a node's loop, and has a timeout.
"""

import asyncio
import shutil
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock

from bitnexus.cluster.new.node import Introduction, NewNode, init_node, make_restored
from bitnexus.cluster.offline.restore import open_backup
from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal
from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.api.http.server import HttpServer
from bitnexus.node.config import NodeConfig, load_config
from bitnexus.node.keys.access import add_client
from bitnexus.node.recovery.bootstrap import Invitation, load_bootstrap
from bitnexus.node.runtime.node import Node
from tests.node.real_nodes import cluster_folders, free_ports

TIMEOUT_S = 20.0
CATCH_UP_S = 60.0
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


@asynccontextmanager
async def running_cluster(base, size=3, **options):
    """Yield an `InProcessCluster` whose nodes all run and follow a leader."""
    async with InProcessCluster(base, size, **options) as cluster:
        for name in cluster.configs:  # keeps `nodes` in this order
            await cluster.start(name)
        await cluster.catch_up()
        yield cluster


class InProcessCluster:
    """The configurations of all nodes, the running nodes and their HTTP servers, by name."""

    def __init__(self, base, size=3, *, http=False, tokens=None, booking_days=None, **settings):
        """Create the data directories of `size` initial members, with `NodeConfig` settings.

        With `http`, each node serves its API while it runs. `tokens` maps each client's name to
        its rights and users, and `booking_days` limits them all. Each node gets its own copy of
        the access file.
        """
        base.mkdir(exist_ok=True)
        self._base, self._serves_http = base, http
        self.access_file = base / "access.toml"
        self.secrets = {
            name: add_client(
                self.access_file,
                name,
                rights,
                users,
                all_accounts=not users,
                booking_days=booking_days,
            )
            for name, (rights, users) in (tokens or {}).items()
        }
        if tokens:
            settings["access_file"] = Path(self.access_file.name)
        self.configs = {config.name: config for config in cluster_folders(base, size, **settings)}
        if tokens:
            for config in self.configs.values():
                shutil.copy(self.access_file, config.access_file)
        self.nodes, self.servers = {}, {}

    async def start(self, *names):
        """Start the named nodes concurrently, or all nodes if no name is given."""

        async def start_one(name):
            node = Node(self.configs[name])
            await node.start()
            self.nodes[name] = node
            if self._serves_http:
                await self.serve(name)

        async with asyncio.TaskGroup() as group:
            for name in names or tuple(self.configs):
                group.create_task(start_one(name))

    async def serve(self, name):
        """Start and return the HTTP server of a running node. It stops with the node."""
        config = self.configs[name]
        self.servers[name] = server = HttpServer(
            self.nodes[name], "127.0.0.1", config.http_port, credentials=Credentials(config)
        )
        await server.start()
        return server

    async def stop(self, *names):
        """Stop nodes gracefully."""
        for name in names:
            if name in self.servers:
                await self.servers.pop(name).stop()
            await self.nodes.pop(name).stop()

    async def catch_up(self):
        """Wait until every running node has applied all committed blocks."""
        for node in self.nodes.values():
            await node.read_barrier(timeout_s=CATCH_UP_S)

    async def leader_first(self):
        """Return the names of the running nodes, starting with the leader."""
        await self.catch_up()
        return sorted(self.nodes, key=lambda name: self.nodes[name].status().role != "leader")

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
        """Stop the followers, and then the leader, which has no successor to wait for."""
        for server in self.servers.values():
            await server.stop()
        running = [node for node in self.nodes.values() if node.is_running]
        leaders = [node for node in running if node._parts.core.raft.leadership is not None]
        async with asyncio.TaskGroup() as group:
            for node in self.nodes.values():
                if node not in leaders:
                    group.create_task(node.stop())
        for node in leaders:
            node._parts.peers.administration.transfer_leadership_before_stop = AsyncMock()
            await node.stop()


async def apply_until(node, holds):
    """Wait until `holds(node)` is true, checking after each applied block."""
    async with asyncio.timeout(TIMEOUT_S):
        while not holds(node):
            await node._parts.core.loop.wait_applied(node.applied_index)


def voters(node):
    """Return the voters in the node's current membership."""
    return node.administration.membership.voters


async def first_of(events):
    """Wait for the first of several events."""
    tasks = [asyncio.ensure_future(event) for event in events]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
