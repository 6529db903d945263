"""Heads, inclusion proofs and consistency proofs over HTTP."""

from contextlib import AsyncExitStack
from pathlib import Path
from uuid import UUID

import msgspec
import pytest

from bitnexus.node.proofs.signed_head import parse_head
from bitnexus.node.proofs.verify import check_consistency, verify_proof
from bitnexus.node.runtime.node import Node
from bitnexus.storage.errors import DamagedStoreError
from tests.node.api_fixture import problem_of
from tests.node.real_nodes import cluster_folders

LEDGER = "/api/v1/ledger"
ID = "0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162"


FAULTS = [
    ("head?size=0", 400, "invalid-request", "query.size"),
    ("head?size=x", 400, "invalid-request", "query.size"),
    ("head?size=1&size=1", 400, "invalid-request", "query.size"),
    ("head?min_index=1", 400, "invalid-request", "query.min_index"),
    ("head?size=99&timeout_ms=1", 503, "unavailable", None),
    (f"head?size={1 << 63}", 400, "invalid-request", "query.size"),
    ("proofs/%FF", 400, "invalid-request", "path.id"),
    ("proofs/order-17", 404, "not-found", None),
    (f"proofs/{ID}?size=1", 400, "invalid-request", "query.size"),
    (f"proofs/{ID}?size=99&timeout_ms=1", 503, "unavailable", None),
    (f"proofs/{ID}?min_index=99&timeout_ms=1", 503, "unavailable", None),
    (f"proofs/{UUID(int=1)}", 404, "not-found", None),
    ("consistency", 400, "invalid-request", "query.from"),
    ("consistency?from=0", 400, "invalid-request", "query.from"),
    ("consistency?from=2&to=1", 400, "invalid-request", "query.from"),
    ("consistency?from=99&timeout_ms=1", 503, "unavailable", None),
    ("consistency?from=1&to=99&timeout_ms=1", 503, "unavailable", None),
]


@pytest.mark.parametrize(("path", "status", "kind", "place"), FAULTS)
@pytest.mark.asyncio
async def test_impossible_proof_is_answered_with_a_problem(stage, path, status, kind, place):
    """The problem names the parameter, or reports that the node is behind."""
    await stage.record(id=ID)
    response = await stage.http.get(f"{LEDGER}/{path}")
    problem = problem_of(response, status, kind)
    assert place == (problem["errors"][0]["path"] if "errors" in problem else None)
    assert (status == 503) == ("retry-after" in response.headers)


@pytest.mark.asyncio
async def test_no_leader_no_linearizable_proof(stage):
    """Local proofs and heads are still served."""
    await stage.record(id=ID)
    stage.node.leader = None
    problem_of(await stage.get(f"{LEDGER}/proofs/{ID}"), 503, "no-leader")
    assert 200 == (await stage.get(f"{LEDGER}/proofs/{ID}", consistency="local")).status_code
    assert 200 == (await stage.get(f"{LEDGER}/head")).status_code


@pytest.mark.asyncio
async def test_a_proof_waits_for_its_slot_as_pages_do(stage):
    """A proof reads whole blocks. A head reads none, so it does not wait."""
    await stage.record(id=ID)
    async with AsyncExitStack() as taken:
        while stage.server.service.api.pages._free:
            await taken.enter_async_context(stage.server.service.api.pages.take("others"))
        response = await stage.get(f"{LEDGER}/proofs/{ID}", timeout_ms="1")
        problem_of(response, 503, "unavailable")
        assert "retry-after" in response.headers
        assert 200 == (await stage.get(f"{LEDGER}/head")).status_code
    assert 200 == (await stage.get(f"{LEDGER}/proofs/{ID}")).status_code


@pytest.mark.asyncio
async def test_a_damaged_block_makes_a_proof_unavailable(stage, monkeypatch):
    """The response is 503. A damaged tree gives 503 too."""
    await stage.record(id=ID)
    stage.node.damaged = {1}
    problem_of(await stage.get(f"{LEDGER}/proofs/{ID}"), 503, "unavailable")
    stage.node.damaged = set()

    def fail(_index):
        raise DamagedStoreError(Path("chain"), "the tree does not lead to its root")

    monkeypatch.setattr(stage.node.proving._chain, "tip", fail)
    problem_of(await stage.get(f"{LEDGER}/head"), 503, "unavailable")


@pytest.mark.asyncio
async def test_a_real_node_proves_its_own_chain(tmp_path):
    """The proofs come from the node's files and are verified against its genesis."""
    async with Node(cluster_folders(tmp_path, 1)[0]) as node:
        receipts = [
            await node.record_transaction(user_id="ada", kind="note", payload=number)
            for number in range(3)
        ]
        size = node.applied_index + 1
        for receipt in receipts:
            proof = await node.proving.transaction(receipt, size)
            proved = verify_proof(msgspec.json.encode(proof), cluster_id=node.cluster_id)
            assert (receipt.block_hash, receipt.index) == (proved.block_hash, proved.index)
            assert "node1" == proved.signer.name
        old = parse_head(await node.proving.head(2)).head
        check_consistency(await node.proving.consistency(2, size), old=old)
