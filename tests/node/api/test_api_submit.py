"""Responses and refusals of `POST /api/v1/ledger/transactions`."""

import json
import sys

import pytest
from structlog.testing import capture_logs

from bitnexus.node.api.http.service import EARLY_REJECT_BYTES
from bitnexus.node.api.messages.problems import full_problem
from bitnexus.node.protocol.outcomes import NodeFailedError, Refusal, RefusalReason
from tests.node.api_fixture import TRANSACTIONS, problem_of

GOOD = b'{"user_id":"alice","kind":"deposit","payload":{"amount":5}}'
ID = "0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162"


def transaction(user_id="alice", payload=1, **members):
    """One transaction as JSON members."""
    return {"user_id": user_id, "kind": "deposit", "payload": payload, **members}


def batch_body(*transactions):
    """The body of a batch."""
    return json.dumps({"transactions": transactions}).encode()


def refuse(stage, user_id, reason, retry_after_s):
    """Let the node refuse everything of a user."""
    stage.node.refusals[user_id.encode()] = Refusal(b"", reason, "for a test", retry_after_s)


@pytest.mark.asyncio
@pytest.mark.parametrize("body", [GOOD, b"{", b" " * 20_000, b" " * 300_000])
async def test_a_full_node_does_not_even_read(stage, body):
    """Reading a request that must be refused would delay the queued requests."""
    stage.node.is_full = True
    response = await stage.post(body)
    assert 429 == response.status_code
    assert 1 <= int(response.headers["retry-after"]) <= 3
    is_last = response.headers.get("connection") == "close"
    assert is_last == (len(body) > EARLY_REJECT_BYTES)
    problem_of(response, 429, "queue-full")
    assert [] == stage.node.submits
    stage.node.is_full = False
    assert 201 == (await stage.post(GOOD)).status_code


def test_retry_after_has_jitter():
    """Retry-After is randomized, so that refused clients do not retry together."""
    assert {1, 2, 3} == {full_problem().retry_after_s for _ in range(200)}


@pytest.mark.asyncio
async def test_a_batch_is_answered_in_the_order_sent(stage):
    """201 with a receipt each; an id sent twice has its receipt twice."""
    body = batch_body(transaction("a"), transaction("b", id=ID), transaction("b", id=ID))
    response = await stage.post(body)
    assert 201 == response.status_code
    receipts = response.json()["receipts"]
    assert [(1, 0), (1, 1), (1, 1)] == [(one["index"], one["position"]) for one in receipts]
    assert [ID, ID] == [receipt["id"] for receipt in receipts[1:]]


@pytest.mark.parametrize(
    ("query", "path"),
    [
        ("?wait=maybe", "query.wait"),
        ("?wait=", "query.wait"),
        ("?timeout_ms=0", "query.timeout_ms"),
        ("?timeout_ms=60001", "query.timeout_ms"),
        ("?timeout_ms=1.5", "query.timeout_ms"),
        ("?timeout_ms=-1", "query.timeout_ms"),
        ("?timeout_ms=%D9%A1", "query.timeout_ms"),
        ("?timeout_ms=" + "1" * 5000, "query"),
        ("?timeout_ms=5&timeout_ms=5", "query.timeout_ms"),
        ("?waits=committed", "query.waits"),
        ("?Wait=committed", "query.Wait"),
        ("?=1", "query"),
        ("?wait=%ff", "query.wait"),
        ("?wait=%zz", "query.wait"),
    ],
)
@pytest.mark.asyncio
async def test_a_bad_parameter_is_named(stage, query, path):
    problem = problem_of(await stage.post(GOOD, query), 400, "invalid-request")
    assert [path] == [fault["path"] for fault in problem["errors"]]
    assert 0 == stage.node.recorded


@pytest.mark.parametrize(
    "content_type",
    [
        "application/json",
        "application/json; charset=utf-8",
        'Application/JSON;charset="UTF-8"',
        "application/json; profile=x",
    ],
)
@pytest.mark.asyncio
async def test_json_content_type_variants_are_accepted(stage, content_type):
    """Media types are compared according to RFC 9110."""
    response = await stage.post(GOOD, **{"content-type": content_type})
    assert 201 == response.status_code


