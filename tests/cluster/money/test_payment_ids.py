"""A payment has one identity: its `id`, or else its Idempotency-Key, also after an upgrade."""

from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from uuid import UUID

import msgspec
import pytest

from bitnexus import Node
from bitnexus.node.api.decoding.transaction_decoder import MAX_AT_ONCE_BYTES
from bitnexus.node.api.routes import ROUTES
from bitnexus.node.protocol.input.references import uuid8
from tests.cluster.money.interfaces import RefusedError, fresh, open_accounts, route_of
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


def derived(*fields):
    """Derive an id as the specification does."""
    return str(UUID(bytes=uuid8(sha256(msgspec.msgpack.encode(fields)).digest())))


def former_id(kind, body, key):
    """Return the id that 0.13.0 derived from a `key` or from the header."""
    return derived("operation", kind, body.get("from") or body["original"], key)


def claim(http, kind, key, payload, **options):
    """Record a claim as a node of 0.13.0 does before it submits a payment."""
    record = {"user_id": "idempotency-keys", "kind": "claim", "payload": payload}
    record["id"] = derived("idempotency-key", kind, None, key)
    return http.send("POST", "transactions", json=record, **options)


@pytest.fixture(params=[0, MAX_AT_ONCE_BYTES], ids=["batch", "handler"])
def send(request, http):
    """A function that sends a payment with a header. Only a small body can join a batch."""

    def sending(kind, body, key):
        _, segments, body = route_of(kind, body)
        content = msgspec.json.encode(body) + b" " * request.param
        headers = {"Idempotency-Key": key, "Content-Type": "application/json"}
        return http.send("POST", "/".join(segments), content=content, headers=headers)

    return sending


@pytest.mark.parametrize("via", OVER_HTTP + CLIENTS, indirect=True)
def test_a_key_is_refused_with_the_id_that_finds_its_payment(via, request):
    is_typescript = request.node.callspec.params["via"] == "typescript"  # it never had `key`
    for kind in KINDS:
        body, payer = payment(via.ledger, kind)
        first = via.write(kind, body | {"id": former_id(kind, body, "order")})
        version = via.ledger.account(payer).version
        advice = "is not a known field" if is_typescript else f"its `id` must be {first['id']}"
        for named in ({"key": "order"}, {"key": "order", "id": first["id"]}):
            with pytest.raises(RefusedError, match=f"key.*{advice}"):
                via.write(kind, body | named)
        assert first["id"] == via.write(kind, body | {"id": first["id"]})["id"]
        assert version == via.ledger.account(payer).version


@pytest.mark.parametrize("kind", KINDS)
def test_each_command_refuses_a_key(command, kind):
    body, payer = payment(command.ledger, kind)
    version = command.ledger.account(payer).version
    words = body.values() if kind == "transfer" else (body["original"], "--amount", "1")
    with pytest.raises(RefusedError, match=former_id(kind, body, "order")):
        command.run(kind, *words, "--key", "order")
    assert version == command.ledger.account(payer).version


def test_a_batch_of_transfers_refuses_a_key(http):
    body, _ = payment(http.ledger, "transfer")
    with pytest.raises(RefusedError, match=r"transfers\[0\]\.key.* no longer accepted"):
        http.send("POST", "transfers/batch", json={"transfers": [body | {"key": "order"}]})


def test_a_payment_cannot_derive_its_id_from_the_key_of_an_account(http):
    body, _ = payment(http.ledger, "transfer")
    members = [
        {"open": {"account": fresh("new"), "currency": "EUR", "key": "k"}},
        {"transfer": body},
    ]
    with pytest.raises(RefusedError, match=r"operations\[1\]\.transfer\.id.* is required"):
        http.send("POST", "operations", json={"operations": members, "atomic": True})


