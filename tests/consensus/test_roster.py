"""A chain's memberships: which applies at each index, who may seal, and which keys are retired.

"A server always uses the latest configuration in its log, regardless of whether the entry is
committed" (Ongaro's dissertation, §4.1).
"""

import msgspec
import pytest

from bitnexus.cluster.simulation.walks.chains import (
    genesis_of_size,
    member_id,
    member_of,
    transaction,
)
from bitnexus.consensus.block import InvalidBlockError, Rule, encode_transaction
from bitnexus.consensus.membership.changes import (
    Change,
    ChangeError,
    ChangeKind,
    ChangeRefusal,
    Membership,
    change_transaction,
)
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import Member
from bitnexus.node.keys.identity import curve_public_z85
from tests.consensus.raft_chains import RosterChain, member_ids

ADD, PROMOTE, REMOVE = ChangeKind.ADD, ChangeKind.PROMOTE, ChangeKind.REMOVE


def long_chain():
    """Block 1 is ordinary; 2 adds `d`, 4 promotes it, 5 removes `a`; 3 and 6 are ordinary."""
    chain = RosterChain()
    chain.take(chain.seal())
    chain.change(ADD, "d")
    chain.take(chain.seal(transaction(1)))
    chain.change(PROMOTE, "d")
    chain.change(REMOVE, "a")
    chain.take(chain.seal(sealer="b"))
    return chain


def refusal_of(roster, block):
    """Returns the rule that a block violates at its index, or None."""
    try:
        roster.verify(block)
    except InvalidBlockError as error:
        return error.rule
    return None


def test_genesis_is_the_first_membership():
    """All genesis members vote, and the genesis hash is the incarnation."""
    roster = RosterChain().roster
    assert Membership(tuple(map(member_of, "abc"))) == roster.latest
    assert (0, [], genesis_of_size(3).hash) == (
        roster.latest_index,
        roster.change_indexes,
        roster.incarnation,
    )


def test_membership_is_in_force_from_its_block_on():
    """The previous membership applies up to the preceding block (§4.1)."""
    roster = long_chain().roster
    voters = [roster.at(index).voters for index in range(7)]
    assert [member_ids("abc")] * 4 + [
        member_ids("abcd"),
        member_ids("bcd"),
        member_ids("bcd"),
    ] == voters
    learners = [roster.at(index).learners for index in range(7)]
    assert [member_ids("")] * 2 + [member_ids("d")] * 2 + [member_ids("")] * 3 == learners
    assert (5, [2, 4, 5], roster.at(6)) == (
        roster.latest_index,
        roster.change_indexes,
        roster.latest,
    )


def test_append_returns_whether_the_block_was_a_change():
    chain = RosterChain()
    before = chain.roster.latest
    assert not chain.roster.append(chain.seal(transaction(1)))
    assert before is chain.roster.latest
    assert chain.roster.append(chain.changing(ADD, "d"))


def test_roster_is_read_from_the_blocks_that_hold_changes():
    """Startup reads only these blocks, and gets the same memberships."""
    chain = long_chain()
    changes = [chain.blocks[index] for index in chain.roster.change_indexes]
    again = Roster(chain.blocks[0], changes)
    assert [chain.roster.at(index) for index in range(7)] == [again.at(i) for i in range(7)]
    assert chain.roster.change_indexes == again.change_indexes


def test_saved_changes_are_checked_again():
    """A stored chain that lacks a change is rejected."""
    chain = long_chain()
    with pytest.raises(InvalidBlockError) as refusal:
        Roster(chain.blocks[0], [chain.blocks[4]])
    assert Rule.MEMBERSHIP is refusal.value.rule


@pytest.mark.parametrize(
    ("index", "left"), [(1, []), (2, []), (3, [2]), (4, [2]), (5, [2, 4]), (6, [2, 4, 5])]
)
def test_truncation_goes_back(index, left):
    """The roster reverts to the membership before the first truncated change (§4.1)."""
    chain = long_chain()
    expected = [chain.roster.at(i) for i in range(index)]
    chain.roster.truncate_from(index)
    assert left == chain.roster.change_indexes
    assert expected == [chain.roster.at(i) for i in range(index)]
    assert expected[-1] is chain.roster.latest


def test_electors_are_the_members_by_the_last_two_memberships():
    """A leader that removes itself may seal only until that is committed (§4.2.2).

    Learners are included, because a learner may have to lead.
    """
    chain = long_chain()
    electors = [chain.roster.electors(index) for index in range(1, 8)]
    assert [member_ids("abc")] * 2 + [member_ids("abcd")] * 5 == electors
    chain.change(REMOVE, "b")
    assert member_ids("bcd") == chain.roster.electors(8)


def test_former_members():
    """`former` returns the members removed up to an index, with the index of each removal."""
    chain = long_chain()
    chain.take(chain.changing(REMOVE, "d", sealer="b"))
    gone_a = {member_id("a"): (member_of("a"), 5)}
    gone_d = {member_id("d"): (member_of("d"), 7)}
    former = [chain.roster.former(index) for index in range(4, 8)]
    assert [{}, gone_a, gone_a, gone_a | gone_d] == former


