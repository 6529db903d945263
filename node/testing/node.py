"""`MemoryNode`: a `Node` that is the only member of its cluster and keeps its data in memory.

It builds the `Services` and `Proofs` of a real node, and inherits the methods that the HTTP
handlers call. It has no membership changes, metrics or background tasks.
"""

import random
from pathlib import Path
from typing import Final, NoReturn

from nacl.signing import SigningKey

from bitnexus.consensus.block import Sealer
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block
from bitnexus.consensus.raft import Raft
from bitnexus.node import VERSION
from bitnexus.node.books.queries import QueryService
from bitnexus.node.config import NodeConfig
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.replica import Replica
from bitnexus.node.peers.report import Report
from bitnexus.node.protocol.outcomes import ClusterStatus
from bitnexus.node.runtime.membership.approvals import ChangeApprovals
from bitnexus.node.runtime.monitors.member_monitor import MemberMonitor
from bitnexus.node.runtime.monitors.routing import RoutingAdvisor
from bitnexus.node.runtime.node import Node
from bitnexus.node.runtime.parts.services import Proofs, Services
from bitnexus.node.runtime.reporting.status import cluster_status
from bitnexus.node.testing.loop import MemoryLoop
from bitnexus.node.testing.stores import CachedChain, MemoryIndex
from bitnexus.storage.index.recent import Lookup, RecentIndex

NAME: Final = "memory"
"""The name of the cluster and of its member."""
HOST: Final = "memory.invalid"
"""The member's host name, which cannot be resolved (RFC 6761 §6.4)."""


class MemoryNode(Node):
    """A running leader with a new cluster id, whose chain has the newest format."""

    def __init__(self) -> None:
        super().__init__(NodeConfig(data_dir=Path(), name=NAME, http_port=0))
        key = SigningKey.generate()
        member = Member(NAME, bytes(key.verify_key), peer=f"{HOST}:1", http=f"{HOST}:80")
        chain = CachedChain(genesis_block(Genesis(NAME, 0, (member,))))
        generator = random.Random()  # noqa: S311 - not secret
        raft = Raft(
            config=RaftConfig(),
            member=member.public_key,
            cluster_id=chain.cluster_id,
            sealer=Sealer(key, chain.cluster_id, generator),
            chain=chain,
            hard_state=chain.hard_state,
            applied_index=0,
            random=generator,
        )
        index, recent = MemoryIndex(), RecentIndex()
        lookup = Lookup(index, recent)
        limits = QueueLimits(self.config.queue_transactions, self.config.queue_bytes)
        replica = Replica(raft=raft, recent=recent, lookup=lookup, limits=limits)
        queries = QueryService(lookup, index, chain, recent=raft.log.recent_block, on_fault=_raise)
        approvals = _NoApprovals(chain, replica, signing_key=key, data_dir=Path(), send=_drop)
        self.loop = MemoryLoop(replica, chain, index)
        self._services = Services(chain, replica, self.loop, queries)
        self._proofs = Proofs(self, self._services, approvals, key, send=_drop)
        self._monitor = MemberMonitor(replica, own_report=self._report, connected=tuple, send=_drop)
        self.cluster_id, self.is_running = chain.cluster_id, True
        self.loop.run()  # wins the election
        replica.format_switch.request(self.config.max_chain_format)
        self.loop.run()
        self.loop.clock.is_running = True

    async def read_barrier(self, *, timeout_s: float) -> int:  # noqa: ARG002 - it never waits
        """Expire the holds that are due, and return the applied index."""
        self.loop.run()
        return self.applied_index

    @property
    def unready_reason(self) -> None:
        """None, because the only member never lags."""

    def status(self) -> ClusterStatus:
        """Return the status of the cluster and its only member."""
        return cluster_status(NAME, NAME, self._services.raft, self._monitor)

    @property
    def routing(self) -> RoutingAdvisor:
        """The advisor, which recommends the only member."""
        return self._monitor.routing

    @property
    def incarnations(self) -> tuple[bytes, ...]:
        """The cluster id, because the cluster is never recovered."""
        return (self.cluster_id,)

    def _check_running(self) -> None:
        """Do nothing, because the node never stops."""

    def _report(self) -> Report:
        return Report(
            commit_index=self.commit_index,
            applied_index=self.applied_index,
            disk_free_bytes=0,
            disk_total_bytes=0,
            shortage="",
            alarms=(),
            version=VERSION,
            max_chain_format=self.config.max_chain_format,
        )


class _NoApprovals(ChangeApprovals):
    """The approvals of a cluster whose voters never change. They are never run or saved."""

    async def wait_exchanged(self, timeout_s: float = 0.0) -> None:
        """Return immediately."""


def _drop(*_message: object) -> bool:
    return False


def _raise(error: Exception) -> NoReturn:
    raise error
