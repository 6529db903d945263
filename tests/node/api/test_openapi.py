"""The OpenAPI document is valid and complete, and matches the actual responses."""

import json

import httpx
import msgspec
import pytest
import pytest_asyncio
from nacl.signing import SigningKey
from openapi_schema_validator import OAS31Validator
from openapi_spec_validator import OpenAPIV31SpecValidator

from bitnexus.cluster.relay.events import RawBlock
from bitnexus.consensus.accounts.groups import link
from bitnexus.consensus.accounts.operations import Draw
from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal, Membership
from bitnexus.consensus.membership.members import Member
from bitnexus.node.api.handlers.explorer import load_explorer
from bitnexus.node.api.routes import BATCH_ROUTE, ROUTES, SUBMIT_ROUTE
from bitnexus.node.protocol.input import operations
from bitnexus.node.protocol.outcomes import Refusal, RefusalReason, UnknownChangeError
from tests.node.access_stage import bearer
from tests.node.api.openapi_checks import check_response, validate
from tests.node.api_fixture import TRANSACTIONS
from tests.node.books_stage import pay, served_books

LEDGER = "/api/v1/ledger/"
BATCHES = BATCH_ROUTE.path
MEMBERS = "/api/v1/cluster/members"
TOTALS = "/api/v1/ledger/totals"
TRANSFER = "/api/v1/cluster/transfer-leadership"
RECOVERY_KEY = "/api/v1/cluster/recovery-key"
OFFLINE_KEY = bytes(SigningKey(b"r" * 32).verify_key).hex().encode()
NODE2 = Member("node2", bytes(SigningKey(b"2" * 32).verify_key), "h:7002", "h:8002")
MEMBER = b'{"name":"node4","public_key":"%s","peer":"h:1","http":"h:2"}' % (
    bytes(SigningKey(b"4" * 32).verify_key).hex().encode()
)
ID = "0190a5d0-c8e2-7cc0-8a9b-1d2e3f405162"
GOOD = (
    b'{"user_id":"alice","kind":"k","payload":{"a":[1,2.5,null],"amount":"1.50"},"id":"%s"}'
    % ID.encode()
)
BATCH = b'{"transactions":[%s,{"user_id":"mallory","kind":"k","payload":1}]}' % GOOD
REFUSED = b'{"transactions":[{"user_id":"mallory","kind":"k","payload":1}]}'


async def document_of(stage):
    return (await stage.get("/openapi.json")).json()


@pytest.mark.asyncio
async def test_the_document_is_valid(stage):
    """The document is validated against the OpenAPI 3.1 schema, including references."""
    OpenAPIV31SpecValidator(await document_of(stage)).validate()


@pytest.mark.asyncio
async def test_every_route_is_in_the_document(stage):
    """Each route has its parameters, body and responses, and there are no extra routes."""
    document = await document_of(stage)
    listed = {(method.upper(), path) for path, item in document["paths"].items() for method in item}
    assert {(route.method, route.path) for route in ROUTES} == listed
    for route in ROUTES:
        operation = document["paths"][route.path][route.method.lower()]
        names = [name for name, _ in route.path_parameters]
        assert all(f"{{{name}}}" in route.path for name in names)
        names += [parameter.name for parameter in route.parameters]
        names += [name for name, _ in route.header_parameters]
        assert names == [parameter["name"] for parameter in operation.get("parameters", [])]
        statuses = {str(answer.status) for answer in route.responses}
        to_strangers = {"401", "403"} if route.needs else set()
        assert statuses | to_strangers == set(operation["responses"])
        assert bool(route.body) == ("requestBody" in operation)
        if route.body:
            assert route.is_body_required == operation["requestBody"]["required"]


def test_operation_ids_are_unique():
    """Generated clients use each operation id as a function name."""
    names = [route.operation_id for route in ROUTES]
    assert len(set(names)) == len(names)


