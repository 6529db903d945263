"""The audit lists valid membership changes and finds forged changes."""

import msgspec
import pytest

from bitnexus.cluster.offline.audit import (
    AuditFailure,
    ChainAuditor,
    MemberChange,
    audit_store,
    check_served_block,
)
from bitnexus.consensus.block import check_transaction
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.ready import HardState
from bitnexus.node.api.messages.serializers import block_detail
from bitnexus.storage.chain.memory import MemoryChain
from tests.storage.membership_chain import MembershipChain


class ForgetfulChain(MemoryChain):
    """A chain whose list of changes may disagree with its blocks."""

    stored = None

    def change_indexes(self):
        """Return the list, or the planted list."""
        return super().change_indexes() if self.stored is None else self.stored


@pytest.fixture
def member_chain():
    """Three members, after which a fourth is added and promoted, and the first is removed."""
    member_chain = MembershipChain(3)
    member_chain.record()
    member_chain.change(ChangeKind.ADD, 4)
    member_chain.record()
    member_chain.change(ChangeKind.PROMOTE, 4)
    member_chain.change(ChangeKind.REMOVE, 1)
    member_chain.record(by=4, term=2)
    return member_chain


def chain_of(member_chain):
    """Return a chain with the blocks saved and committed."""
    chain = ForgetfulChain(member_chain.genesis)
    state = HardState(member_chain.tip.term, None, member_chain.tip.index)
    chain.save(hard_state=state, truncate_from=None, blocks=member_chain.blocks[1:])
    return chain


def finding(member_chain):
    """Return the audit's finding."""
    return [*audit_store(chain_of(member_chain))][-1].finding


def broken_rule(member_chain):
    """Return the index and the broken rule of the finding."""
    found = finding(member_chain)
    return found.index, found.what.split(":")[0]


def test_valid_changes_are_listed_with_their_block_time_and_members(member_chain):
    steps = list(audit_store(chain_of(member_chain)))
    assert [None] * 7 == [step.finding for step in steps]
    made = [step.change for step in steps if step.change is not None]
    times = [member_chain.blocks[index].timestamp_us for index in (2, 4, 5)]
    assert made == [
        MemberChange(2, ChangeKind.ADD, "n4", ("n1", "n2", "n3", "n4 (learner)"), times[0]),
        MemberChange(4, ChangeKind.PROMOTE, "n4", ("n1", "n2", "n3", "n4"), times[1]),
        MemberChange(5, ChangeKind.REMOVE, "n1", ("n2", "n3", "n4"), times[2]),
    ]


def test_a_removed_leader_seals_until_the_next_change_and_no_longer(member_chain):
    """It leads until its removal commits, and the next change waits for that commit."""
    assert finding(member_chain) is None
    member_chain.change(ChangeKind.ADD, 5, by=4, term=2)
    member_chain.record(by=1, term=3)
    assert (8, "sealer") == broken_rule(member_chain)


def test_node_may_seal_only_once_it_is_a_member():
    """A learner may seal, because it may have to lead briefly."""
    member_chain = MembershipChain(3)
    member_chain.change(ChangeKind.ADD, 4)
    member_chain.record(by=4)
    assert finding(member_chain) is None
    member_chain.record(by=5)
    assert (3, "sealer") == broken_rule(member_chain)


def payload_of(member_chain, kind, number):
    """Return the payload of a valid change, for a test to corrupt."""
    raw = member_chain.change_bytes(kind, number)
    return msgspec.msgpack.decode(check_transaction(raw).payload)


def plant_listed(member_chain):
    """List a different member than the change names."""
    payload = payload_of(member_chain, ChangeKind.ADD, 5)
    payload["members"] = payload["members"][1:]
    return member_chain.seal([member_chain.forged_bytes(payload)], by=4, term=2)


def plant_voter(member_chain):
    """Add a new member directly as a voter."""
    payload = payload_of(member_chain, ChangeKind.ADD, 5)
    payload["members"][-1]["role"] = "voter"
    return member_chain.seal([member_chain.forged_bytes(payload)], by=4, term=2)


def plant_former(member_chain):
    """Add a key that was removed earlier."""
    return member_chain.seal([member_chain.change_bytes(ChangeKind.ADD, 1)], by=4, term=2)


def plant_recovery(member_chain):
    """Force a recovery in the name of another member."""
    return member_chain.seal([member_chain.change_bytes(ChangeKind.RECOVER, 2)], by=4, term=2)


def plant_nonsense(member_chain):
    """Use a payload that is not a change."""
    return member_chain.seal([member_chain.forged_bytes({"change": "add"})], by=4, term=2)


@pytest.mark.parametrize(
    "plant", [plant_listed, plant_voter, plant_former, plant_recovery, plant_nonsense]
)
def test_a_forged_change_is_found(member_chain, plant):
    """A member's valid signature does not make the change valid."""
    plant(member_chain)
    assert (7, "membership") == broken_rule(member_chain)


@pytest.mark.parametrize("position", [0, 1])
def test_a_change_among_other_transactions_is_found(member_chain, position):
    """Such a change has no effect, and must not appear to have one."""
    other = member_chain.forged_bytes(1, user_id="alice")
    raws = [other, member_chain.change_bytes(ChangeKind.ADD, 5)]
    member_chain.seal(raws if position else raws[::-1], by=4, term=2)
    expected = "membership: a membership change must be the only transaction in its block"
    assert AuditFailure(7, expected) == finding(member_chain)


def test_change_with_a_user_id_is_found(member_chain):
    member_chain.seal([member_chain.forged_bytes({}, user_id="alice")], by=4, term=2)
    found = finding(member_chain)
    assert found.what == "membership: a membership change must be the only transaction in its block"


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ([2, 5], AuditFailure(4, "membership: the store's list of changes omits this block")),
        ([], AuditFailure(2, "membership: the store's list of changes omits this block")),
        (
            [2, 3, 4, 5],
            AuditFailure(
                3, "membership: the store wrongly lists this block as a membership change"
            ),
        ),
    ],
)
def test_a_false_list_of_changes_is_found(member_chain, stored, expected):
    """A node derives its members from that list alone."""
    chain = chain_of(member_chain)
    chain.stored = stored
    assert expected == [*audit_store(chain)][-1].finding


def test_forced_recovery_passes_and_is_listed(member_chain):
    member_chain.change(ChangeKind.RECOVER, 4, by=4, term=3)
    member_chain.record(by=4, term=4)
    steps = list(audit_store(chain_of(member_chain)))
    assert steps[-1].finding is None
    change = steps[7].change
    assert (ChangeKind.RECOVER, "n4", ("n4",)) == (change.kind, change.member, change.members)


def test_members_dropped_by_a_recovery_may_not_seal(member_chain):
    """Unlike a leader that removes itself, they may not seal even the next block."""
    member_chain.change(ChangeKind.RECOVER, 4, by=4, term=3)
    member_chain.record(by=2, term=4)
    assert (8, "sealer") == broken_rule(member_chain)


def test_the_members_are_followed_over_http(member_chain):
    auditor = ChainAuditor()
    for block in member_chain.blocks:
        raw = msgspec.json.encode(block_detail(block))
        assert check_served_block(auditor, raw).finding is None
    assert [2, 4, 5] == [change.index for change in auditor.changes]
