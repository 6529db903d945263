"""When a start replaces the tail of a salvaged chain that lacks a header, and when it keeps it."""

from contextlib import closing

import pytest

from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.messages import BlocksReply
from bitnexus.consensus.ready import HardState
from bitnexus.node.recovery.startup_repair.headers import DamagedHeaders
from bitnexus.storage.chain.salvage import Salvage
from tests.storage.builders import RESERVE_BYTES
from tests.storage.chain_folder import MIB, damage_headers, open_store
from tests.storage.membership_chain import MembershipChain

COMMITTED = 4
OWN_VOTE = HardState(2, b"\x01" * 32, COMMITTED)
"""The known commit index, with a vote of this member in term 2."""


def member_chain(stem=COMMITTED, *, changed=None):
    """The blocks that all branches share, of which block `changed` adds a member."""
    made = MembershipChain(3)
    for index in range(1, stem + 1):
        made.change(ChangeKind.ADD, 4) if index == changed else made.record()
    return made


def branch(made, *terms, by=1):
    """Return the same chain with one more block for each given term."""
    for term in terms:
        made.record(by=by, term=term)
    return made.blocks


def alone(*, by, at):
    """Return a chain on which member `by` forced a recovery at block `at`."""
    made = member_chain(at - 1)
    made.change(ChangeKind.RECOVER, by, by=by, term=2)
    return branch(made, *[2] * (6 - at), by=by)


def salvaged(tmp_path, blocks, lost):
    """Return the salvaged chain without these headers."""
    path = tmp_path / "chain"
    with closing(open_store(path, genesis=blocks[0])) as chain:
        chain.save(hard_state=OWN_VOTE, truncate_from=None, blocks=blocks[1:])
    damage_headers(path, lost)
    return DamagedHeaders(Salvage(path, blocks[0]), blocks[0])


def reply_to_all(headers, theirs):
    """Reply to every request as a member in term 4 that has committed these blocks."""
    asked = {}
    while (wanted := headers.wanted()) != asked:
        asked = wanted
        question = headers.question(list(wanted))
        if question is not None:
            found = theirs[question.first : question.through + 1]
            raw = tuple(block.encode() for block in found)
            headers.compare(BlocksReply(4, question.first, len(theirs) - 1, raw))
        for index, expected in headers.wanted().items():
            if index < len(theirs) and theirs[index].hash == expected:
                headers.put(theirs[index])


@pytest.mark.parametrize("changed", [None, 1, 4], ids=["no change", "old change", "lost change"])
@pytest.mark.parametrize("first_lost", [6, 5, 3], ids=["last", "uncommitted", "committed too"])
def test_committed_block_replaces_a_stale_tail(tmp_path, first_lost, changed):
    """The peer's term is adopted, no vote is invented, and no membership change is missed."""
    ours = branch(member_chain(changed=changed), 2, 2)
    made = member_chain(changed=changed)
    made.record(by=2, term=3)
    made.change(ChangeKind.ADD, 5, by=2, term=3)
    headers = salvaged(tmp_path, ours, range(first_lost, 7))
    reply_to_all(headers, made.blocks)
    assert {} == headers.wanted()
    assert 0 == headers.salvage.rebuild(map_bytes=MIB, reserve_bytes=RESERVE_BYTES)
    with closing(open_store(tmp_path / "chain")) as chain:
        assert made.blocks == chain.blocks(0, max_blocks=99, max_bytes=MIB)
        assert HardState(4, None, 6) == chain.hard_state
        assert made.roster.change_indexes == chain.change_indexes()


@pytest.mark.parametrize(
    ("ours", "theirs", "first_lost"),
    [
        (branch(member_chain(), 2, 2), branch(member_chain(), 3, by=2), 6),
        (branch(member_chain(), 2, 2), branch(member_chain(), 3, 3, by=9), 6),
        (branch(member_chain(), 2, 2), branch(member_chain(3), 3, 3, 3, by=2), 6),
        (branch(member_chain(), 2, 2), branch(member_chain(2), 3, 3, 3, 3, by=2), 4),
        (branch(member_chain(), 2, 2), branch(member_chain(changed=4), 3, 3, by=2), 4),
        (alone(by=1, at=4), branch(member_chain(3), 3, 3, 3, by=2), 6),
        (alone(by=1, at=4), branch(member_chain(3), 3, 3, 3, by=2), 4),
        (alone(by=1, at=4), branch(member_chain(changed=4), 3, 3, by=2), 4),
        (branch(member_chain(), 2, 2), alone(by=2, at=4), 4),
        (branch(member_chain(), 2, 2), alone(by=2, at=5), 4),
    ],
    ids=[
        "not committed so far",
        "sealed by a stranger",
        "contradicts what is committed here",
        "contradicts what is left of that",
        "changed the members where none changed here",
        "forced a recovery",
        "went on alone and lost that",
        "went on alone while they changed",
        "they went on without it",
        "they went on without it later",
    ],
)
def test_possibly_committed_tail_is_kept(tmp_path, ours, theirs, first_lost):
    """The block is still requested by its hash."""
    headers = salvaged(tmp_path, ours, range(first_lost, 7))
    before = headers.salvage
    reply_to_all(headers, theirs)
    assert {6: ours[6].hash} == headers.wanted()
    assert before is headers.salvage


@pytest.mark.parametrize(("lost", "commit_index"), [(4, 9), (5, 4)], ids=["here", "not there"])
def test_only_blocks_committed_remotely_but_not_locally_are_compared(tmp_path, lost, commit_index):
    """A locally committed block is fetched by hash, and an uncommitted block proves nothing."""
    ours, theirs = branch(member_chain(), 2), branch(member_chain(3), 3, 3, by=2)
    headers = salvaged(tmp_path, ours[: lost + 1], range(lost, lost + 1))
    assert (lost == 4) == (headers.question([lost]) is None)
    headers.compare(BlocksReply(4, lost, commit_index, (theirs[lost].encode(),)))
    assert {lost: ours[lost].hash} == headers.wanted()
