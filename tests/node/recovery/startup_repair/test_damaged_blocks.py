"""When a start replaces the damaged tail of a chain, and when it must keep it."""

from contextlib import closing

import msgspec
import pytest

from bitnexus.consensus.append_entries import ContradictionError
from bitnexus.consensus.block import InvalidBlockError
from bitnexus.consensus.messages import BlocksReply
from bitnexus.consensus.ready import HardState
from bitnexus.node.recovery.startup_repair.blocks import follow_committed
from bitnexus.storage.errors import DamagedBlockError
from tests.storage.chain_folder import edit, flip, key_of, open_store
from tests.storage.membership_chain import MembershipChain

OWN_VOTE = HardState(2, b"\x01" * 32, 2)
"""Two blocks are known to be committed, and this member has voted in term 2."""


def branch(*terms, by=1, stem_by=1):
    """Return genesis, three shared blocks, and one more block for each given term.

    The three blocks differ if another member seals them.
    """
    member_chain = MembershipChain(3)
    for _ in range(3):
        member_chain.record(by=stem_by)
    for term in terms:
        member_chain.record(by=by, term=term)
    return member_chain.blocks


def stored(tmp_path, blocks):
    """Save the blocks and close the chain."""
    with closing(open_store(tmp_path / "chain", genesis=blocks[0])) as chain:
        chain.save(hard_state=OWN_VOTE, truncate_from=None, blocks=blocks[1:])
    return tmp_path / "chain"


def reply_of(blocks, *, first=3, commit_index=99):
    """Return the reply of a member in term 4 that has these blocks."""
    return BlocksReply(4, first, commit_index, tuple(one.encode() for one in blocks[first:]))


def blocks_of(chain):
    return [chain.block(index) for index in range(chain.last_index + 1)]


@pytest.mark.parametrize("damaged", [(), (5,)], ids=["sound", "header of the next one damaged"])
def test_committed_block_replaces_a_stale_tail(tmp_path, damaged):
    """One save stores the block with the term of the peer that reported it, and invents no vote."""
    theirs = branch(3, 3, 3, 3, by=2)
    path = stored(tmp_path, branch(2, 2, 2))
    for index in damaged:
        edit(path, "headers", key_of(index), flip(40))
    with closing(open_store(path)) as chain:
        assert 4 == follow_committed(chain, reply_of(theirs))
        assert theirs == blocks_of(chain)
        assert HardState(4, None, 7) == chain.hard_state


def test_implausibly_high_term_is_not_adopted(tmp_path):
    """Terms spread and the maximum term cannot be exceeded, so the blocks' own term is used."""
    reply = msgspec.structs.replace(reply_of(branch(3, by=2)), term=(1 << 63) - 2)
    with closing(open_store(stored(tmp_path, branch(2)))) as chain:
        assert 4 == follow_committed(chain, reply)
        assert HardState(3, None, 4) == chain.hard_state


@pytest.mark.parametrize(
    ("reply", "commit_index"),
    [
        (reply_of(branch(3, 3, by=2), commit_index=2), 2),
        (reply_of(branch(3, 3, by=2), commit_index=3), 3),
        (reply_of(branch(2)), 4),
        (reply_of(branch(3, 3, by=2), first=4), 2),
        (reply_of([]), 2),
    ],
    ids=["uncommitted", "committed before", "the same and shorter", "out of place", "nothing"],
)
def test_possibly_committed_tail_is_kept(tmp_path, reply, commit_index):
    """The tail is not truncated for an uncommitted or identical block."""
    ours = branch(2, 2)
    with closing(open_store(stored(tmp_path, ours))) as chain:
        assert follow_committed(chain, reply) is None
        assert ours == blocks_of(chain)
        assert commit_index == chain.hard_state.commit_index


@pytest.mark.parametrize(
    ("theirs", "error"),
    [
        (branch(2, 2, by=2), ContradictionError),
        (branch(3, 3, by=9), InvalidBlockError),
        (branch(3, 3, by=2, stem_by=2), InvalidBlockError),
    ],
    ids=["of the same term", "sealed by a stranger", "contradicts what is committed here"],
)
def test_invalid_replacement_block_changes_nothing(tmp_path, theirs, error):
    """Such a reply indicates damage or forgery, and proves no commit."""
    ours = branch(2, 2)
    with closing(open_store(stored(tmp_path, ours))) as chain:
        with pytest.raises(error):
            follow_committed(chain, reply_of(theirs))
        assert (ours, OWN_VOTE) == (blocks_of(chain), chain.hard_state)


def test_a_damaged_block_that_is_committed_is_repaired_first(tmp_path):
    """The core starts from the last committed block, so that block must be readable."""
    path = stored(tmp_path, branch(2, 2))
    edit(path, "headers", key_of(3), flip(40))
    with closing(open_store(path)) as chain:
        with pytest.raises(DamagedBlockError, match="block 3"):
            follow_committed(chain, reply_of(branch(3, 3, by=2)))
        assert OWN_VOTE == chain.hard_state
