"""A payment over HTTP has an id, and one Idempotency-Key pays once."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from bitnexus.node.api.routes import ROUTES
from tests.cluster.money.interfaces import RefusedError, fresh, open_accounts
from tests.node.access_stage import bearer

KINDS = [route.batching.operation for route in ROUTES if route.records and route.batching]
KINDS.remove(None)  # plain records
OVER_HTTP = ["http", "batch", "group", "groups"]
CLIENTS = ["command", "python", "memory", "embedded", "typescript", "elixir"]


def payment(ledger, kind):
    """Return the body of a payment between new accounts, without an id, and the payer."""
    payer, shop = open_accounts(ledger, "ada", "shop", floor=None)
    if kind == "transfer":
        return {"from": payer, "to": shop, "amount": "1", "currency": "EUR"}, payer
    original = ledger.transfer(payer, shop, "9", "EUR", hold_s=None if kind == "reverse" else 3600)
    return {"original": original.id, "amount": "1"}, payer


def with_key(key, token=None):
    return {"headers": {"Idempotency-Key": key} | (bearer(token) if token else {})}


@pytest.mark.parametrize("via", OVER_HTTP, indirect=True)
@pytest.mark.parametrize("kind", KINDS)
def test_a_payment_needs_an_id_and_is_then_recorded_once(via, kind):
    body, payer = payment(via.ledger, kind)
    version = via.ledger.account(payer).version
    for unset in ({}, {"id": None, "key": None}):
        with pytest.raises(RefusedError, match=r"\.id.* is required"):
            via.write(kind, body | unset)
    named = body | {"id": fresh("order")}
    assert via.write(kind, named)["id"] == via.write(kind, named)["id"]
    assert version + 1 == via.ledger.account(payer).version


def test_each_transfer_of_a_batch_needs_an_id(http):
    body, payer = payment(http.ledger, "transfer")
    transfers = [body | {"id": fresh("order")}, body]
    with pytest.raises(RefusedError, match=r"transfers\[1\]\.id"):
        http.send("POST", "transfers/batch", json={"transfers": transfers})
    assert 0 == http.ledger.account(payer).balance


def test_the_tables_cover_every_route_that_records():
    others = {route.operation_id for route in ROUTES if route.records and not route.batching}
    lists = {"transferBatch", "recordOperations"}
    without_money = {"openAccount", "updateAccount", "lockPeriod"}
    assert others == lists | without_money | {"recordBatch"}


@pytest.mark.parametrize("via", CLIENTS, indirect=True)
def test_the_libraries_and_the_command_generate_ids(via):
    for kind in KINDS:
        body, payer = payment(via.ledger, kind)
        version = via.ledger.account(payer).version
        via.write(kind, body)
        assert version + 1 == via.ledger.account(payer).version


@pytest.mark.parametrize("is_atomic", [False, True])
def test_a_dry_run_needs_no_id(http, is_atomic):
    members = [{"transfer": payment(http.ledger, "transfer")[0]}]
    document = {"operations": members, "atomic": is_atomic, "dry_run": True}
    assert "posted" == http.send("POST", "operations", json=document)["results"][0]["status"]


def test_a_plain_record_needs_no_id(http):
    assert http.send("POST", "transactions", json={"user_id": "a", "kind": "k", "payload": 1})["id"]


@pytest.mark.parametrize("kind", KINDS)
def test_one_header_pays_once_even_if_the_accounts_change(http, kind):
    body, _ = payment(http.ledger, kind)
    other_body, other_payer = payment(http.ledger, kind)
    version, header = http.ledger.account(other_payer).version, with_key(fresh("order"))
    assert http.write(kind, body, **header)["id"] == http.write(kind, body, **header)["id"]
    with pytest.raises(RefusedError, match="already used with a different body"):
        http.write(kind, other_body, **header)
    assert version == http.ledger.account(other_payer).version


@pytest.mark.parametrize("kind", KINDS)
def test_a_header_finds_the_payment_that_an_earlier_release_recorded(http, kind):
    """In 0.12.0, the header had the id of the body's `key`."""
    body, _ = payment(http.ledger, kind)
    key = fresh("order")
    first = http.write(kind, body | {"key": key})
    assert first["id"] == http.write(kind, body, **with_key(key))["id"]


@pytest.mark.parametrize("kind", KINDS)
def test_an_earlier_release_finds_the_payment_of_a_header(http, kind):
    body, _ = payment(http.ledger, kind)
    key = fresh("order")
    first = http.write(kind, body, **with_key(key))
    assert first["id"] == http.write(kind, body | {"key": key})["id"]


def test_payments_of_an_earlier_release_can_share_a_key(http):
    key, bodies = fresh("order"), [payment(http.ledger, "transfer")[0] for _ in range(2)]
    paid = [http.write("transfer", body | {"key": key})["id"] for body in bodies]
    assert paid == [http.write("transfer", body, **with_key(key))["id"] for body in bodies]


def test_a_retry_with_a_token_of_another_scope_pays_once(http):
    body, payer = payment(http.ledger, "transfer")
    key, token = fresh("order"), http.ledger.issue_token(fresh("app"), may="pay", users=payer)
    first = http.write("transfer", body, **with_key(key, token.secret))
    assert first["id"] == http.write("transfer", body, **with_key(key))["id"]


def test_concurrent_requests_with_one_header_pay_once(http):
    payments, header = [payment(http.ledger, "transfer") for _ in range(8)], with_key(fresh("cart"))
    with ThreadPoolExecutor(len(payments)) as pool:
        for body, _ in payments:
            pool.submit(http.write, "transfer", body, **header)
    assert -1 == sum(http.ledger.account(payer).balance for _, payer in payments)


def test_a_forbidden_payment_claims_no_key(http):
    (own, payer), (foreign, _) = payment(http.ledger, "transfer"), payment(http.ledger, "transfer")
    header = with_key("cart", http.ledger.issue_token(fresh("app"), may="pay", users=payer).secret)
    with pytest.raises(RefusedError, match="has no access"):
        http.write("transfer", foreign, **header)
    assert "posted" == http.write("transfer", own, **header)["status"]


def test_a_filtered_stream_omits_claims(http):
    body, _ = payment(http.ledger, "transfer")
    start = http.ledger.account(body["from"]).read_index + 1
    paid = http.write("transfer", body, **with_key(fresh("order")))
    with http.site.http.stream("GET", "events", params={"from": start, "user_prefix": ""}) as reply:
        first = next(line for line in reply.iter_lines() if line.startswith("data:"))
    assert paid["id"] in first
    assert "idempotency-keys" not in first


def test_a_key_belongs_to_the_scope_and_survives_a_new_token(http):
    paid = []
    for _ in range(2):
        body, payer = payment(http.ledger, "transfer")
        tokens = [http.ledger.issue_token(fresh("app"), may="pay", users=payer) for _ in range(2)]
        ids = {http.write("transfer", body, **with_key("cart", t.secret))["id"] for t in tokens}
        assert -1 == http.ledger.account(payer).balance
        paid += ids
    assert 2 == len(set(paid))
