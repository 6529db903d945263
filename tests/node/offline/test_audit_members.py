"""The audit lists valid membership changes and finds forged changes."""

import msgspec
import pytest

from bitnexus.consensus.block import check_transaction
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.ready import HardState
from bitnexus.node.api.serializers import block_detail
from bitnexus.node.api.shapes import BlockDetail
from bitnexus.node.offline.audit import (
    AuditFailure,
    ChainAuditor,
    MemberChange,
    audit_store,
    check_served_block,
)
from bitnexus.storage.chain.memory import MemoryChain
from tests.storage.membership_chain import MembershipChain


class ForgetfulChain(MemoryChain):
    """A chain whose list of changes may disagree with its blocks."""

    stored = None

    def change_indexes(self):
        """Return the list, or the planted list."""
        return super().change_indexes() if self.stored is None else self.stored


@pytest.fixture
def society():
    """Three members, after which a fourth is added and promoted, and the first is removed."""
    society = MembershipChain(3)
    society.record()
    society.change(ChangeKind.ADD, 4)
    society.record()
    society.change(ChangeKind.PROMOTE, 4)
    society.change(ChangeKind.REMOVE, 1)
    society.record(by=4, term=2)
    return society


def chain_of(society):
    """Return a chain with the blocks saved and committed."""
    chain = ForgetfulChain(society.genesis)
    state = HardState(society.tip.term, None, society.tip.index)
    chain.save(hard_state=state, truncate_from=None, blocks=society.blocks[1:])
    return chain


def finding(society):
    """Return the audit's finding."""
    return [*audit_store(chain_of(society))][-1].finding


def broken_rule(society):
    """Return the index and the broken rule of the finding."""
    found = finding(society)
    return found.index, found.what.split(":")[0]


def test_valid_changes_are_listed_with_their_block_time_and_members(society):
    steps = list(audit_store(chain_of(society)))
    assert [None] * 7 == [step.finding for step in steps]
    made = [step.change for step in steps if step.change is not None]
    times = [society.blocks[index].timestamp_us for index in (2, 4, 5)]
    assert made == [
        MemberChange(2, ChangeKind.ADD, "n4", ("n1", "n2", "n3", "n4 (learner)"), times[0]),
        MemberChange(4, ChangeKind.PROMOTE, "n4", ("n1", "n2", "n3", "n4"), times[1]),
        MemberChange(5, ChangeKind.REMOVE, "n1", ("n2", "n3", "n4"), times[2]),
    ]


def test_a_removed_leader_seals_until_the_next_change_and_no_longer(society):
    """It leads until its removal commits, and the next change waits for that commit."""
    assert finding(society) is None
    society.change(ChangeKind.ADD, 5, by=4, term=2)
    society.record(by=1, term=3)
    assert (8, "sealer") == broken_rule(society)


def test_node_may_seal_only_once_it_is_a_member():
    """A learner may seal, because it may have to lead briefly."""
    society = MembershipChain(3)
    society.change(ChangeKind.ADD, 4)
    society.record(by=4)
    assert finding(society) is None
    society.record(by=5)
    assert (3, "sealer") == broken_rule(society)


def payload_of(society, kind, number):
    """Return the payload of a valid change, for a test to corrupt."""
    raw = society.change_bytes(kind, number)
    return msgspec.msgpack.decode(check_transaction(raw).payload)


def plant_listed(society):
    """List a different member than the change names."""
    payload = payload_of(society, ChangeKind.ADD, 5)
    payload["members"] = payload["members"][1:]
    return society.seal([society.forged_bytes(payload)], by=4, term=2)


def plant_voter(society):
    """Add a new member directly as a voter."""
    payload = payload_of(society, ChangeKind.ADD, 5)
    payload["members"][-1]["role"] = "voter"
    return society.seal([society.forged_bytes(payload)], by=4, term=2)


def plant_former(society):
    """Add a key that was removed earlier."""
    return society.seal([society.change_bytes(ChangeKind.ADD, 1)], by=4, term=2)


def plant_recovery(society):
    """Force a recovery in the name of another member."""
    return society.seal([society.change_bytes(ChangeKind.RECOVER, 2)], by=4, term=2)


def plant_nonsense(society):
    """Use a payload that is not a change."""
    return society.seal([society.forged_bytes({"change": "add"})], by=4, term=2)


@pytest.mark.parametrize(
    "plant", [plant_listed, plant_voter, plant_former, plant_recovery, plant_nonsense]
)
def test_a_forged_change_is_found(society, plant):
    """A member's valid signature does not make the change valid."""
    plant(society)
    assert (7, "membership") == broken_rule(society)


@pytest.mark.parametrize("position", [0, 1])
def test_a_change_among_other_transactions_is_found(society, position):
    """Such a change has no effect, and must not appear to have one."""
    other = society.forged_bytes(1, user_id="alice")
    raws = [other, society.change_bytes(ChangeKind.ADD, 5)]
    society.seal(raws if position else raws[::-1], by=4, term=2)
    expected = "membership: a membership change must be the only transaction in its block"
    assert AuditFailure(7, expected) == finding(society)


def test_change_with_a_user_id_is_found(society):
    society.seal([society.forged_bytes({}, user_id="alice")], by=4, term=2)
    found = finding(society)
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
def test_a_false_list_of_changes_is_found(society, stored, expected):
    """A node derives its members from that list alone."""
    chain = chain_of(society)
    chain.stored = stored
    assert expected == [*audit_store(chain)][-1].finding


def test_forced_recovery_passes_and_is_listed(society):
    society.change(ChangeKind.RECOVER, 4, by=4, term=3)
    society.record(by=4, term=4)
    steps = list(audit_store(chain_of(society)))
    assert steps[-1].finding is None
    change = steps[7].change
    assert (ChangeKind.RECOVER, "n4", ("n4",)) == (change.kind, change.member, change.members)


def test_members_dropped_by_a_recovery_may_not_seal(society):
    """Unlike a leader that removes itself, they may not seal even the next block."""
    society.change(ChangeKind.RECOVER, 4, by=4, term=3)
    society.record(by=2, term=4)
    assert (8, "sealer") == broken_rule(society)


def test_the_members_are_followed_over_http(society):
    auditor = ChainAuditor()
    for block in society.blocks:
        raw = msgspec.json.encode(block_detail(block))
        assert check_served_block(auditor, msgspec.json.decode(raw, type=BlockDetail)) is None
    assert [2, 4, 5] == [change.index for change in auditor.changes]
