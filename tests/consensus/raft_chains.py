"""Chains for the scripted tests of the Raft core.

`log_of_terms` builds the logs that the paper draws as rows of terms.
"""

from functools import cache

from bitnexus.cluster.simulation.walks.chains import (
    NAMES,
    DurableChain,
    genesis_of_size,
    member_id,
    member_of,
    sealer_of,
)
from bitnexus.consensus.block import tip_after
from bitnexus.consensus.membership.changes import Change, change_transaction
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.messages import Append
from bitnexus.consensus.ready import HardState


@cache
def log_of_terms(size, terms):
    """Returns a chain whose blocks 1, 2, … have these terms. Equal prefixes give equal blocks."""
    if not terms:
        return (genesis_of_size(size),)
    before = log_of_terms(size, terms[:-1])
    sealer = sealer_of(NAMES[terms[-1] % size], size, seed=repr(terms))
    tip = DurableChain(before, HardState()).tip(len(before) - 1)
    return (*before, sealer.seal(tip, term=terms[-1], transactions=(), wall_us=0))


def append_of(terms, after, *, term, commit=0, size=3):
    """Returns the Append for the blocks after `after`, from a leader with a log of `terms`."""
    log = log_of_terms(size, tuple(terms))
    previous = log[after]
    return Append(
        term=term,
        previous_index=after,
        previous_term=previous.term,
        previous_hash=previous.hash,
        commit_index=commit,
        blocks=tuple(block.encode() for block in log[after + 1 :]),
    )


class RosterChain:
    """A growing chain of three members, with its roster."""

    def __init__(self):
        self.blocks = [genesis_of_size(3)]
        self.tip = tip_after(None, self.blocks[0])
        self.roster = Roster(self.blocks[0])

    def seal(self, *transactions, sealer="a"):
        """The next block, which is not in the roster yet."""
        term = self.tip.term + 1
        sealing = sealer_of(sealer, 3, seed=f"{sealer} {term}")
        return sealing.seal(self.tip, term=term, transactions=transactions, wall_us=0)

    def changing(self, kind, name, *, sealer="a"):
        """The next block, with that change of the latest membership."""
        change = Change(kind, member_of(name))
        raw = change_transaction(change, self.roster.latest, change_id=bytes(16))
        return self.seal(raw, sealer=sealer)

    def take(self, block):
        """Verifies the block, and appends it to the chain and the roster."""
        self.roster.verify(block)
        self.roster.append(block)
        self.tip = tip_after(self.tip, block)
        self.blocks.append(block)
        return block

    def change(self, kind, name):
        return self.take(self.changing(kind, name))


def member_ids(names):
    return frozenset(map(member_id, names))
