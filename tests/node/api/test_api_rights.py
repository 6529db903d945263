"""Every route, right and kind of operation, with and without a scope. The cases come from `ROUTES`.

A new write route or kind of operation fails these tests until its rights are stated here.
"""

import asyncio
import json
from datetime import datetime
from uuid import uuid4

import pytest
import pytest_asyncio
from nacl.signing import SigningKey

from bitnexus.node.api.routes import ROUTES
from bitnexus.node.protocol.input.operation_lists import MEMBER_SHAPES
from bitnexus.node.protocol.rights import Right
from tests.node.access_stage import bearer
from tests.node.api.route_rights import accepts_scoped_tokens, rights_of
from tests.node.books_stage import pay, served_books

pytestmark = pytest.mark.asyncio(loop_scope="module")

KEY = bytes(SigningKey(bytes(32)).verify_key).hex()
NAMES = [
    *map(str, Right),
    *(f"{right}-administer" for right in ("pay", "manage", "transfer")),
    *(f"ada-{right}" for right in Right if right not in {Right.ADMINISTER, Right.LOCK}),
    "ada-pay-manage",
]
TOKENS = {
    name: (
        frozenset(map(Right, name.removeprefix("ada-").split("-"))),
        ["ada-*"] if "ada" in name else [],
    )
    for name in NAMES
}

# Each word is a sufficient combination of rights.
PAYING, CHANGING, OPENING = "pay transfer", "manage transfer", "pay manage transfer"
CREATING, KEYING = "manage transfer+administer", "manage+administer transfer"
KIND_OF_ROUTE = {
    "openAccount": "open",
    "updateAccount": "update",
    "transfer": "transfer",
    "transferBatch": "transfer",
    "captureHold": "capture",
    "voidHold": "void",
    "increaseHold": "increase",
    "reverseTransfer": "reverse",
    "lockPeriod": "lock_period",
    "recordOperations": None,
}
WRITES = [one for one in ROUTES if one.records and rights_of(one) != {Right.RECORD}]

