"""Switches the chain to a newer format, at the request of any member.

The leader seals the switch only if every member, including learners, has recently reported that it
accepts the format. Requests and refusals can be lost, so the caller repeats its request.
"""

from collections.abc import Callable

from bitnexus.consensus.messages import MemberId, SwitchRefusal, SwitchRequest
from bitnexus.consensus.raft import Raft
from bitnexus.node.member.channel import Channel
from bitnexus.node.member.effects import Envelope


class FormatSwitch:
    """Sends this member's switch requests, and handles the requests if it is the leader."""

    def __init__(self, raft: Raft, send: Callable[[Envelope], None]) -> None:
        self._raft = raft
        self._send = send
        self.refusal: SwitchRefusal | None = None
        """The leader's refusal of the latest request, or None if there is none."""

    @property
    def applied_format(self) -> int:
        """The chain format as of the last applied block."""
        log = self._raft.log
        return log.roster.format_at(log.applied_index)

    def request(self, chain_format: int) -> None:
        """Ask the leader, if there is one, to switch to `chain_format`."""
        self.refusal = None
        if self._raft.leader is not None:
            self._deliver(self._raft.leader, SwitchRequest(chain_format))

    def receive(self, source: MemberId, message: SwitchRequest | SwitchRefusal) -> None:
        """Handle a member's request or the leader's refusal."""
        raft = self._raft
        if isinstance(message, SwitchRefusal):
            self.refusal = message
        elif raft.may_propose and source in raft.log.roster.latest.keys:
            blockers = raft.switch_format(message.chain_format)
            if blockers:
                self._deliver(source, SwitchRefusal(message.chain_format, blockers))

    def _deliver(self, target: MemberId, message: SwitchRequest | SwitchRefusal) -> None:
        if target == self._raft.member:
            self.receive(target, message)
        else:
            self._send(Envelope(target, Channel.CONTROL, message))
