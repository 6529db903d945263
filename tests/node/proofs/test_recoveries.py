"""Only a valid later recovery, sealed with a key that is still trusted, supersedes a chain."""

from random import Random

import pytest

from bitnexus.consensus.block import InvalidBlockError
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.node.proofs.recoveries import OwnHistory, decode_evidence
from tests.storage.membership_chain import (
    KEY,
    NEW_KEY,
    RECOVER,
    STRANGER,
    WITH_KEY,
    Branch,
    MembershipChain,
)


@pytest.fixture
def old():
    return Branch()


def test_recovery_by_a_member_a_replica_or_the_recovery_key_supersedes_the_chain(old):
    old.change(ChangeKind.ADD, 4)
    others = old.recovered(), old.recovered(number=4), old.recovered(WITH_KEY, 5, by=KEY)
    old.record()
    found = [OwnHistory(old).superseded_by(other.evidence) for other in others]
    assert ["n1", "n4", "n5"] == [one.member for one in found]
    assert [other.tip.hash for other in others] == [one.block.hash for one in found]


def test_outdated_chain_follows_the_changes_that_it_lacks(old):
    newer = old.fork()
    newer.change(ChangeKind.ADD, 4)
    newer.register(NEW_KEY)
    assert old.is_superseded_by(newer.recovered(number=4))
    assert old.is_superseded_by(newer.recovered(WITH_KEY, 5, by=NEW_KEY))


def test_own_and_earlier_recoveries_supersede_nothing(old):
    first = old.recovered()
    second = first.recovered()
    assert [] == old.evidence
    assert first.is_superseded_by(second)
    assert not second.is_superseded_by(first)
    assert not second.is_superseded_by(second)
    assert not second.is_superseded_by(old.recovered(number=2))


def test_rival_recoveries_with_the_same_number_supersede_each_other(old):
    one, other = old.recovered(number=1), old.recovered(number=2)
    assert (True, True) == (one.is_superseded_by(other), other.is_superseded_by(one))


def test_overruled_recovery_or_key_is_ignored_but_the_next_recovery_is_not(old):
    mistake = old.recovered()
    overruled = mistake.tip.hash.hex()
    assert not old.is_superseded_by(mistake, overruled)
    assert not old.is_superseded_by(mistake.recovered(), overruled)
    assert not old.is_superseded_by(mistake, old.members[1].public_key.hex())
    assert old.is_superseded_by(old.recovered(), overruled)


@pytest.mark.parametrize(
    ("kind", "number", "sealer"),
    [(RECOVER, 1, STRANGER), (RECOVER, 1, 2), (WITH_KEY, 5, STRANGER), (WITH_KEY, 5, 1)],
)
def test_recovery_with_another_key_is_invalid(old, kind, number, sealer):
    with pytest.raises(InvalidBlockError):
        old.is_superseded_by(old.recovered(kind, number, by=sealer))


def test_stranger_cannot_add_itself_first(old):
    forged = old.fork()
    forged.change(ChangeKind.ADD, STRANGER, by=STRANGER)
    with pytest.raises(InvalidBlockError, match="was not a member"):
        old.is_superseded_by(forged.recovered(number=STRANGER))


def test_removed_member_cannot_recover_from_a_time_when_it_was_a_member(old):
    direct, indirect = old.recovered(number=3), old.fork()
    indirect.change(ChangeKind.ADD, STRANGER, by=3)
    old.change(ChangeKind.REMOVE, 3)
    for forged in direct, indirect.recovered(number=STRANGER):
        with pytest.raises(InvalidBlockError, match="retired sealer"):
            old.is_superseded_by(forged)


def test_replaced_recovery_key_cannot_omit_its_replacement(old):
    old.register(NEW_KEY)
    replacement = old.blocks[-1].encode()
    old.change(ChangeKind.ADD, 4)
    evidence = old.recovered(WITH_KEY, 5, by=KEY).evidence
    evidence.remove(replacement)
    with pytest.raises(InvalidBlockError, match="retired sealer"):
        OwnHistory(old).superseded_by(evidence)


def test_recovery_of_another_cluster_with_the_same_keys_is_invalid(old):
    other = MembershipChain(3, http_of_3="127.0.0.1:1")
    block = other.seal([old.change_bytes(RECOVER, 1)])
    for genesis in other.genesis, old.genesis:
        with pytest.raises(InvalidBlockError):
            OwnHistory(old).superseded_by([genesis.encode(), block.encode()])


def test_any_changed_byte_makes_evidence_invalid(old):
    own, evidence, random = OwnHistory(old), old.recovered().evidence, Random(1)
    for _ in range(500):
        blocks = [bytearray(one) for one in evidence]
        block = random.choice(blocks)
        block[random.randrange(len(block))] ^= random.randrange(1, 256)
        with pytest.raises(InvalidBlockError):
            own.superseded_by(list(map(bytes, blocks)))


@pytest.mark.parametrize("content", [b"", b"[]", b"{}", b'["AA=="]', b"\xff", b"[" * 100_000])
def test_garbage_file_is_invalid(old, content):
    with pytest.raises(InvalidBlockError):
        OwnHistory(old).superseded_by(decode_evidence(content))