NEW, OWN = {"account": "ada-new", "currency": "EUR"}, {"account": "ada-new"}
PAYMENT = pay("ada-a", "shop-a", "1")
NETTED = [
    {"account": account, "amount": amount, "currency": "EUR"}
    for account, amount in (("ada-a", "-1"), ("shop-a", "2"), ("shop-a", "-1"))
]
IN_SCOPE = [
    ("transfer", PAYMENT, PAYING),
    ("transfer", PAYMENT | {"hold_s": 600, "if_version": {"ada-a": 1}}, PAYING),
    *((kind, {"original": "to-ada"}, PAYING) for kind in ("capture", "void", "reverse")),
    ("increase", {"original": "from-ada", "amount": "1"}, PAYING),
    ("open", NEW | {"keys": [KEY]}, OPENING),
    ("open", NEW | {"floor": "none"}, CREATING),
    ("update", OWN | {"floor": "-0.01"}, CREATING),
    ("update", OWN | {"floor": "1", "closed": False}, CHANGING),
    ("update", OWN | {"keys": []}, KEYING),
    ("update", OWN | {"keys": [KEY]}, KEYING),
    ("update", OWN | {"frozen": "none"}, "manage"),
    ("update", OWN | {"ceiling": "none"}, "manage"),
    ("update", OWN | {"metadata": {}}, "manage"),
]
OUT_OF_SCOPE = [
    ("transfer", pay("shop-a", "ada-a", "1"), PAYING),
    ("transfer", {"postings": NETTED}, PAYING),
    ("transfer", pay(None, "ada-b", "1", sources=["ada-a", "shop-a"]), PAYING),
    ("transfer", PAYMENT | {"if_version": {"shop-a": 1}}, PAYING),
    ("transfer", PAYMENT | {"if_available": {"shop-a": {"min": "1"}}}, PAYING),
    ("transfer", PAYMENT | {"id": "shop-a:1"}, PAYING),
    ("transfer", PAYMENT | {"id": "00000000-0000-8000-8000-000000000000"}, PAYING),
    *((kind, {"original": "from-ada"}, PAYING) for kind in ("capture", "void", "reverse")),
    ("increase", {"original": "to-ada", "amount": "1"}, PAYING),
    ("open", NEW | {"account": "shop-new"}, OPENING),
    ("update", {"account": "shop-new", "closed": True}, CHANGING),
    ("lock_period", {"through": "none"}, "manage+administer"),
    ("lock_period", {"through": "2001-01-01"}, "lock manage+administer"),
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(tmp_path_factory):
    directory = tmp_path_factory.mktemp("books")
    async with served_books(directory, TOKENS, size=1, booking_days=1) as served:
        node = served.node
        for name in ("ada-a", "shop-a", "shop-b"):
            await node.open_account(name, currency="EUR", floor=None, metadata={})
        await node.transfer("shop-a", "ada-a", 1, "EUR", hold_s=600, id="to-ada")
        await node.transfer("ada-a", "shop-a", 1, "EUR", hold_s=600, id="from-ada")
        await node.transfer("shop-a", "shop-b", 1, "EUR", id=OUT_OF_SCOPE[6][1]["id"])
        yield served


def has(token, needed):
    return any({*choice.split("+")} <= TOKENS[token][0] for choice in needed.split())


def requests_of(kind, body):
    """Yield the method, the path and the body of every way to send an operation."""
    for route in WRITES:
        path = route.path.removeprefix("/api/v1/ledger/")
        if KIND_OF_ROUTE[route.operation_id] is None:
            listed = [{kind: body}]
            for more in (
                {},
                {"atomic": True},
                {"dry_run": True},
                {"operations": [], "groups": [listed]},
            ):
                yield "POST", path, {"operations": listed} | more
        elif KIND_OF_ROUTE[route.operation_id] == kind:
            path = path.replace("{id}", "{original}")
            rest = {name: value for name, value in body.items() if f"{{{name}}}" not in path}
            yield (
                route.method,
                path.format(**body),
                {"transfers": [rest]} if "batch" in path else rest,
            )


async def allowed(books, token, kind, body):
    """Send an operation in every way, and return the set of answers to "was it allowed?"."""

    async def send(request):
        response = await books.send(*request, token=token)
        (result,) = response.json().get("results", [{}])
        status = result["problem"]["status"] if "problem" in result else response.status_code
        assert status in {200, 201, 403, 409}, response.text
        return status != 403

    return set(await asyncio.gather(*map(send, requests_of(kind, body))))


@pytest.mark.parametrize("token", TOKENS)
async def test_a_token_may_send_exactly_the_operations_of_its_rights_and_scope(books, token):
    assert {*MEMBER_SHAPES} == {kind for kind, _, _ in OUT_OF_SCOPE}
    is_scoped = bool(TOKENS[token][1])
    for case in [*IN_SCOPE, *OUT_OF_SCOPE]:
        kind, body, needed = case
        expected = has(token, needed) and (case in IN_SCOPE or not is_scoped)
        before = books.node.applied_index
        assert {expected} == await allowed(books, token, kind, body), case
        assert expected or before == books.node.applied_index


@pytest.mark.parametrize("token", TOKENS)
async def test_a_token_may_call_exactly_the_other_routes_of_its_rights(books, token):
    known = (await books.node.get_transfer("to-ada")).id
    for route in (one for one in ROUTES if one not in WRITES):
        name, is_read = route.operation_id, route.method == "GET"
        rights, scope = TOKENS[token]
        expected = bool(rights & rights_of(route))
        if scope:  # a scoped token's stream needs a filter
            expected &= accepts_scoped_tokens(route) and name != "followBlocks"
        path = route.path.format(user_id="ada-a", account="ada-a", id=known, index=0, name="x")
        url = books.http.base_url.join(path if is_read else f"{path}?invalid=1")  # changes nothing
        async with books.http.stream(route.method, url, headers=bearer(books.tokens[token])) as got:
            assert expected == (got.status_code != 403), name


async def test_one_allowed_transfer_does_not_allow_the_rest_of_its_list(books):
    cases = [IN_SCOPE[0], OUT_OF_SCOPE[0], IN_SCOPE[-1]]
    body = {"operations": [{kind: body} for kind, body, _ in cases]}
    for token, wanted in (("ada-pay", [False, True, True]), ("manage", [True, True, False])):
        results = (await books.post("operations", body, token=token)).json()["results"]
        assert wanted == ["problem" in one for one in results]


def set_today(monkeypatch, books, day):
    last_us = int(datetime.fromisoformat(f"{day}T23:59:59Z").timestamp()) * 10**6 + 999_999
    monkeypatch.setattr(type(books.node), "next_timestamp_us", last_us)


@pytest.mark.parametrize("token", ["pay", "ada-pay"])
async def test_booking_days_limit_every_way_to_move_money(books, monkeypatch, token):
    set_today(monkeypatch, books, "2024-02-29")
    days = {"2024-02-27": False, "2024-02-28": True, "2024-03-01": True, "2024-03-02": False}
    for kind, body, _ in (case for case in IN_SCOPE if case[2] == PAYING):
        for day, expected in days.items():
            assert {expected} == await allowed(books, token, kind, body | {"date": day})


@pytest.mark.parametrize("token", ["pay", "ada-pay"])
async def test_a_late_retry_keeps_its_outcome(books, monkeypatch, token):
    for method, path, body in requests_of("transfer", PAYMENT | {"date": "2024-02-29"}):
        set_today(monkeypatch, books, "2024-02-29")
        text = json.dumps(body).replace('"date"', f'"id": "ada-{uuid4()}", "date"')
        first = await books.send(method, path, text, token=token)
        set_today(monkeypatch, books, "2024-04-01")
        if "dry_run" not in body:
            assert '"posted"' in first.text
            assert first.text == (await books.send(method, path, text, token=token)).text
        other = await books.send(method, path, text.replace("02-29", "02-28"), token=token)
        assert ".date: 2024-02-28 is too far from today (2024-04-01 in UTC)" in other.text


async def test_pay_changes_no_account_by_opening_it_again(books):
    _, ada, _ = await books.open()
    before = await books.node.update_account(ada, floor="50")
    for more, status in (({}, 200), ({"keys": [KEY]}, 409), ({"floor": "1"}, 409)):
        body = {"account": ada, "currency": "EUR"} | more
        assert status == (await books.post("accounts", body, token="ada-pay")).status_code
    after = await books.node.account(ada)
    assert (50, [], before.version) == (after.floor, after.keys, after.version)


async def test_pay_looks_up_its_decline_but_reads_no_account(books):
    _, ada, shop = await books.open()
    await books.post("transfers", pay(ada, shop, "101", id=f"{ada}:1"), token="ada-pay")
    assert "100.00" == (await books.get(f"receipts/{ada}:1", token="ada-pay")).json()["available"]
    assert 403 == (await books.get(f"accounts/{ada}", token="ada-pay")).status_code


async def test_a_rejection_names_the_field_and_the_rights(books):
    response = await books.send("PATCH", "accounts/ada-0", {"keys": []}, token="ada-manage")
    expected = "$.keys: changing keys needs the right `manage` with `administer`, or `transfer`"
    assert response.json()["detail"].startswith(expected)
