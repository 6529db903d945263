"""Deterministic keys, blocks and disks for the tests of the Raft core.

Members have one-letter names, in the order of their public keys. `log_of_terms` builds the logs
that the paper draws as rows of terms. `DurableChain` is a minimal `ChainView` that models a
member's disk.
"""

from functools import cache
from hashlib import sha256
from random import Random

from nacl.signing import SigningKey

from bitnexus.consensus.block import Sealer, encode_transaction, tip_after
from bitnexus.consensus.membership.changes import Change, change_transaction, is_membership_change
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block
from bitnexus.consensus.messages import Append

NAMES = "abcdefghi"


@cache
def _signing_keys():
    """Returns keys whose public keys sort like the names, so that traces follow that order."""
    keys = [SigningKey(sha256(name.encode()).digest()) for name in NAMES]
    keys.sort(key=lambda key: bytes(key.verify_key))
    return dict(zip(NAMES, keys, strict=True))


@cache
def member_id(name):
    """The public key of the member that the tests call `name`."""
    return bytes(_signing_keys()[name].verify_key)


@cache
def name_of(member):
    """The name of a member by its public key."""
    return next(name for name in NAMES if member_id(name) == member)


@cache
def member_of(name):
    """The member that the tests call `name`, with its addresses."""
    number = NAMES.index(name) + 1
    return Member(name, member_id(name), f"127.0.0.1:{7000 + number}", f"127.0.0.1:{8000 + number}")


@cache
def genesis_of_size(size):
    """Block 0 of a cluster of the first `size` names."""
    members = tuple(member_of(name) for name in NAMES[:size])
    return genesis_block(Genesis(name="test", created_us=0, members=members))


@cache
def log_of_terms(size, terms):
    """Returns a chain whose blocks 1, 2, … have these terms. Equal prefixes give equal blocks."""
    if not terms:
        return (genesis_of_size(size),)
    before = log_of_terms(size, terms[:-1])
    sealer = sealer_of(NAMES[terms[-1] % size], size, seed=repr(terms))
    return (*before, sealer.seal(_tips_of(before)[-1], term=terms[-1], transactions=(), wall_us=0))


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


def sealer_of(name, size, *, seed):
    """Returns a member's sealer, with deterministic nonces."""
    return Sealer(_signing_keys()[name], genesis_of_size(size).hash, Random(seed))


def transaction(number, *, size_bytes=0):
    """Returns a transaction whose id is `number`."""
    return encode_transaction(
        transaction_id=number.to_bytes(16),
        user_id="user",
        kind="deposit",
        payload={"memo": "x" * size_bytes},
    )


def _tips_of(blocks):
    tips = []
    for block in blocks:
        tips.append(tip_after(tips[-1] if tips else None, block))
    return tips


class DurableChain:
    """One member's disk, as a minimal `ChainView`."""

    def __init__(self, blocks, hard_state):
        self._blocks = list(blocks)
        self._tips = _tips_of(blocks)
        self.hard_state = hard_state

    @property
    def last_index(self):
        """The highest index that is saved."""
        return len(self._blocks) - 1

    def term_starts(self):
        """(first index, term) of each run of equal terms, ascending."""
        starts = []
        for block in self._blocks:
            if not starts or starts[-1][1] != block.term:
                starts.append((block.index, block.term))
        return starts

    def change_indexes(self):
        """The saved blocks that change the membership, ascending."""
        return [block.index for block in self._blocks if is_membership_change(block)]

    def tip(self, index):
        """The tip after the saved block at `index`."""
        assert 0 <= index <= self.last_index
        return self._tips[index]

    def expected_hash(self, index):
        """The hash of the saved block at `index`."""
        return self._tips[index].hash if index <= self.last_index else None

    def blocks(self, first, *, max_blocks, max_bytes):
        """Returns saved blocks from `first` on, and at least one if it exists."""
        assert max_blocks > 0
        found = []
        for block in self._blocks[first : first + max_blocks]:
            max_bytes -= block.size_bytes
            if found and max_bytes < 0:
                break
            found.append(block)
        return found

    def holds(self, index, digest):
        """Whether the block at `index` is saved and has this hash."""
        return index <= self.last_index and self._tips[index].hash == digest

    def save(self, save):
        """Applies a save atomically, and rejects a save that a real store would reject."""
        if save.truncate_from is not None:
            assert 0 < save.truncate_from <= self.last_index
            del self._blocks[save.truncate_from :]
            del self._tips[save.truncate_from :]
        for block in save.blocks:
            assert block.index == self.last_index + 1
            self._tips.append(tip_after(self._tips[-1], block))
            self._blocks.append(block)
        assert save.hard_state.term >= self.hard_state.term
        assert save.hard_state.commit_index <= self.last_index
        self.hard_state = save.hard_state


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
