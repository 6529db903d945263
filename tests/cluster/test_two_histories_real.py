"""A malicious member shows two histories, in which the same money pays two different accounts.

The member keeps a copy of its data directory from before the first payment, and runs that copy to
record the second payment. Each honest member takes part in only one history.
"""

import shutil
from types import SimpleNamespace

import httpx
import pytest
import pytest_asyncio

from bitnexus import FileSigner, LedgerClient, Policy, PolicyError, verify_decision
from bitnexus.consensus.membership.members import genesis_block
from bitnexus.node.proofs.witness.protocol import ADD_CHECKPOINT, encode_submission
from tests.cluster import malicious_node
from tests.cluster.malicious_node import ALONE_FILE
from tests.node.cli_stage import run
from tests.node.witness_stage import new_witness, witness_process
from tests.support.local_cluster import local_cluster

ALONE, RECOVERY, SPLIT = "commits-alone", "seals-a-recovery", "splits-the-followers"


async def pay(cluster, signer, payee, *, size=None, policy=None):
    """Spends all of ada's money at node1. Returns the payment's proof, and a head of `size`."""
    await cluster.wait_for_leader(timeout_s=60)
    async with LedgerClient(cluster.urls[0], signer=signer) as ledger:
        payment = await ledger.transfer("ada", payee, "100", "EUR")
        size, index = size or payment.index + 1, payment.index
        while index + 1 < size:
            index = (await ledger.record_transaction(user_id="ada", kind="note", payload=0)).index
        proved = await ledger.decision_proof(payment.id, policy=policy)
        return SimpleNamespace(proof=proved.document, head=await ledger.head(size))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fork(tmp_path_factory):
    """Returns the first history, and the second history of each attack."""
    base = tmp_path_factory.mktemp("fork")
    signer = FileSigner.create(base / "ada.key")
    async with local_cluster(
        base / "data", node1=malicious_node.__file__, new_chain_format=3
    ) as cluster:
        own, genesis = cluster.data_dirs["node1"], cluster.directory.genesis
        majority = Policy(genesis_block(genesis).hash)
        async with LedgerClient(cluster.urls[0]) as ledger:
            for name in "bank", "shop", "bar":
                await ledger.open_account(name, currency="EUR", floor=None)
            await ledger.open_account("ada", currency="EUR", keys=[signer.public_key])
            await ledger.transfer("bank", "ada", "100", "EUR")
        await cluster.stop_node("node3")
        await cluster.stop_node("node1")
        shutil.copytree(own, base / "copy")
        await cluster.start_node("node1")
        first = await pay(cluster, signer, "shop", policy=majority)
        await cluster.stop_node("node2")

        second = {}
        for attack in ALONE, RECOVERY, SPLIT:
            await cluster.stop_node("node1")
            shutil.rmtree(own)
            shutil.copytree(base / "copy", own)
            assert 0 == run("node", "confirm", "--unsafe", "--data-dir", own).code
            if attack == ALONE:
                (own / ALONE_FILE).touch()
            elif attack == RECOVERY:
                assert 0 == run("node", "recover", "--unsafe", "--yes", "--data-dir", own).code
            else:
                await cluster.start_node("node3")
            await cluster.start_node("node1")
            policy = majority if attack == SPLIT else None
            size = first.head.head.size
            second[attack] = await pay(cluster, signer, "bar", size=size, policy=policy)
    keys = [member.public_key for member in genesis.members]
    return SimpleNamespace(
        first=first, second=second, majority=majority, keys=keys, genesis=base / "data/genesis.json"
    )


def payee(history, **trusted):
    return verify_decision(history.proof, **trusted).operation["postings"][1]["account"]


@pytest.mark.parametrize("attack", [ALONE, RECOVERY, SPLIT])
def test_a_verifier_without_a_policy_is_deceived_by_a_member_that(fork, attack):
    cluster_id = fork.majority.cluster_id
    assert "shop" == payee(fork.first, cluster_id=cluster_id)
    assert "bar" == payee(fork.second[attack], cluster_id=cluster_id)


@pytest.mark.parametrize(
    ("attack", "reason"),
    [(ALONE, "1 of the 2 required signatures"), (RECOVERY, "is a forced recovery")],
    ids=[ALONE, RECOVERY],
)
def test_a_majority_policy_exposes_a_member_that(fork, attack, reason):
    assert "shop" == payee(fork.first, policy=fork.majority)
    with pytest.raises(PolicyError, match=reason):
        payee(fork.second[attack], policy=fork.majority)


def test_only_a_unanimous_policy_exposes_a_member_that_splits_the_followers(fork):
    """Two majorities of three can have only the malicious member in common."""
    unanimous = Policy(fork.majority.cluster_id, keys=fork.keys, threshold=3)
    for history, name in (fork.first, "shop"), (fork.second[SPLIT], "bar"):
        assert name == payee(history, policy=fork.majority)
        with pytest.raises(PolicyError, match="2 of the 3 required signatures"):
            payee(history, policy=unanimous)


@pytest.mark.parametrize("attack", [ALONE, RECOVERY, SPLIT])
def test_a_witness_exposes_a_member_that(fork, attack, tmp_path):
    first, second = fork.first.head, fork.second[attack].head
    new_witness(tmp_path / "witness", "--genesis", fork.genesis)
    with witness_process(tmp_path / "witness") as (url, _):
        statuses = [
            httpx.post(url + ADD_CHECKPOINT, content=encode_submission(old, (), note)).status_code
            for old, note in ((0, first.note), (first.head.size, second.note))
        ]
    assert [200, 422] == statuses
    (evidence,) = (tmp_path / "witness").glob("*.fork.json")
    assert 0 == run("witness", "verify-fork", evidence, "--genesis", fork.genesis).code
