"""A cluster of real nodes in the test's own process, whose members come, go, fail and come back.

Waits are for events of the nodes' own loops, bounded by TIMEOUT_S. Relies on real nodes.
"""

from __future__ import annotations

import asyncio
import uuid
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal
from bitnexus.node.bootstrap import Invitation, load_bootstrap
from bitnexus.node.cli.init import Introduction, NewNode, init_node
from bitnexus.node.cli.restore import make_restored, open_backup
from bitnexus.node.config import NodeConfig, load_config
from bitnexus.node.outcomes import NodeFailedError, RefusedError
from bitnexus.node.runtime.node import Node
from tests.node.real_nodes import cluster_folders, free_ports

if TYPE_CHECKING:
    from bitnexus.node.outcomes import NodeReceipt

TIMEOUT_S = 20.0
CHANGE_S = 5.0
QUIET_S = 1.3
"""Two election timeouts: whoever meant to disturb the others would have done so."""
_LATER = frozenset(
    {
        ChangeRefusal.NOT_LEADER,
        ChangeRefusal.NO_COMMIT_IN_TERM,
        ChangeRefusal.CHANGE_UNDER_WAY,
        ChangeRefusal.TRANSFER_UNDER_WAY,
        ChangeRefusal.NO_QUORUM,
    }
)
"""Refusals that pass: a leader was just elected, or has not heard from all yet."""


class Town:
    """The nodes that run, by name, and the folders of all."""

    def __init__(self, base, size=3):
        """Folders for `size` first members; nothing runs."""
        self._base = base
        base.mkdir(exist_ok=True)
        self.configs = {config.name: config for config in cluster_folders(base, size)}
        self.nodes = {}

    async def start(self, *names):
        """Start nodes, all first members without names."""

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
        """Make the folder of a node that joins, from what a running node knows; its member.

        With a backup its chain begins with the backup's blocks.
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
        """Have a node listen at another address from its next start on."""
        config = self.configs[name]
        self.configs[name] = NodeConfig(
            data_dir=config.data_dir, name=name, http_port=0, peer_bind=peer
        )

    async def join(self, name, backup=None):
        """A new node runs, is added, and is waited for until it votes."""
        member = self.invite(name, backup)
        await self.start(name)
        await self.change(lambda admin: admin.add(member, timeout_s=CHANGE_S))
        await until(self.nodes[name], lambda node: member.public_key in voters(node))

    async def change(self, work):
        """Make a change at whoever leads, as soon as it may be made."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                node = self.nodes[await self.leader()]
                try:
                    return await work(node.administration)
                except ChangeError as error:
                    if error.reason not in _LATER:
                        raise
                # A heartbeat's time, in which nothing need happen that could be waited for.
                await asyncio.sleep(node.config.heartbeat_ms / 1_000)

    async def leader(self):
        """The running node that leads, as soon as there is one."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                for name, node in self.nodes.items():
                    if node._raft.leadership is not None:
                        return name
                await first_of(node._loop.wait_leader_change() for node in self.nodes.values())

    async def stays_quiet(self):
        """Whether nobody hears of another leader for a while, and no term rises."""
        terms = {name: node._raft.term for name, node in self.nodes.items()}
        try:
            async with asyncio.timeout(QUIET_S):
                await first_of(node._loop.wait_leader_change() for node in self.nodes.values())
        except TimeoutError:
            return terms == {name: node._raft.term for name, node in self.nodes.items()}
        return False

    async def same_height(self):
        """Wait until every running node has applied what a barrier covers; how far that is."""
        leader = self.nodes[await self.leader()]
        index = await leader.read_barrier(timeout_s=TIMEOUT_S)
        for node in self.nodes.values():
            await until(node, lambda node: node.applied_index >= index)
        return index

    async def check(self, receipts):
        """Every node has the same chain, in which every receipt is true and no id is twice."""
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
        """Nothing runs yet."""
        return self

    async def __aexit__(self, kind, error, trace):
        """Stop everything, all at once: nobody is left to hand over to."""
        async with asyncio.TaskGroup() as group:
            for node in self.nodes.values():
                group.create_task(node.stop())


async def until(node, holds):
    """Wait until something holds at a node that comes with its blocks."""
    async with asyncio.timeout(TIMEOUT_S):
        while not holds(node):
            await node._loop.wait_applied(node.applied_index)


def says_removed(node):
    """Whether a node's status tells a person that it was removed."""
    return any(alarm.startswith("REMOVED: ") for alarm in node.status().alarms)


def voters(node):
    """Who votes, as far as a node knows."""
    return node.administration.membership.voters


def key_of(node):
    """A node's key."""
    return node._raft.member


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
    """Transactions recorded all the while at whichever nodes run, each retried until it is."""

    town: Town
    workers: int = 4
    receipts: dict[bytes, NodeReceipt] = field(default_factory=dict)
    _tasks: list[asyncio.Task[None]] = field(default_factory=list)
    _stopped: bool = False

    async def _work(self, number):
        while not self._stopped:
            await self.record(number)

    async def record(self, number=0):
        """Record one transaction, whatever happens meanwhile."""
        wanted = uuid.uuid4()
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                nodes = list(self.town.nodes.values())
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
        """Begin."""
        self._tasks = [asyncio.create_task(self._work(n)) for n in range(self.workers)]
        return self

    async def __aexit__(self, kind, error, trace):
        """End with the transactions under way, recorded."""
        self._stopped = True
        if error is not None:
            for task in self._tasks:
                task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=error is not None)
