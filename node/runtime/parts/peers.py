"""The parts that connect a node to the other members, and manage those members."""

from collections.abc import Callable

from bitnexus.consensus.messages import MemberId
from bitnexus.node.member.channel import Channel
from bitnexus.node.peers.disk_ids import KeyReuseGuard
from bitnexus.node.peers.report import Report
from bitnexus.node.peers.transport import Transport
from bitnexus.node.protocol.outcomes import MemberState
from bitnexus.node.recovery.bootstrap import check_name
from bitnexus.node.runtime.copies.bulk_copy import BulkCopy, is_far_behind
from bitnexus.node.runtime.cosigning import Cosigner
from bitnexus.node.runtime.membership.administration import Administration
from bitnexus.node.runtime.membership.format_switch import NewChain
from bitnexus.node.runtime.membership.promotion_guard import PromotionGuard
from bitnexus.node.runtime.membership.shared_settings import shared_settings
from bitnexus.node.runtime.monitors.member_monitor import MemberMonitor
from bitnexus.node.runtime.parts.core import Core
from bitnexus.node.runtime.parts.histories import Histories
from bitnexus.node.runtime.parts.owner import Owner
from bitnexus.node.runtime.parts.stores import Stores
from bitnexus.node.runtime.token_requirement import require_tokens


class Peers:
    """The transport, which has not started yet, and the parts that depend on its connections."""

    def __init__(
        self,
        node: Owner,
        stores: Stores,
        core: Core,
        histories: Histories,
        cosigning: Cosigner,
        report: Callable[[], Report],
    ) -> None:
        """The transport binds this node's address in the membership, unless `peer_bind` is set."""
        self._node, self._core, self._cosigning = node, core, cosigning
        config, bootstrap, raft = node.config, core.bootstrap, core.raft
        self.own = bootstrap.member(raft.log)
        check_name(config, self.own)
        is_founder = self.own.public_key in {one.public_key for one in bootstrap.genesis.members}
        self.new_chain = NewChain(config, stores.chain, is_founder=is_founder)
        self.key_guard = KeyReuseGuard(
            config,
            term=stores.chain.hard_state.term,
            name_of=self._name_of,
            on_refused=node.fail,
            on_tokens_required=self._require_tokens,
        )
        self.transport = Transport(
            identity=bootstrap.identity,
            cluster_id=bootstrap.incarnation(raft.log.roster.incarnations),
            bind=config.peer_bind or self.own.peer,
            on_message=self._on_message,
            on_disconnect=core.loop.unreachable,
            on_connect=self._on_connect,
            hello=self._hello,
            on_failure=node.fail,
        )
        self.copy: BulkCopy | None = None
        """While a new member copies the chain in bulk, Raft sends and receives nothing."""
        if node.copies_in_bulk and is_far_behind(raft, bootstrap):
            self.copy = BulkCopy(config, bootstrap, stores.chain, self.transport)
        self.settings = shared_settings(config)
        self.monitor = MemberMonitor(
            core.replica,
            own_report=report,
            connected=lambda: self.transport.connected,
            send=self.transport.send,
            refusals=lambda: self.transport.refusals,
        )
        self.promotions = PromotionGuard(
            raft,
            own_donors=stores.audit.index_donors,
            last_report=self.monitor.tracker.last_report,
            connected=lambda: self.transport.connected,
        )
        self.administration = Administration(
            core.loop,
            core.replica,
            switch_format=node.switch_format,
            wait_approved=core.approvals.wait_exchanged,
            confirm_clock=core.clock.confirm,
            check_promotion=self.promotions.check,
            check_address=histories.history.check_address,
        )

    @property
    def metrics(self) -> dict[str, int]:
        """The metrics of the transport and of the members' health."""
        return {
            "peer_messages_sent_total": self.transport.counters.sent,
            "peer_bytes_sent_total": self.transport.counters.sent_bytes,
            "peers_unusable_total": self.transport.counters.unusable,
            "members_silent": self.monitor.health.count(MemberState.SILENT),
            "members_behind": self.monitor.health.count(MemberState.BEHIND),
            "leaderless_s": self.monitor.health.leaderless_s,
        }

    def connect(self) -> None:
        """Connect to the members in the chain and to any newer members in the invitation."""
        fetching = self._core.replica.fetching
        addresses = {key: member.peer for key, member in fetching.peers.items()}
        self.transport.set_peers(addresses, fetching.former_places)

    def send_unless_copying(self, peer: MemberId, channel: Channel, raw: bytes) -> bool:
        """Send a message of the member's loop. Return False if the message was dropped."""
        return self.copy is None and self.transport.send(peer, channel, raw)

    def _name_of(self, peer: MemberId) -> str:
        member = self._core.replica.fetching.peers.get(peer)
        return peer.hex() if member is None else member.name

    def _hello(self, peer: MemberId) -> bytes:
        return self.key_guard.hello(peer, requires_tokens=self._node.token_state.is_required)

    def _require_tokens(self, peer: MemberId) -> None:
        """Adopt a voter's requirement. A new node's chain may not yet list a peer as a voter."""
        roster = self._core.raft.log.roster
        voters, removed = roster.latest.voters, roster.former(roster.latest_index)
        if peer in voters or (self.own.public_key not in voters and peer not in removed):
            require_tokens(self._node, f"{self._name_of(peer)} requires tokens")

    def _on_message(self, peer: MemberId, raw: bytes) -> None:
        if self.key_guard.receive(peer, raw):
            return
        if self.monitor.receive(peer, raw):
            if (report := self.monitor.tracker.last_report(peer)) and report.access_digest:
                self._require_tokens(peer)
            return
        if self.copy is not None:
            self.copy.receive(peer, raw)
        elif not self._cosigning.receive(peer, raw):
            self._core.loop.receive(peer, raw)

    def _on_connect(self, peer: MemberId) -> None:
        self.monitor.tracker.connected_again(peer)
        self._core.approvals.on_connect(peer)
        self._core.loop.reachable(peer)