def test_a_replacement_may_reuse_everything_but_a_key():
    roster = long_chain().roster
    old, other = roster.latest.members[:2]
    roster.plan_replacement(old, msgspec.structs.replace(old, public_key=member_id("e")))
    for new, reason in (
        (old, ChangeRefusal.FORMER_MEMBER),
        (member_of("a"), ChangeRefusal.FORMER_MEMBER),
        (msgspec.structs.replace(other, public_key=member_id("e")), ChangeRefusal.INVALID),
    ):
        with pytest.raises(ChangeError) as refusal:
            roster.plan_replacement(old, new)
        assert reason is refusal.value.reason


def test_key_of_a_former_member_is_refused():
    """A node that returns with that key has lost its votes, whatever its name."""
    chain = long_chain()
    returned = msgspec.structs.replace(member_of("a"), name="z")
    change = Change(ADD, returned)
    with pytest.raises(ChangeError) as refusal:
        chain.roster.plan(change)
    assert ChangeRefusal.FORMER_MEMBER is refusal.value.reason
    raw = change_transaction(change, chain.roster.latest, change_id=bytes(16))
    assert Rule.MEMBERSHIP is refusal_of(chain.roster, chain.seal(raw))


@pytest.mark.parametrize(
    ("name", "reason"), [("a", ChangeRefusal.FORMER_MEMBER), ("b", ChangeRefusal.INVALID)]
)
def test_key_that_is_a_members_on_the_wire_is_refused(name, reason):
    """The key with the opposite sign has the same CURVE key, so peers would confuse the two."""
    roster = long_chain().roster
    key = member_id(name)
    twin = key[:-1] + bytes([key[-1] ^ 0x80])
    assert curve_public_z85(key) == curve_public_z85(twin)
    with pytest.raises(ChangeError) as refusal:
        roster.plan(Change(ADD, Member("z", twin, "127.0.0.1:7099", "127.0.0.1:8099")))
    assert reason is refusal.value.reason


def test_name_of_a_former_member_may_return():
    """A machine that lost its disk keeps its name and addresses, with a new key."""
    chain = long_chain()
    old = member_of("a")
    change = Change(ADD, Member(old.name, member_id("e"), old.peer, old.http))
    chain.roster.plan(change)
    raw = change_transaction(change, chain.roster.latest, change_id=bytes(16))
    assert refusal_of(chain.roster, chain.seal(raw)) is None


def test_invalid_change_is_not_planned():
    chain = long_chain()
    with pytest.raises(ChangeError) as refusal:
        chain.roster.plan(Change(PROMOTE, member_of("d")))
    assert ChangeRefusal.INVALID is refusal.value.reason


def test_block_is_verified_against_the_membership_at_its_index():
    """A change is verified against the membership before it, not the change that it replaces."""
    chain = long_chain()
    other = RosterChain()
    other.take(chain.blocks[1])
    second = other.changing(ADD, "e")
    assert refusal_of(chain.roster, second) is None
    returning = other.changing(ADD, "d")
    assert refusal_of(chain.roster, returning) is None
    other.take(second)
    assert Rule.MEMBERSHIP is refusal_of(chain.roster, other.changing(PROMOTE, "e"))


def test_ordinary_blocks_pass():
    assert refusal_of(RosterChain().roster, RosterChain().seal(transaction(1))) is None


def test_change_stands_alone_in_its_block():
    """A change among other transactions would mislead readers. Mentioning one is allowed."""
    chain = RosterChain()
    change = chain.changing(ADD, "d").transactions[0]
    others = [
        encode_transaction(transaction_id=bytes(16), user_id=user, kind=kind, payload="membership")
        for user, kind in (("cluster", "note"), ("membership", "note"), ("ada", "membership"))
    ]
    assert refusal_of(chain.roster, chain.seal(*others[:2], b"\xaamembership")) is None
    for hidden in ((change, transaction(1)), (change, change), others):
        assert Rule.MEMBERSHIP is refusal_of(chain.roster, chain.seal(*hidden))


def test_survivor_seals_its_recovery_itself():
    """No member can make another member the only survivor."""
    chain = long_chain()
    recovery = Change(ChangeKind.RECOVER, member_of("c"))
    raw = change_transaction(recovery, chain.roster.latest, change_id=bytes(16))
    assert Rule.MEMBERSHIP is refusal_of(chain.roster, chain.seal(raw, sealer="b"))
    assert refusal_of(chain.roster, chain.seal(raw, sealer="c")) is None


def test_recovery_begins_another_incarnation():
    """The recovery's hash is the incarnation until the next recovery or its truncation."""
    chain = long_chain()
    recovery = Change(ChangeKind.RECOVER, member_of("c"))
    raw = change_transaction(recovery, chain.roster.latest, change_id=bytes(16))
    block = chain.take(chain.seal(raw, sealer="c"))
    assert member_ids("c") == chain.roster.latest.keys
    assert block.hash == chain.roster.incarnation
    assert (chain.blocks[0].hash, block.hash) == chain.roster.incarnations
    assert member_ids("c") == chain.roster.electors(block.index + 1), "those given up are not asked"
    chain.take(chain.changing(ADD, "e", sealer="c"))
    assert block.hash == chain.roster.incarnation
    lost = chain.roster.former(chain.tip.index)
    assert {member_id("a"): 5, member_id("b"): 7, member_id("d"): 7} == {
        key: index for key, (_, index) in lost.items()
    }
    chain.roster.truncate_from(block.index)
    assert genesis_of_size(3).hash == chain.roster.incarnation
