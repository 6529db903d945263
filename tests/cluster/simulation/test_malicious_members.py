"""Malicious members in virtual time: no theft is committed, unless its check is removed.

The reference model replays every committed decision, and verifies its signatures separately.
"""

import re
from dataclasses import replace

import pytest
from msgspec.structs import replace as replace_fields

from bitnexus.cluster.chaos.clients.teller import KEYS, BankRequest, Teller
from bitnexus.cluster.simulation.faults import Scenario
from bitnexus.cluster.simulation.watch import Watch
from bitnexus.cluster.simulation.world import World, simulate
from bitnexus.consensus.accounts import blocks, checks
from bitnexus.consensus.accounts.operations import decode_operation
from bitnexus.consensus.accounts.tail import Tail
from bitnexus.consensus.decisions import SALT_BYTES
from bitnexus.node.member.books import MemberBooks
from bitnexus.node.member.signature_checks import SignatureChecks
from tests.cluster.malicious_node import (
    ATTACKS,
    FORWARDS_A_FORGERY,
    THIEF,
    forges_as_follower,
    steals_as_leader,
)
from tests.cluster.simulation.defects import Defect, replaced

SCENARIO = Scenario(0, 3, 2.0, "calm", clients=3, workload="accounts")


@pytest.fixture(autouse=True)
def bob_pays_ada(monkeypatch):
    """Replaces the workload with payments from an account that has keys and no floor."""

    def draw(teller):
        for name, keys in {"bob": KEYS, "ada": None, THIEF: None}.items():
            if name not in teller.versions:
                fields = {"currency": "EUR", "floor": None, "keys": keys}
                return [BankRequest(teller._new_id(), "open", name, fields)]
        return [teller._transfer([("bob", "-5", "EUR"), ("ada", "5", "EUR")])]

    monkeypatch.setattr(Teller, "_draw", draw)


def trusts_the_decisions_id(right):
    def decode_stored(raw):
        stored = right(raw)
        return replace_fields(stored, id=decode_operation(stored.parts[0][SALT_BYTES:]).id)

    return decode_stored


def ignores_recorded_ids(_right):
    def verify(self, block):
        self.append(block, blocks.check_decisions(block, self, chain_format=2))

    return verify


NO_VERIFICATION = (SignatureChecks, "faults", replaced(lambda *_: {})), "has an invalid signature"
NO_ID_CHECK = Tail, "verify", ignores_recorded_ids
REMOVED_CHECKS = {
    "invents-an-unsigned-debit": (
        (checks, "check_signed", replaced(lambda *_: None)),
        "is accepted, but the model gives ..signature_required",
    ),
    "invents-a-debit-with-a-forged-signature": NO_VERIFICATION,
    "alters-a-signed-transfer": NO_VERIFICATION,
    "replays-with-the-same-id": (
        NO_ID_CHECK,
        "committed twice|raised an alarm",
    ),
    "replays-with-a-new-id": NO_VERIFICATION,
    "replays-in-a-new-decision": (
        (blocks, "decode_stored", trusts_the_decisions_id),
        NO_ID_CHECK,
        "is decided again|raised an alarm",
    ),
}
"""The plants that remove the checks on which each attack fails, and the violation that follows."""


def attacked(attack, scenario, *plants):
    """Runs a scenario in which one member attacks. Returns the result and the rejections."""
    rejections, thieves = set(), []

    def choose(replica, _transfer):
        thieves.append(replica.raft.member)
        return attack if replica.raft.member == thieves[0] else None

    def note(self, machine, raft):
        if raft.rejections.unresolved is not None:
            rejections.add(raft.rejections.unresolved.detail)
            self.contacts.forget(machine)  # it no longer trusts its leader

    notes = Watch, "_check_no_rejection", replaced(note)
    with Defect(attack, (steals_as_leader(choose), notes, *plants), "").planted():
        return simulate(scenario), rejections


@pytest.mark.parametrize("attack", ATTACKS)
def test_followers_reject_a_theft_and_replace_the_leader(attack):
    result, rejections = attacked(attack, SCENARIO)
    assert result.violation is None
    assert {True} == {bool(re.search(ATTACKS[attack][1], reason)) for reason in rejections}
    assert result.coverage["leaders elected"] > 1


@pytest.mark.parametrize("attack", ATTACKS)
def test_the_theft_succeeds_without_its_check(attack):
    *plants, violation = REMOVED_CHECKS[attack]
    result, _ = attacked(attack, SCENARIO, *plants)
    assert re.search(violation, result.violation or "")


@pytest.mark.thorough
@pytest.mark.parametrize("attack", ATTACKS)
def test_no_theft_succeeds_during_network_faults(attack):
    scenarios = [
        replace(SCENARIO, seed=seed, nodes=(3, 5)[seed % 2], seconds=6.0, profile="network")
        for seed in range(10)
    ]
    runs = [attacked(attack, scenario) for scenario in scenarios]
    assert [] == [(one.scenario.seed, one.violation) for one, _ in runs if one.violation]
    assert any(rejections for _, rejections in runs)


def test_a_forwarded_forgery_does_not_cost_the_leader_its_place():
    forges = forges_as_follower(lambda *_: FORWARDS_A_FORGERY)
    with Defect("followers forward forgeries", (forges,), "").planted():
        world = World(SCENARIO, readable=False)
        world.run()
    assert 1 == world.trace.coverage["leaders elected"]
    assert any(one.running.dropped["forwarded signature is invalid"] for one in world.machines)

    trusts = MemberBooks, "forged", replaced(lambda *_: [])
    with Defect("the leader trusts its followers", (forges, trusts), "").planted():
        assert re.search("rejects block .* is not valid", simulate(SCENARIO).violation or "")