def test_no_schema_of_a_payment_has_a_key(http):
    document = http.send("GET", f"{http.site.url}/openapi.json")
    fields = [schema.get("properties", {}) for schema in document["components"]["schemas"].values()]
    payments = [names for names in fields if {"memo", "valid_until", "signatures"} <= names.keys()]
    assert len(payments) >= len(KINDS)
    assert not any("key" in names for names in payments)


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
@pytest.mark.parametrize("has_claim", [False, True])
@pytest.mark.parametrize("was_paid", [False, True])
def test_one_header_pays_once_whatever_an_earlier_release_has_recorded(
    http, send, kind, has_claim, was_paid
):
    """Up to 0.12.0, a payment had no claim. In 0.13.0, a timeout could leave a claim alone."""
    (body, payer), key = payment(http.ledger, kind), fresh("order")
    version, former = http.ledger.account(payer).version, former_id(kind, body, key)
    if has_claim:
        claim(http, kind, key, {"id": former})
    if was_paid:
        http.write(kind, body | {"id": former})
    expected = former if has_claim or was_paid else derived("idempotency-key", kind, None, key)
    assert [expected] * 2 == [send(kind, body, key)["id"] for _ in range(2)]
    assert version + 1 == http.ledger.account(payer).version
    if has_claim or not was_paid:  # without a claim, 0.12.0 bound the key only to its accounts
        other_body, other_payer = payment(http.ledger, kind)
        version = http.ledger.account(other_payer).version
        with pytest.raises(RefusedError, match="already used with a different body"):
            send(kind, other_body, key)
        assert version == http.ledger.account(other_payer).version


def test_a_claim_without_a_payment_lets_one_retry_with_other_accounts_pay(http, send):
    (lost, first), (retried, second) = (payment(http.ledger, "transfer") for _ in range(2))
    former = former_id("transfer", lost, key := fresh("order"))
    claim(http, "transfer", key, {"id": former})
    assert send("transfer", retried, key) == send("transfer", retried, key)
    with pytest.raises(RefusedError, match="already recorded"):
        http.write("transfer", lost | {"id": former})  # still in flight at a node of 0.13.0
    assert [0, -1] == [http.ledger.account(name).balance for name in (first, second)]


def test_a_payment_leaves_no_room_for_the_claim_of_an_old_node(http, send):
    body, key = payment(http.ledger, "transfer")[0], fresh("order")
    send("transfer", body, key)
    with pytest.raises(RefusedError, match="already recorded"):
        claim(http, "transfer", key, {"id": former_id("transfer", body, key)})


def test_an_invalid_claim_is_a_used_key(http, send):
    claim(http, "transfer", key := fresh("order"), {"id": 7})
    with pytest.raises(RefusedError, match="already used"):
        send("transfer", payment(http.ledger, "transfer")[0], key)


def test_a_token_that_cannot_pay_cannot_mark_an_order_as_paid(http, send):
    (body, payer), key = payment(http.ledger, "transfer"), fresh("order")
    earlier = {"id": http.write("transfer", body | {"id": fresh("order")})["id"]}
    headers = bearer(http.ledger.issue_token(fresh("log"), may="record").secret)
    with pytest.raises(RefusedError, match=r"user_id.* is reserved"):
        claim(http, "transfer", key, earlier, headers=headers)
    mention = {"user_id": "a", "kind": "claim", "payload": "idempotency-keys"}
    batch = {"transactions": [mention, mention | {"user_id": "idempotency-keys"}]}
    with pytest.raises(RefusedError, match=r"\[1\]\.user_id.* is reserved"):
        http.send("POST", "transactions", json=batch, headers=headers)
    assert http.send("POST", "transactions", json=mention, headers=headers)["id"]
    assert earlier["id"] != send("transfer", body, key)["id"]
    assert -2 == http.ledger.account(payer).balance


