"""`MemoryNode`: a `Node` that is the only member of its cluster and keeps its data in memory.

It has the Raft core, the replica and the queries of a real node, and inherits the methods that the
HTTP handlers call. It has no membership changes, metrics or background tasks.
"""

from __future__ import annotations

import random
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn, cast

from nacl.signing import SigningKey

from bitnexus.consensus.block import Sealer
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block
from bitnexus.consensus.raft import Raft
from bitnexus.node import VERSION
from bitnexus.node.books.account_reads import AccountReader
from bitnexus.node.books.queries import QueryService
from bitnexus.node.config import NodeConfig
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.replica import Replica
from bitnexus.node.peers.report import Report
from bitnexus.node.proofs.make import ProofBuilder
from bitnexus.node.proofs.witness.submitter import WitnessSubmitter
from bitnexus.node.runtime.approvals import ChangeApprovals
from bitnexus.node.runtime.calls import SubmissionTracker
from bitnexus.node.runtime.components import Components
from bitnexus.node.runtime.cosigning import Cosigner
from bitnexus.node.runtime.monitors.members_watch import MemberMonitor
from bitnexus.node.runtime.node import Node
from bitnexus.node.runtime.request_signatures import RequestSignatures
from bitnexus.node.runtime.status import AppliedBlocks, cluster_status
from bitnexus.node.testing.loop import MemoryLoop
from bitnexus.node.testing.stores import CachedChain, MemoryIndex
from bitnexus.storage.index.recent import Lookup, RecentIndex

if TYPE_CHECKING:
    from bitnexus.node.protocol.outcomes import ClusterStatus
    from bitnexus.node.runtime.loop import MemberLoop
    from bitnexus.storage.chain.store import ChainStore
    from bitnexus.storage.index.store import IndexStore

NAME: Final = "memory"
"""The name of the cluster and of its member."""
HOST: Final = "memory.invalid"
"""The member's host name, which cannot be resolved (RFC 6761 §6.4)."""


class MemoryNode(Node):
    """A running leader with a new cluster id, whose chain has the newest format."""

    def __init__(self) -> None:
        super().__init__(NodeConfig(data_dir=Path(), name=NAME, http_port=0))
        parts = _MemoryComponents(self, is_stopped=lambda: False, on_starting=lambda: None)
        self._parts, self.loop = parts, parts.open()
        self.loop.run()  # wins the election
        self._parts.replica.format_switch.request(self.config.max_chain_format)
        self.loop.run()
        self.loop.clock.is_running = True

    async def read_barrier(self, *, timeout_s: float) -> int:  # noqa: ARG002 - it never waits
        """Expire the holds that are due, and return the applied index."""
        self.loop.run()
        return self.applied_index

    def status(self) -> ClusterStatus:
        """Return the status of the cluster and its only member."""
        return cluster_status(
            NAME,
            NAME,
            self._parts.raft,
            cluster_id=self.cluster_id,
            incarnation=self.cluster_id,
            alarms=(),
            checkpointer=None,
            watch=self._parts.watch,
            backup=None,
        )

    @property
    def incarnations(self) -> tuple[bytes, ...]:
        """The cluster id, because the cluster is never recovered."""
        return (self.cluster_id,)


class _MemoryComponents(Components):
    """The parts that requests need, without disks, sockets or tasks."""

    def open(self) -> MemoryLoop:
        """Create the parts, and return the loop that drives the replica."""
        key = SigningKey.generate()
        member = Member(NAME, bytes(key.verify_key), peer=f"{HOST}:1", http=f"{HOST}:80")
        chain = CachedChain(genesis_block(Genesis(NAME, 0, (member,))))
        self._node.cluster_id = chain.cluster_id
        generator = random.Random()  # noqa: S311 - not secret
        self.raft = Raft(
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
        self.replica = Replica(raft=self.raft, recent=recent, lookup=lookup, limits=limits)
        loop = MemoryLoop(self.replica, chain, index)
        self.loop = cast("MemberLoop", loop)
        self.chain, self.index = cast("ChainStore", chain), cast("IndexStore", index)
        self.calls = SubmissionTracker(offer=loop.submit, expire=self._expire)
        self.signatures = RequestSignatures(self.replica.books.signatures)
        self.watch = MemberMonitor(
            self.replica, own_report=self._report, connected=tuple, send=_drop
        )
        self._open_queries(lookup)
        self._open_proofs(key)
        self.is_running = True
        return loop

    def _open_queries(self, lookup: Lookup) -> None:
        self.queries = QueryService(
            lookup, self.index, self.chain, recent=self.raft.log.recent_block, on_fault=_raise
        )
        self.books = AccountReader(
            self.queries,
            cached=self.replica.books.applied.queried_account,
            applied_index=lambda: self.replica.applied_index,
        )
        self._node.applied_blocks = AppliedBlocks(self.loop, self.chain)

    def _open_proofs(self, key: SigningKey) -> None:
        self._node.proving = ProofBuilder(
            self.chain, cluster_id=self.chain.cluster_id, signing_key=key, on_damage=_raise
        )
        self._node.witnessing = WitnessSubmitter(
            (),
            self._node.proving,
            applied_size=lambda: self.replica.applied_index + 1,
            interval_s=self.config.witness_interval_s,
            shared_key=None,
        )
        self._node.cosigning = Cosigner(
            proving=self._node.proving,
            books=self.books,
            approvals=_NoApprovals(
                self.chain, self.replica, signing_key=key, data_dir=Path(), send=_drop
            ),
            roster=self.raft.log.roster,
            signing_key=key,
            send=_drop,
            wait_applied=lambda index: self.loop.wait_applied(index - 1),
        )

    def delay_cause(self) -> str:
        return ""

    def _report(self) -> Report:
        return Report(
            commit_index=self.raft.log.commit_index,
            applied_index=self.replica.applied_index,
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
