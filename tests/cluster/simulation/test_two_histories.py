"""A malicious member shows two histories in virtual time.

Two runs of one seed are identical for a second. Afterwards node1 takes part in both runs, and each
honest member in at most one run.
"""

from contextlib import nullcontext

import pytest
from msgspec import json
from msgspec.structs import replace

from bitnexus import Policy, PolicyError, verify_proof
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND, Scenario
from bitnexus.cluster.simulation.watch import Watch
from bitnexus.cluster.simulation.world import World, genesis_of, keys_of
from bitnexus.consensus.block import transaction_id
from bitnexus.node.proofs.cosignatures import VerifierKey
from bitnexus.node.proofs.make import ProofBuilder
from bitnexus.node.proofs.signed_head import ED25519, note_of, origin_of, parse_head
from bitnexus.node.proofs.witness.protocol import encode_submission, parse_fork
from bitnexus.node.proofs.witness.witness import Witness
from bitnexus.node.protocol.outcomes import NodeReceipt
from tests.cluster.malicious_node import COMMITS_ALONE
from tests.cluster.simulation.defects import Defect, replaced
from tests.node.witness_stage import new_witness

pytestmark = pytest.mark.asyncio

CLUSTER_ID = genesis_of(3).hash
KEYS = [bytes(key.verify_key) for key in keys_of(3)]
UNWATCHED = [
    (Watch, name, replaced(lambda *_: None))
    for name in ("look", "_check_majority_holds", "may_read")
]
ALONE = Defect("a member commits alone", (*COMMITS_ALONE, *UNWATCHED), "")


async def history(*partners):
    """Continues with node1 and its `partners`. Returns a proof whose head they have all signed."""
    world = World(Scenario(0, 3, 10.0, "calm"), readable=False)
    for machine in world.machines:
        machine.start()
    world.queue.run_until(MICROS_PER_SECOND)
    size = len(world.watch.committed) + 5
    present = [one for one in world.machines if one.name in {"node1", *partners}]
    for machine in [one for one in world.machines if one not in present]:
        machine.in_service = False
        machine.crash("takes part in the other history")
    with nullcontext() if partners else ALONE.planted():
        world.queue.run_until(
            10 * MICROS_PER_SECOND,
            stop=lambda: all(one.running.applied_index >= size for one in present),
        )

    first = NodeReceipt(transaction_id(world.genesis.transactions[0]), 0, 0, CLUSTER_ID, 0)
    signatures = {}
    for machine in present:
        builder = ProofBuilder(machine.chain, cluster_id=CLUSTER_ID, signing_key=machine.key)
        proof = await builder.transaction(first, size)
        signatures |= parse_head(proof.head).signed_by(KEYS)
    return json.encode(replace(proof, head=note_of(parse_head(proof.head).text, signatures)))


def exposes(policy, proof):
    try:
        verify_proof(proof, policy=policy)
    except PolicyError:
        return True
    return False


@pytest.mark.parametrize(
    ("partners", "is_exposed_by_a_majority"),
    [((), True), (("node3",), False)],
    ids=["commits-alone", "splits-the-followers"],
)
async def test_a_witness_exposes_a_member_that(partners, is_exposed_by_a_majority, tmp_path):
    proofs = await history("node2"), await history(*partners)
    first, second = (verify_proof(proof, cluster_id=CLUSTER_ID) for proof in proofs)
    assert first.head.root != second.head.root

    majority, unanimous = Policy(CLUSTER_ID), Policy(CLUSTER_ID, keys=KEYS, threshold=3)
    assert [False, is_exposed_by_a_majority] == [exposes(majority, proof) for proof in proofs]
    assert exposes(unanimous, proofs[1])

    log_key = VerifierKey(origin_of(CLUSTER_ID), KEYS[0], ED25519)
    new_witness(tmp_path / "witness", "--log-key", str(log_key))
    witness = Witness(tmp_path / "witness")
    assert 200 == witness.add_checkpoint(encode_submission(0, (), first.note)).status
    assert 422 == witness.add_checkpoint(encode_submission(first.head.size, (), second.note)).status
    evidence = parse_fork(witness.fork_file(first.head.origin).read_bytes())
    assert [KEYS[0], KEYS[0]] == [head.verify(KEYS) for head in evidence]