CALLS = [
    ("POST", TRANSACTIONS, TRANSACTIONS, GOOD, 201),
    ("POST", TRANSACTIONS, TRANSACTIONS + "?wait=accepted", GOOD, 202),
    ("POST", TRANSACTIONS, TRANSACTIONS, b"{", 400),
    ("POST", TRANSACTIONS, TRANSACTIONS, b"{}", 422),
    ("POST", TRANSACTIONS, TRANSACTIONS, GOOD.replace(b"alice", b"mallory"), 409),
    ("POST", BATCHES, BATCHES, b'{"transactions":[%s]}' % GOOD, 201),
    ("POST", BATCHES, BATCHES + "?wait=accepted", b'{"transactions":[%s]}' % GOOD, 202),
    ("POST", BATCHES, BATCHES, BATCH, 503),
    ("POST", BATCHES, BATCHES, b"{", 400),
    ("POST", BATCHES, BATCHES, REFUSED, 409),
    ("POST", BATCHES, BATCHES, GOOD, 422),
    ("GET", TRANSACTIONS + "/{user_id}", TRANSACTIONS + "/alice", b"", 200),
    ("GET", TRANSACTIONS + "/{user_id}", TRANSACTIONS + "/alice?limit=0", b"", 400),
    ("GET", TRANSACTIONS + "/{user_id}", TRANSACTIONS + "/alice?from=x", b"", 400),
    ("GET", TOTALS + "/{user_id}", TOTALS + "/alice", b"", 200),
    ("GET", TOTALS + "/{user_id}", TOTALS + "/alice?to=x", b"", 400),
    ("GET", "/api/v1/ledger/users", "/api/v1/ledger/users", b"", 200),
    ("GET", "/api/v1/ledger/receipts/{id}", f"/api/v1/ledger/receipts/{ID}", b"", 200),
    ("GET", TRANSACTIONS + "-by-id/{id}", f"{TRANSACTIONS}-by-id/{ID}", b"", 200),
    ("GET", TRANSACTIONS + "-by-key/{user_id}", TRANSACTIONS + "-by-key/alice?key=x", b"", 404),
    ("GET", "/api/v1/ledger/blocks", "/api/v1/ledger/blocks", b"", 200),
    ("GET", "/api/v1/ledger/blocks/{index}", "/api/v1/ledger/blocks/latest", b"", 200),
    ("GET", "/api/v1/ledger/blocks/{index}", "/api/v1/ledger/blocks/9", b"", 404),
    ("GET", "/api/v1/ledger/proofs/{id}", f"/api/v1/ledger/proofs/{ID}", b"", 200),
    ("GET", "/api/v1/ledger/proofs/{id}", "/api/v1/ledger/proofs/%FF", b"", 400),
    ("GET", "/api/v1/ledger/consistency", "/api/v1/ledger/consistency?from=1", b"", 200),
    ("GET", "/api/v1/ledger/head", "/api/v1/ledger/head?size=0", b"", 400),
    ("GET", "/api/v1/cluster", "/api/v1/cluster", b"", 200),
    ("GET", "/api/v1/cluster/history", "/api/v1/cluster/history", b"", 200),
    ("GET", "/api/v1/cluster/history", "/api/v1/cluster/history?member=x", b"", 400),
    ("POST", "/api/v1/cluster/upgrade", "/api/v1/cluster/upgrade", b"", 200),
    ("POST", RECOVERY_KEY, RECOVERY_KEY, b'{"public_key":"%s"}' % OFFLINE_KEY, 200),
    ("POST", "/api/v1/cluster/confirm-clock", "/api/v1/cluster/confirm-clock", b"", 200),
    ("GET", MEMBERS, MEMBERS, b"", 200),
    ("GET", "/api/v1/access", "/api/v1/access", b"", 200),
    ("GET", "/livez", "/livez", b"", 200),
    ("GET", "/readyz", "/readyz", b"", 200),
    ("GET", "/api/v1/ledger/head", "/api/v1/ledger/head", b"", 200),
    ("GET", "/api/v1/ledger/events", "/api/v1/ledger/events", b"", 200),
    ("GET", "/metrics", "/metrics", b"", 200),
    ("GET", "/openapi.json", "/openapi.json", b"", 200),
    ("GET", "/", "/", b"", 200),
    ("GET", "/checker.html", "/checker.html", b"", 200),
    ("GET", "/web/{name}", f"/web/{min(load_explorer().files)}", b"", 200),
]