@pytest.mark.parametrize(
    "headers",
    [
        {"content-type": "text/plain"},
        {"content-type": "application/json-seq"},
        {"content-type": "application/x-www-form-urlencoded"},
        {"content-type": "application/json; charset=latin-1"},
        {"content-type": ""},
        {"content-encoding": "gzip"},
    ],
)
@pytest.mark.asyncio
async def test_content_type_other_than_json_is_refused(stage, headers):
    """This also blocks forms that are posted by a cross-origin page."""
    problem_of(await stage.post(GOOD, **headers), 415, "unsupported-media-type")
    assert 0 == stage.node.recorded


@pytest.mark.parametrize(
    ("reason", "retry_after_s", "status", "name", "header"),
    [
        (RefusalReason.CONFLICT, None, 409, "conflict", None),
        (RefusalReason.QUEUE_FULL, 3, 429, "queue-full", "3"),
        (RefusalReason.QUEUE_FULL, None, 429, "queue-full", "4"),
        (RefusalReason.NO_SPACE, 5, 507, "no-space", "5"),
        (RefusalReason.UNKNOWN, None, 503, "unknown", "1"),
        (RefusalReason.UNAVAILABLE, 7, 503, "unavailable", "7"),
    ],
)
@pytest.mark.asyncio
async def test_a_refusal_has_its_status_and_says_when_to_retry(
    stage, reason, retry_after_s, status, name, header, monkeypatch
):
    """A single request and a fully refused batch both report the problem of each transaction."""
    monkeypatch.setattr("random.randint", lambda low, high: low + high)
    refuse(stage, "mallory", reason, retry_after_s)
    response = await stage.http.post(TRANSACTIONS, json=transaction("mallory", id=ID))
    problem = problem_of(response, status, name)
    assert ID == problem["id"]
    assert header == response.headers.get("retry-after")
    response = await stage.post(batch_body(transaction("mallory", id=ID), transaction("mallory")))
    problem = problem_of(response, status, name)
    assert header == response.headers.get("retry-after")
    assert 2 == len(problem["receipts"])
    assert (ID, status) == (problem["receipts"][0]["id"], problem["receipts"][0]["status"])


@pytest.mark.asyncio
async def test_a_batch_of_which_some_are_refused(stage):
    """An error with a receipt or a problem each, in the order sent."""
    refuse(stage, "mallory", RefusalReason.CONFLICT, None)
    refuse(stage, "trudy", RefusalReason.QUEUE_FULL, None)
    response = await stage.post(batch_body(transaction("mallory"), transaction("alice")))
    first, second = problem_of(response, 503, "partial-batch")["receipts"]
    assert (409, 1) == (first["status"], second["index"])
    response = await stage.post(batch_body(transaction("mallory"), transaction("trudy")))
    assert 429 == response.status_code
    assert [409, 429] == [one["status"] for one in response.json()["receipts"]]


@pytest.mark.asyncio
async def test_a_node_that_does_not_run_is_unavailable(stage):
    """The response is 503 with Retry-After, because another node may be available."""
    stage.node.fault = NodeFailedError("the disk is gone")
    response = await stage.post(GOOD)
    assert "the disk is gone" in problem_of(response, 503, "unavailable")["detail"]
    assert "1" == response.headers["retry-after"]


@pytest.mark.asyncio
async def test_an_internal_error_gives_500_and_is_reported(stage):
    """The exception's message is logged and reported, but is not in the 500 response."""
    stage.node.fault = ZeroDivisionError("a secret")
    with capture_logs() as logs:
        problem = problem_of(await stage.post(GOOD), 500, "internal")
    assert "secret" not in json.dumps(problem)
    assert [stage.node.fault] == stage.faults
    assert "ZeroDivisionError" in repr(logs)
    stage.faults.clear()
    stage.node.fault = None
    assert 201 == (await stage.post(GOOD)).status_code


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize(("opening", "closing"), [("[", "]"), ('{"a":', "}")])
@pytest.mark.asyncio
async def test_every_depth_beyond_the_limit_is_refused(stage, is_batch, opening, closing):
    """422 also just below the interpreter's own limit, where one more frame is too many."""
    limit = sys.getrecursionlimit()
    for depth in (33, *range(limit - 90, limit + 10)):
        payload = opening * depth + "1" + closing * depth
        body = f'{{"user_id":"u","kind":"k","payload":{payload}}}'
        if is_batch:
            body = f'{{"transactions":[{body}]}}'
        problem = problem_of(await stage.post(body.encode()), 422, "invalid-content")
        assert "deep" in problem["detail"], depth
    assert [] == stage.node.submits
