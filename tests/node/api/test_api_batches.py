"""`POST /api/v1/ledger/transaction-batches`."""

import json
import uuid

import pytest

from bitnexus.node.api.http.service import MAX_CHANGE_BYTES
from tests.node.api_fixture import TRANSACTIONS, problem_of

pytestmark = pytest.mark.asyncio

BATCHES = "/api/v1/ledger/transaction-batches"


def transaction(number, payload=1):
    return {"id": str(uuid.UUID(int=number)), "user_id": "ada", "kind": "k", "payload": payload}


async def test_conflict_in_a_batch_is_reported_as_on_the_old_route(stage):
    await stage.http.post(TRANSACTIONS, json=transaction(1))
    batch = {"transactions": [transaction(1, "other"), transaction(2)]}

    response = await stage.http.post(BATCHES, json=batch)

    conflict, receipt = response.json()["receipts"]
    assert (503, 409, 2) == (response.status_code, conflict["status"], receipt["index"])
    retry = await stage.http.post(TRANSACTIONS, json=batch)
    assert (503, response.json()) == (retry.status_code, retry.json())


async def test_batch_may_be_larger_than_other_request_bodies(stage):
    batch = {"transactions": [transaction(number) for number in range(1, 1_001)]}
    assert len(json.dumps(batch)) > MAX_CHANGE_BYTES

    response = await stage.http.post(BATCHES, json=batch)

    assert (201, 1_000) == (response.status_code, len(response.json()["receipts"]))


@pytest.mark.parametrize("body", [transaction(1), {}, {"transactions": []}])
async def test_body_without_a_batch_is_rejected(stage, body):
    problem = problem_of(await stage.http.post(BATCHES, json=body), 422, "invalid-content")

    assert ["$.transactions"] == [fault["path"] for fault in problem["errors"]]
    assert 0 == stage.node.applied_index
