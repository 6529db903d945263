"""The audits of a default seed pass, and detect a missing check and a check that is too strict."""

from dataclasses import replace
from functools import cache
from random import Random

import pytest

from bitnexus.cluster.checker.audits import audit
from bitnexus.cluster.simulation.plans import from_seed
from bitnexus.cluster.simulation.world import World, simulate
from bitnexus.consensus import block, merkle, payload
from bitnexus.consensus.accounts import blocks, operations, runs
from bitnexus.consensus.membership import history
from tests.cluster.simulation.defects import planted, replaced

DOES_NOTHING = replaced(lambda *_, **__: None)
SCENARIO = replace(from_seed(0), workload="mixed", profile="calm", nodes=3, seconds=1.0, clients=1)
PLANTS = {
    "record is accepted despite .*depth": (payload, "MAX_PAYLOAD_DEPTH", replaced(33)),
    "operation is valid, but is rejected: hold_s": (operations, "MAX_HOLD_S", replaced(3600)),
    "operation is accepted despite .*key": (operations, "check_keys", DOES_NOTHING),
    "group is accepted despite .*members": (runs, "check_group", DOES_NOTHING),
    "the proof .* is valid": (merkle, "node_hash", lambda right: lambda *pair: right(*pair[::-1])),
    "block is accepted despite .*signature": (block, "check_signature", DOES_NOTHING),
    "members is accepted despite .*key": (history, "_refuse_used_key", DOES_NOTHING),
    "copy of block .* is accepted despite": (blocks, "_compare", DOES_NOTHING),
}


@pytest.fixture
def without_audits():
    """Keeps the audits."""


@cache
def committed_chain():
    world = World(SCENARIO, readable=False)
    world.run()
    return world.watch.committed


def audit_seeds(chain, count):
    for seed in range(count):
        audit(chain, Random(seed))


def test_the_audits_pass():
    audit_seeds(committed_chain(), 5)


@pytest.mark.parametrize("violation", PLANTS)
def test_the_audits_detect_a_planted_defect(violation):
    chain = committed_chain()
    with planted(PLANTS[violation]), pytest.raises(AssertionError, match=violation):
        audit_seeds(chain, 100)


def test_a_default_seed_ends_with_the_audits():
    with planted((operations, "_check_fields", DOES_NOTHING)):
        result = simulate(replace(from_seed(0), workload="records", seconds=0.001))
    assert "is accepted despite its flaw" in result.violation
