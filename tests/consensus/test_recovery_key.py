"""The recovery key can seal one kind of block, and only while it is registered."""

import pytest

from bitnexus.cluster.simulation.walks.chains import member_id, member_of, sealer_of, transaction
from bitnexus.cluster.simulation.walks.delivery import SECOND_US
from bitnexus.consensus.block import InvalidBlockError, Rule, encode_transaction, verify_block
from bitnexus.consensus.membership.changes import (
    Change,
    ChangeError,
    ChangeKind,
    RecoveryKeyChange,
    change_transaction,
)
from bitnexus.storage.chain.sealers import check_sealed, roster_of_signed
from bitnexus.storage.errors import DamagedBlockError
from tests.consensus.raft_chains import RosterChain, member_ids
from tests.consensus.raft_network import led_network

WITH_KEY = ChangeKind.RECOVER_WITH_KEY
KEY, OTHER_KEY, NEW = "g", "f", "e"


class KeyChain(RosterChain):
    """A chain whose blocks are verified as a follower verifies them."""

    def take(self, block):
        sealers = self.roster.sealers(block)
        verify_block(self.tip, block, cluster_id=self.blocks[0].hash, sealers=sealers)
        return super().take(block)

    def switch(self):
        sealer = sealer_of("a", 3, seed=0)
        block = sealer.seal(self.tip, term=1, transactions=(), wall_us=0, version=2)
        return self.take(block)

    def registering(self, name, *, sealer="a"):
        change = RecoveryKeyChange(member_id(name))
        raw = change_transaction(change, self.roster.latest, change_id=bytes(16))
        return self.seal(raw, sealer=sealer)

    def rule_broken_by(self, block):
        with pytest.raises(InvalidBlockError) as caught:
            self.take(block)
        return caught.value.rule


@pytest.fixture
def chain():
    made = KeyChain()
    made.switch()
    made.take(made.registering(KEY))
    return made


def test_a_registration_changes_neither_the_members_nor_the_incarnation(chain):
    assert member_id(KEY) == chain.roster.recovery_key
    assert member_ids("abc") == chain.roster.latest.voters == chain.roster.electors(3)
    assert chain.blocks[0].hash == chain.roster.incarnation

    chain.roster.truncate_from(2)
    assert chain.roster.recovery_key is None


def test_the_key_replaces_all_members_with_a_new_member(chain):
    block = chain.take(chain.changing(WITH_KEY, NEW, sealer=KEY))

    assert member_ids(NEW) == chain.roster.latest.voters == chain.roster.electors(4)
    assert block.hash == chain.roster.incarnation
    assert [(3, WITH_KEY, member_of(NEW))] == chain.roster.recoveries
    assert Rule.SEALER is chain.rule_broken_by(chain.seal(sealer="a"))
    assert Rule.SEALER is chain.rule_broken_by(chain.seal(sealer=KEY))
    chain.take(chain.seal(transaction(1), sealer=NEW))


def test_a_store_accepts_the_recovery_as_its_newest_block(chain):
    block = chain.take(chain.changing(WITH_KEY, NEW, sealer=KEY))
    check_sealed(block, roster_of_signed(chain.blocks[0], chain.blocks[1:]))


@pytest.mark.parametrize("sealer", ["a", NEW, OTHER_KEY])
def test_no_other_key_can_seal_the_recovery(chain, sealer):
    forged = chain.changing(WITH_KEY, NEW, sealer=sealer)

    assert Rule.SEALER is chain.rule_broken_by(forged)
    with pytest.raises(DamagedBlockError, match="registered recovery key"):
        roster_of_signed(chain.blocks[0], [*chain.blocks[1:], forged])


def test_the_key_can_seal_nothing_else(chain):
    for block in (
        chain.seal(transaction(1), sealer=KEY),
        chain.changing(ChangeKind.ADD, NEW, sealer=KEY),
        chain.changing(ChangeKind.RECOVER, "a", sealer=KEY),
        chain.registering(OTHER_KEY, sealer=KEY),
    ):
        assert Rule.SEALER is chain.rule_broken_by(block)


def test_a_recovery_needs_a_registered_key():
    chain = KeyChain()
    chain.switch()
    assert Rule.SEALER is chain.rule_broken_by(chain.changing(WITH_KEY, NEW, sealer=KEY))


def test_a_replaced_key_is_void(chain):
    chain.take(chain.registering(OTHER_KEY))

    assert Rule.SEALER is chain.rule_broken_by(chain.changing(WITH_KEY, NEW, sealer=KEY))
    chain.take(chain.changing(WITH_KEY, NEW, sealer=OTHER_KEY))


def test_a_recovery_block_is_valid_only_after_its_own_parent(chain):
    recovery = chain.changing(WITH_KEY, NEW, sealer=KEY)
    fork = KeyChain()
    fork.switch()
    fork.take(fork.registering(KEY, sealer="b"))
    chain.take(chain.seal(transaction(1)))

    assert Rule.INDEX is chain.rule_broken_by(recovery)
    assert Rule.PREVIOUS_HASH is fork.rule_broken_by(recovery)


def test_a_member_cannot_replay_the_transaction_of_a_recovery(chain):
    recovery = chain.take(chain.changing(WITH_KEY, NEW, sealer=KEY))
    assert Rule.SEALER is chain.rule_broken_by(chain.seal(*recovery.transactions, sealer=NEW))


@pytest.mark.parametrize("name", ["a", "c", KEY])
def test_the_new_member_needs_a_new_key(chain, name):
    chain.change(ChangeKind.REMOVE, "c")
    assert Rule.MEMBERSHIP is chain.rule_broken_by(chain.changing(WITH_KEY, name, sealer=KEY))


def test_the_recovery_key_is_never_the_key_of_a_member(chain):
    assert Rule.MEMBERSHIP is chain.rule_broken_by(chain.registering("b"))
    assert Rule.MEMBERSHIP is chain.rule_broken_by(chain.changing(ChangeKind.ADD, KEY))


def test_a_registration_needs_chain_format_2():
    chain = KeyChain()
    assert Rule.MEMBERSHIP is chain.rule_broken_by(chain.registering(KEY))


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"recovery_key": "00" * 32},
        {"recovery_key": "00"},
        {"recovery_key": "not hex"},
        {"recovery_key": member_id(KEY).hex()},
        {"recovery_key": member_id(KEY).hex(), "change": "add"},
    ],
)
def test_a_malformed_registration_is_rejected(chain, fields):
    payload = {"change": "set-recovery-key", "members": [], **fields}
    raw = encode_transaction(
        transaction_id=bytes(16), user_id="cluster", kind="membership", payload=payload
    )
    assert Rule.MEMBERSHIP is chain.rule_broken_by(chain.seal(raw))


def test_a_leader_registers_a_key_after_the_switch_and_never_seals_a_recovery():
    network = led_network()
    network.run(SECOND_US)
    leader, change = network["a"], RecoveryKeyChange(member_id(KEY))
    with pytest.raises(ChangeError, match="needs chain format 2"):
        leader.change_membership(change)

    with network.event("a"):
        assert () == leader.switch_format(2)
    network.run(SECOND_US)
    with network.event("a"):
        leader.change_membership(change)
    network.run(SECOND_US)

    assert member_id(KEY) == network["c"].log.roster.recovery_key
    with pytest.raises(ChangeError, match="while the cluster has a leader"):
        leader.change_membership(Change(WITH_KEY, member_of(NEW)))
