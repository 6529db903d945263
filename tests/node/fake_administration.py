"""Administrative calls of an in-memory ledger, which apply the real membership rules at once.

Tests can inject refusals, lost outcomes and delays.
"""

from bitnexus.consensus.membership.changes import (
    Change,
    ChangeError,
    ChangeKind,
    ChangeRefusal,
    RecoveryKeyChange,
    change_transaction,
)
from bitnexus.consensus.membership.members import Member
from bitnexus.node.runtime.membership.administration import CommittedChange


class FakeAdministration:
    """The calls of `Administration`, as the HTTP API makes them."""

    def __init__(self, node):
        self._node = node
        self.calls = []
        """Each call in words: `add node4`."""
        self.timeouts_s = []
        self.clients = []
        """The client name that the HTTP API passed with each call."""
        self.faults = []
        """Errors to raise, one per call, in order."""
        self.looks_to_promote = None
        """The number of status requests after which a new learner is promoted."""
        self.on_look = None

    async def add(self, member, *, timeout_s, client=""):
        return self._make(f"add {member.name}", Change(ChangeKind.ADD, member), timeout_s, client)

    async def promote(self, name, *, timeout_s, client=""):
        return self._named(ChangeKind.PROMOTE, name, timeout_s, client)

    async def remove(self, name, *, timeout_s, client="", successor=None):
        return self._named(ChangeKind.REMOVE, name, timeout_s, client)

    async def move(self, name, *, peer, http, timeout_s, client=""):
        """Give a member other addresses."""
        what = f"move {name} peer={peer} http={http}"
        self._begin(what, timeout_s, client)
        before = self._node.membership.named(name)
        after = Member(name, before.public_key, peer or before.peer, http or before.http)
        return self._seal(Change(ChangeKind.MOVE, after))

    async def upgrade(self, *, to, timeout_s, client=""):
        self._begin("upgrade", timeout_s, client)
        return 2

    async def confirm_clock(self, *, client=""):
        return 0

    async def set_recovery_key(self, public_key, *, timeout_s, client=""):
        return self._make("set-recovery-key", RecoveryKeyChange(public_key), timeout_s, client)

    async def transfer_leadership(self, to=None, *, timeout_s, client=""):
        """Transfer leadership to `to`, or to the next member by name."""
        self._begin(f"transfer {to}", timeout_s, client)
        others = [one.name for one in self._node.membership.members if one != self._node.member]
        if to is not None:
            self._node.membership.named(to)
        elif not others:
            raise ChangeError(ChangeRefusal.NO_QUORUM, "no other voter is in contact")
        self._node.leader = to or others[0]
        return self._node.leader

    def look(self):
        """Count a status request, and promote the learner when that is due."""
        if self.on_look is not None:
            self.on_look()
        if self.looks_to_promote is None or not self._node.membership.learners:
            return
        self.looks_to_promote -= 1
        if self.looks_to_promote <= 0:
            (learner,) = self._node.membership.learners
            members = self._node.membership.members
            member = next(one for one in members if one.public_key == learner)
            self._seal(Change(ChangeKind.PROMOTE, member))

    def _named(self, kind, name, timeout_s, client):
        self._begin(f"{kind} {name}", timeout_s, client)
        return self._seal(Change(kind, self._node.membership.named(name)))

    def _make(self, what, change, timeout_s, client):
        self._begin(what, timeout_s, client)
        return self._seal(change)

    def _begin(self, what, timeout_s, client):
        self.clients.append(client)
        self.calls.append(what)
        self.timeouts_s.append(timeout_s)
        if self.faults:
            raise self.faults.pop(0)
        if self._node.leader != self._node.name:
            raise ChangeError(ChangeRefusal.NOT_LEADER, "this node does not lead")

    def _seal(self, change):
        after = self._node.membership.after(change)
        change_id = len(self._node.blocks).to_bytes(16, "big")
        self._node.seal([change_transaction(change, self._node.membership, change_id=change_id)])
        self._node.membership = after
        block = self._node.blocks[-1]
        return CommittedChange(block.index, block.hash, after)
