"""Seeded chains with membership changes, whose blocks any member can seal.

The builder also seals invalid blocks, so that tests can check that they are rejected.
"""

import copy
from random import Random

from bitnexus.consensus.block import Sealer, encode_transaction, is_format_switch, tip_after
from bitnexus.consensus.membership.changes import (
    Change,
    ChangeKind,
    RecoveryKeyChange,
    change_transaction,
    is_membership_change,
)
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import CLUSTER_USER_ID, Genesis, Member, genesis_block
from bitnexus.node.proofs.recoveries import OwnHistory
from tests.storage.builders import CREATED_US, make_key, make_transaction

RECOVER, WITH_KEY = ChangeKind.RECOVER, ChangeKind.RECOVER_WITH_KEY
KEY, NEW_KEY, STRANGER = 7, 8, 9


def make_member(number):
    """Return the member whose key is derived from `number`."""
    key = bytes(make_key(number).verify_key)
    return Member(f"n{number}", key, f"127.0.0.1:{7000 + number}", f"127.0.0.1:{8000 + number}")


class MembershipChain:
    """Builds a chain whose genesis block has the members 1 to `size`, with `records` blocks."""

    def __init__(self, size=3, *, records=0, http_of_3="127.0.0.1:8003"):
        self.random = Random(size)
        self.members = {number: make_member(number) for number in range(1, 10)}
        third = self.members[3]
        self.members[3] = Member(third.name, third.public_key, third.peer, http_of_3)
        first = tuple(self.members[number] for number in range(1, size + 1))
        self.genesis = genesis_block(Genesis("society", CREATED_US, first))
        self.blocks = [self.genesis]
        self.tip = tip_after(None, self.genesis)
        self.roster = Roster(self.genesis)
        for _ in range(records):
            self.record()

    def seal(self, transactions=(), *, by=1, term=1):
        """Seal the next block with the key of member `by`, even if that is invalid."""
        sealer = Sealer(make_key(by), self.genesis.hash, self.random)
        block = sealer.seal(
            self.tip, term=term, transactions=transactions, wall_us=CREATED_US + len(self.blocks)
        )
        self.blocks.append(block)
        self.tip = tip_after(self.tip, block)
        return block

    def record(self, *, by=1, term=1):
        """Seal a block with one transaction of a user."""
        return self.seal([make_transaction(self.random)], by=by, term=term)

    def change(self, kind, number, *, by=1, term=1):
        """Seal a valid membership change."""
        block = self.seal([self.change_bytes(kind, number)], by=by, term=term)
        self.roster.append(block)
        return block

    def change_bytes(self, kind, number):
        """Return the transaction of a membership change."""
        return change_transaction(
            Change(kind, self.members[number]),
            self.roster.latest,
            change_id=self.random.randbytes(16),
        )

    def forged_bytes(self, payload, *, user_id=CLUSTER_USER_ID):
        """Return a transaction of kind `membership` with an arbitrary payload."""
        return encode_transaction(
            transaction_id=self.random.randbytes(16),
            user_id=user_id,
            kind="membership",
            payload=payload,
        )


class Branch(MembershipChain):
    """A chain that can fork, with the methods of a store that `OwnHistory` reads."""

    def __init__(self):
        super().__init__(3)
        sealer = Sealer(make_key(1), self.genesis.hash, self.random)
        switch = sealer.seal(self.tip, term=1, transactions=(), wall_us=0, version=2)
        self.blocks.append(switch)
        self.tip = tip_after(self.tip, switch)
        self.roster.append(switch)
        self.register(KEY)

    def register(self, number):
        change = RecoveryKeyChange(self.members[number].public_key)
        raw = change_transaction(change, self.roster.latest, change_id=self.random.randbytes(16))
        self.roster.append(self.seal([raw]))

    def fork(self):
        other = copy.copy(self)
        other.blocks, other.roster = list(self.blocks), copy.copy(self.roster)
        other.roster._entries = list(self.roster._entries)
        return other

    def recovered(self, kind=RECOVER, number=1, *, by=None):
        other = self.fork()
        other.change(kind, number, by=by or number)
        return other

    def block(self, index):
        return self.blocks[index]

    def change_indexes(self):
        return [b.index for b in self.blocks[1:] if is_membership_change(b) or is_format_switch(b)]

    @property
    def evidence(self):
        return OwnHistory(self).evidence()

    def is_superseded_by(self, other, *ignored):
        return OwnHistory(self).superseded_by(other.evidence, ignored) is not None