@pytest.mark.parametrize(("method", "path", "target", "body", "status"), CALLS)
@pytest.mark.asyncio
async def test_answers_are_as_the_document_says(stage, method, path, target, body, status):
    stage.node.refusals[b"mallory"] = Refusal(b"", RefusalReason.CONFLICT, "for a test")
    if method == "GET":
        await stage.post(GOOD)
    headers = {"content-type": "application/json"} if body else {}
    async with stage.http.stream(method, target, content=body, headers=headers) as response:
        if response.headers["content-type"].partition(";")[0] != "text/event-stream":
            await response.aread()
    assert status == response.status_code
    check_response(await document_of(stage), method, path, response)


HOLD = pay("ada", "shop", "5", hold_s=600)
DETAILS = {"memo": "Tea", "reference": "order-1", "date": "2026-01-31", "metadata": {"a": [1]}}
TOO_MUCH = pay("ada", "shop", "1000")
OPERATIONS = [
    {"open": {"account": "till", "currency": "EUR", "id": "till"}},
    {"transfer": pay("bank", "till", "1")},
    {"transfer": pay("till", "bank", "2")},
    {"lock_period": {"through": "2001-01-31", "reopen": True}},
]
ACCOUNT_CALLS = [
    ("POST", "accounts", "accounts", {"account": "eve", "currency": "EUR"}, 201),
    ("POST", "accounts", "accounts", {"account": "ada", "currency": "EUR"}, 200),
    ("POST", "accounts", "accounts", {"account": "ada", "currency": "JPY"}, 409),
    ("POST", "accounts", "accounts", {}, 422),
    ("GET", "accounts", "accounts?limit=2", None, 200),
    ("GET", "accounts/{account}", "accounts/ada", None, 200),
    ("GET", "accounts/{account}", "accounts/ada?at=2100-01-01&by=date", None, 200),
    ("GET", "accounts/{account}", "accounts/ghost", None, 404),
    ("PATCH", "accounts/{account}", "accounts/shop", {"floor": "none"}, 200),
    ("PATCH", "accounts/{account}", "accounts/ada", {"closed": True}, 409),
    ("GET", "accounts/{account}/entries", "accounts/ada/entries", None, 200),
    ("GET", "accounts/{account}/statement", "accounts/ada/statement", None, 200),
    ("GET", "accounts/{account}/statement", "accounts/ada/statement?from=x", None, 400),
    ("GET", "accounts/{account}/proof", "accounts/ada/proof", None, 200),
    ("GET", "accounts/{account}/holds", "accounts/ada/holds", None, 200),
    ("GET", "accounts/{account}/incoming-holds", "accounts/ada/incoming-holds", None, 200),
    ("GET", "accounts/{account}/balances", "accounts/ada/balances", None, 200),
    ("GET", "activity", "activity", None, 200),
    ("GET", "activity", "activity?metadata.invoice=1&min_amount=1", None, 200),
    ("POST", "transfers", "transfers", pay("ada", "shop", "1", **DETAILS), 201),
    ("POST", "transfers", "transfers", HOLD, 201),
    ("POST", "transfers", "transfers", TOO_MUCH, 409),
    ("POST", "transfers", "transfers", {}, 422),
    ("POST", "transfers/batch", "transfers/batch", {"transfers": [HOLD, TOO_MUCH]}, 200),
    *(
        ("POST", "operations", "operations", {"operations": OPERATIONS, **options}, 200)
        for options in ({"dry_run": True}, {})
    ),
    ("POST", "operations", "operations", {"operations": [{}]}, 422),
    ("POST", "operations", "operations", {"operations": OPERATIONS, "atomic": True}, 409),
    ("GET", "transfers", "transfers?reference=order-1", None, 200),
    ("GET", "transfers/{id}", "transfers/{posted}", None, 200),
    ("GET", "transfers/{id}", "transfers/{captured}", None, 200),
    ("GET", "transfers/{id}", f"transfers/{ID}", None, 404),
    ("POST", "transfers/{id}/capture", "transfers/{to_capture}/capture", {"amount": "2"}, 201),
    ("POST", "transfers/{id}/capture", "transfers/{captured}/capture", {}, 409),
    ("POST", "transfers/{id}/void", "transfers/{to_void}/void", {}, 201),
    ("POST", "transfers/{id}/reverse", "transfers/{posted}/reverse", {}, 201),
    ("POST", "transfers/{id}/increase", "transfers/{held}/increase", {"amount": "1"}, 201),
    ("GET", "transfers/{id}/follow-ups", "transfers/{captured}/follow-ups", None, 200),
    ("GET", "transfers/{id}/follow-ups", f"transfers/{ID}/follow-ups", None, 404),
    ("GET", "groups/{id}", "groups/payout", None, 200),
    ("GET", "groups/{id}", "groups/{posted}", None, 404),
    ("POST", "period-locks", "period-locks", {"through": "2020-01-31"}, 201),
    ("GET", "period-locks", "period-locks", None, 200),
    ("GET", "account-tree", "account-tree?from=2020-01-01", None, 200),
    ("GET", "trial-balance", "trial-balance", None, 200),
    ("GET", "transactions-by-id/{id}", "transactions-by-id/{posted}", None, 404),
    ("GET", "transactions-by-key/{user_id}", "transactions-by-key/ada?key=k", None, 200),
    ("GET", "proofs/{id}/decision", "proofs/{posted}/decision", None, 200),
    ("GET", "proofs/{id}/decision", "proofs/{posted}/decision?account=ada", None, 200),
    ("GET", "blocks", "blocks", None, 200),
]
"""The calls that need a real node. Paths and targets are relative to `LEDGER`."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ledger(tmp_path_factory):
    """A cluster with accounts and decisions, the ids that `ACCOUNT_CALLS` use, and the document."""
    async with served_books(tmp_path_factory.mktemp("books")) as books:

        async def created(path, body):
            response = await books.post(path, body)
            assert 201 == response.status_code, response.text
            return response.json().get("id")

        await created("accounts", {"account": "bank", "currency": "EUR", "floor": "none"})
        for name in ("ada", "shop"):
            await created("accounts", {"account": name, "currency": "EUR"})
        await created("transactions", {"user_id": "ada", "kind": "k", "payload": 1, "key": "k"})
        await created("transfers", pay("bank", "ada", "100"))
        ids = {"posted": await created("transfers", pay("ada", "shop", "1", **DETAILS))}
        for name in ("held", "captured", "to_capture", "to_void"):
            ids[name] = await created("transfers", HOLD)
        await created(f"transfers/{ids['captured']}/capture", {"amount": "2"})
        assert 409 == (await books.post("transfers", TOO_MUCH)).status_code
        await created("period-locks", {"through": "2019-12-31"})
        group = [
            operations.update_operation("shop", ceiling="1000", metadata={"tier": 1}),
            operations.transfer_operation(
                Draw(("ada",), "shop", "EUR", None, "1"), operation_id="payout"
            ),
        ]
        await books.node.submit(link(group), timeout_s=10, is_ordered=True)
        yield books, ids, await books.read(books.http.base_url.join("/openapi.json"))


@pytest.mark.parametrize(("method", "path", "target", "body", "status"), ACCOUNT_CALLS)
@pytest.mark.asyncio(loop_scope="module")
async def test_account_responses_match_the_document(ledger, method, path, target, body, status):
    books, ids, document = ledger
    url = httpx.URL(target.format(**ids))
    response = await books.send(method, url.path, body, **url.params)
    assert status == response.status_code, response.text
    check_response(document, method, LEDGER + path, response)


@pytest.mark.asyncio(loop_scope="module")
async def test_webhooks_match_the_document(ledger):
    books, _, document = ledger
    webhooks, last = [], (await books.read("accounts"))["read_index"]
    url, headers = "events?from=0&user_prefix=", bearer(books.tokens["admin"])
    async with books.http.stream("GET", url, headers=headers) as response:
        async for line in response.aiter_lines():
            if line.startswith("data: "):
                block = msgspec.json.decode(line.removeprefix("data: "), type=RawBlock)
                webhooks += [webhook for _, webhook in block.webhooks]
                if block.index >= last:
                    break
    names = set()
    for body in (json.loads(one.body) for full in webhooks for one in (full, full.shortened())):
        names.add(name := "truncated" if "truncated" in body else body["type"].partition(".")[0])
        content = document["webhooks"][name]["post"]["requestBody"]["content"]["application/json"]
        validate(body, content["schema"], document)
    assert document["webhooks"].keys() == names


CHANGES = [
    ("POST", MEMBERS, MEMBERS, MEMBER, 201),
    ("DELETE", MEMBERS + "/{name}", MEMBERS + "/node2", b"", 200),
    ("PATCH", MEMBERS + "/{name}", MEMBERS + "/node2", b'{"peer":"h:1"}', 200),
    ("POST", MEMBERS + "/{name}/promote", MEMBERS + "/node2/promote", b"", 200),
    ("POST", TRANSFER, TRANSFER, b'{"to":"node2"}', 200),
]
FAULTS = [
    (None, None),
    (ChangeError(ChangeRefusal.NOT_LEADER, "for a test"), 307),
    (ChangeError(ChangeRefusal.UNKNOWN_MEMBER, "for a test"), 404),
    (ChangeError(ChangeRefusal.NO_QUORUM, "for a test"), 409),
    (ChangeError(ChangeRefusal.INVALID, "for a test"), 422),
    (UnknownChangeError("for a test"), 503),
]
CHANGE_CASES = [
    (method, path, target, body, fault, fault_status or status)
    for method, path, target, body, status in CHANGES
    for fault, fault_status in FAULTS
    if (path, fault_status) != (MEMBERS, 404)  # adding a member never reports an unknown member
]


TOKENS, TOKEN = "/api/v1/tokens", {"name": "till", "digest": "ab" * 32, "may": ["read"]}
TOKEN_CALLS = [
    ("POST", TOKENS, TOKENS, TOKEN | {"users": ["a*"], "expires": "2999-01-01T00:00:00Z"}, 201),
    ("POST", TOKENS, TOKENS, TOKEN, 409),
    ("POST", TOKENS, TOKENS, TOKEN | {"may": []}, 422),
    ("DELETE", TOKENS + "/{name}", TOKENS + "/till", None, 200),
    ("DELETE", TOKENS + "/{name}", TOKENS + "/sha256:" + "cd" * 32, None, 200),
    ("DELETE", TOKENS + "/{name}", TOKENS + "/other", None, 404),
    ("GET", TOKENS, TOKENS + "?all=true", None, 200),
]


@pytest.mark.asyncio
async def test_token_responses_match_the_document(tmp_path):
    async with served_books(tmp_path) as books:
        await books.node.switch_format(4, timeout_s=60)
        books.http.base_url, headers = books.http.base_url.join("/"), bearer(books.tokens["admin"])
        document = await books.read("openapi.json")
        for method, path, target, body, status in TOKEN_CALLS:
            response = await books.http.request(method, target, json=body, headers=headers)
            assert status == response.status_code, response.text
            check_response(document, method, path, response)


def test_every_write_route_has_a_successful_call():
    """`test_read_sweep.py` validates the responses of every read route."""
    calls = [
        *CALLS,
        *CHANGES,
        *TOKEN_CALLS,
        *((verb, LEDGER + path, *rest) for verb, path, *rest in ACCOUNT_CALLS),
    ]
    called = {(method, path) for method, path, _, _, status in calls if status < 300}
    assert {(route.method, route.path) for route in ROUTES if route.method != "GET"} <= called


@pytest.mark.parametrize(("method", "path", "target", "body", "fault", "status"), CHANGE_CASES)
@pytest.mark.asyncio
async def test_changes_are_answered_as_the_document_says(
    stage, method, path, target, body, fault, status
):
    """Covers success, a redirect, refusals and an unknown outcome, and their required headers."""
    learners = frozenset({NODE2.public_key}) if path.endswith("promote") else frozenset()
    stage.node.membership = Membership((stage.node.member, NODE2), learners)
    if fault is not None:
        stage.node.administration.faults = [fault]
        stage.node.leader = "node2"
    headers = {"content-type": "application/json"} if body else {}
    response = await stage.http.request(method, target, content=body, headers=headers)
    assert status == response.status_code
    listed = check_response(await document_of(stage), method, path, response)
    required = {name for name, one in listed.get("headers", {}).items() if one.get("required")}
    assert ({"Location"} if status == 307 else set()) == required
    assert all(name in response.headers for name in required)


@pytest.mark.parametrize(
    ("route", "good", "other"), [(SUBMIT_ROUTE, GOOD, BATCH), (BATCH_ROUTE, BATCH, GOOD)]
)
@pytest.mark.asyncio
async def test_the_schema_of_a_body_refuses_what_is_refused(stage, route, good, other):
    """Client-side validation finds the same errors as the server."""
    document = await document_of(stage)
    operation = document["paths"][route.path]["post"]
    schema = operation["requestBody"]["content"]["application/json"]["schema"]
    check = OAS31Validator({**schema, "components": document["components"]})
    assert check.is_valid(json.loads(good))
    for bad in (b"{}", b"[]", b'{"transactions":[]}', good.replace(b'"kind"', b'"sort"'), other):
        assert not check.is_valid(json.loads(bad))


def unions_in(part):
    """Yield the alternatives of every union in a part of the document, except for null."""
    if isinstance(part, dict):
        for keyword in part.keys() & {"oneOf", "anyOf"}:
            yield [schema for schema in part[keyword] if schema != {"type": "null"}]
        part = list(part.values())
    if isinstance(part, list):
        for child in part:
            yield from unions_in(child)


@pytest.mark.asyncio
async def test_document_has_no_union_of_shapes(stage):
    """Generated Java clients throw on a union, or choose the wrong shape and drop its fields."""
    assert [] == [union for union in unions_in(await document_of(stage)) if len(union) > 1]


@pytest.mark.asyncio
async def test_batch_entry_has_the_fields_of_every_outcome(stage):
    """A generated client drops a field that the schema lacks."""
    schemas = (await document_of(stage))["components"]["schemas"]
    fields = {field for name in ("Receipt", "Pending") for field in schemas[name]["properties"]}
    # `errors` describes a whole request, and a declined record has no account.
    fields |= schemas["Problem"]["properties"].keys() - {"errors", "account", "available"}
    assert fields == schemas["BatchEntry"]["properties"].keys()


@pytest.mark.asyncio
async def test_text_responses_are_strings(stage):
    """A generated Java client parses a response of any other type as JSON, and throws."""
    paths = (await document_of(stage))["paths"]
    for path in ("/api/v1/ledger/head", "/metrics", "/checker.html"):
        (content,) = paths[path]["get"]["responses"]["200"]["content"].values()
        assert {"type": "string"} == content["schema"]


def numbers_in(part):
    """Every schema of a number in a part of the document."""
    if isinstance(part, list):
        return [found for one in part for found in numbers_in(one)]
    if not isinstance(part, dict):
        return []
    own = [part] if part.get("type") in ("integer", "number") else []
    return own + [found for one in part.values() for found in numbers_in(one)]


@pytest.mark.asyncio
async def test_numbers_declare_their_format(stage):
    """Generators default to 32 bits, and the unsigned nonce fits none of their integer types."""
    document = await document_of(stage)
    numbers = numbers_in(document)
    assert {("integer", "int64"), ("number", "uint64"), ("number", "double")} == {
        (one["type"], one["format"]) for one in numbers
    }
    block = (await stage.get("/api/v1/ledger/blocks/0")).json()
    assert str(block["nonce"]) == block["nonce_text"]


@pytest.mark.asyncio
async def test_document_declares_its_server_and_required_fields(stage):
    document = await document_of(stage)
    assert ["/"] == [server["url"] for server in document["servers"]]
    operation = document["paths"]["/api/v1/ledger/consistency"]["get"]
    required = {one["name"]: one.get("required", False) for one in operation["parameters"]}
    assert {"from": True, "to": False, "timeout_ms": False} == required
