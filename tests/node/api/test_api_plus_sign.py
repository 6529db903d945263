"""A `+` in a query is a space, and a request that means a literal `+` still works."""

import asyncio
import json

import pytest
import pytest_asyncio

from tests.node.access_stage import bearer
from tests.node.books_stage import served_books

pytestmark = pytest.mark.asyncio(loop_scope="module")

NAMES = ["a b", "a b2", "c+d", "c+d2", "e f", "e+f"]
READINGS = [("a+b", "a b"), ("c+d", "c+d"), ("e+f", "e f"), ("e%2Bf", "e+f"), ("e%20f", "e f")]
"""The text in a URL, and the name that it finds among `NAMES`."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(tmp_path_factory):
    """Each of `NAMES` is an account, a reference, a user, and a key and a kind of the user `u`."""
    async with served_books(tmp_path_factory.mktemp("books")) as served:
        await served.node.open_account("bank", currency="EUR", floor=None)
        for name in NAMES:
            await served.node.open_account(name, currency="EUR")
            await served.node.transfer("bank", name, "1", "EUR", reference=name)
            for user in (name, "u"):
                record = {"user_id": user, "kind": name, "payload": {"amount": 1}, "key": name}
                assert 201 == (await served.post("transactions", record)).status_code
        yield served


async def read(books, url):
    response = await books.http.get(url, headers=bearer(books.tokens["admin"]))
    assert 200 == response.status_code, response.text
    return response.json()


@pytest.mark.parametrize(("text", "name"), READINGS)
async def test_lookups(books, text, name):
    (transfer,) = (await read(books, f"transfers?reference={text}"))["transfers"]
    assert name == transfer["reference"]
    proof = await read(books, f"proofs/{transfer['id']}/decision?account={text}")
    assert [True] == [name.encode().hex() in part for part in proof["decision"]["results"]]
    assert name == (await read(books, f"transactions-by-key/u?key={text}"))["kind"]
    for path, field in (("transactions/u", "transactions"), ("totals/u", "totals")):
        assert [name] == [one["kind"] for one in (await read(books, f"{path}?kind={text}"))[field]]


@pytest.mark.parametrize(("text", "name"), READINGS)
@pytest.mark.parametrize("path", ["users", "accounts", "trial-balance"])
async def test_prefixes_and_cursors(books, path, text, name):
    async def names(query):
        page = await read(books, f"{path}?{query}")
        found = [
            one.get("user_id") or one["account"] for one in page.get("users", page.get("accounts"))
        ]
        return [one for one in found if one in NAMES]

    assert [one for one in NAMES if one.startswith(name)] == await names(f"prefix={text}")
    block = f"{books.node.applied_index}." if path == "trial-balance" else ""
    assert [one for one in NAMES if one > name] == await names(f"after={block}{text}")


@pytest.mark.parametrize(("text", "name"), READINGS[:2])
@pytest.mark.parametrize("parameter", ["user_prefix", "kind"])
async def test_event_filters(books, parameter, text, name):
    url, headers = f"events?from=0&{parameter}={text}", bearer(books.tokens["admin"])
    async with asyncio.timeout(30), books.http.stream("GET", url, headers=headers) as response:
        async for line in response.aiter_lines():
            if line.startswith("data: ") and (records := json.loads(line[6:])["transactions"]):
                break
    assert name == records[0]["kind"]


@pytest.mark.parametrize("plus", ["+", "%2B"])
async def test_offsets_and_time_zones(books, plus):
    period = f"from=2020-01-01T00:00:00{plus}02:00&to=2999-01-01T00:00:00{plus}02:00"
    assert len(NAMES) == len((await read(books, f"transactions/u?{period}"))["transactions"])
    account = await read(books, f"accounts/c+d?at=2999-01-01T00:00:00{plus}02:00")
    assert ("c+d", "1.00") == (account["account"], account["balance"])
    statement = await read(books, f"accounts/bank/statement?time_zone=Etc/GMT{plus}1")
    assert "Etc/GMT+1" == statement["time_zone"]