def test_a_node_that_lags_catches_up_before_it_searches_for_the_former_id(http, send, monkeypatch):
    (body, payer), key = payment(http.ledger, "transfer"), fresh("order")
    node, former = http.site.node, former_id("transfer", body, key)

    async def catch_up(*, timeout_s):
        monkeypatch.undo()
        await node.transfer(*body.values(), id=former, timeout_s=timeout_s)

    monkeypatch.setattr(Node, "unready_reason", "the node has not caught up since its start")
    monkeypatch.setattr(node, "read_barrier", catch_up)
    assert former == send("transfer", body, key)["id"]
    assert -1 == http.ledger.account(payer).balance


@pytest.mark.parametrize("kind", KINDS)
def test_a_header_records_one_transaction_in_one_block(http, send, kind):
    body, _ = payment(http.ledger, kind)
    before = http.site.node.applied_index
    paid = send(kind, body, fresh("order"))
    assert before + 1 == paid["index"]
    assert 1 == len(http.site.thread.run(http.site.node.block(paid["index"])).transactions)


def test_payments_of_an_earlier_release_can_share_a_key(http):
    key, bodies = fresh("order"), [payment(http.ledger, "transfer")[0] for _ in range(2)]
    paid = [
        http.write("transfer", body | {"id": former_id("transfer", body, key)})["id"]
        for body in bodies
    ]
    assert paid == [http.write("transfer", body, **with_key(key))["id"] for body in bodies]


def test_a_scoped_import_can_use_only_the_ids_of_its_own_account(http):
    (own, payer), (foreign, _) = payment(http.ledger, "transfer"), payment(http.ledger, "transfer")
    headers = bearer(http.ledger.issue_token(fresh("app"), may="pay", users=payer).secret)
    for body, row in ((foreign, "import:1"), (own, "import:2"), (own, ""), (own, 7)):
        named = {"id": former_id("transfer", body, "import:1"), "metadata": {"bitnexus_row": row}}
        with pytest.raises(RefusedError, match="is a derived id"):
            http.write("transfer", own | named, headers=headers)
    named["metadata"] = {"bitnexus_row": "import:1"}
    assert named["id"] == http.write("transfer", own | named, headers=headers)["id"]


def test_a_customer_cannot_use_up_the_key_of_a_charge_to_its_account(http, send):
    (body, payer), key = payment(http.ledger, "transfer"), fresh("fee")
    headers = bearer(http.ledger.issue_token(fresh("app"), may="pay", users=payer).secret)
    named = {"id": former_id("transfer", body, key), "metadata": {"bitnexus_row": key}}
    with pytest.raises(RefusedError, match="is a derived id"):
        http.write("transfer", body | named, headers=headers)
    own = http.write("transfer", body, headers=headers | {"Idempotency-Key": key})
    assert own["id"] != send("transfer", body, key)["id"]
    assert -2 == http.ledger.account(payer).balance


def test_concurrent_requests_with_one_header_pay_once(http):
    payments, header = [payment(http.ledger, "transfer") for _ in range(8)], with_key(fresh("cart"))
    with ThreadPoolExecutor(len(payments)) as pool:
        for body, _ in payments:
            pool.submit(http.write, "transfer", body, **header)
    assert -1 == sum(http.ledger.account(payer).balance for _, payer in payments)


def test_a_forbidden_payment_uses_no_key(http):
    (own, payer), (foreign, _) = payment(http.ledger, "transfer"), payment(http.ledger, "transfer")
    header = with_key("cart", http.ledger.issue_token(fresh("app"), may="pay", users=payer).secret)
    with pytest.raises(RefusedError, match="has no access"):
        http.write("transfer", foreign, **header)
    assert "posted" == http.write("transfer", own, **header)["status"]


def test_a_filtered_stream_omits_claims(http):
    body, _ = payment(http.ledger, "transfer")
    start = http.ledger.account(body["from"]).read_index + 1
    claim(http, "transfer", key := fresh("order"), {"id": former_id("transfer", body, key)})
    paid = http.write("transfer", body, **with_key(key))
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
