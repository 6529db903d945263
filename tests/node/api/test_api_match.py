"""Selecting accounts with `match` and `contains`."""

import asyncio

import pytest
import pytest_asyncio

from bitnexus import LedgerClient
from bitnexus.node.api.handlers import account_reads
from tests.node.books_stage import served_books

pytestmark = pytest.mark.asyncio(loop_scope="module")

NAMES = "a a+b:x a.b:x a:x a:x:y a:y ab ab:x ada-1:x ada-1:y ada-2:y b:x:x x".split()
MATCHES = {
    "*": "a ab x",
    "a": "a",
    "*:x": "a+b:x a.b:x a:x ab:x ada-1:x",
    "a:*": "a:x a:y",
    "a:**": "a a:x a:x:y a:y",
    "a:*:**": "a:x a:x:y a:y",
    "*:x:*": "a:x:y b:x:x",
    "a.b:*": "a.b:x",
    "a+b:**": "a+b:x",
    "*:z": "",
    "**": " ".join(NAMES),
}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(tmp_path_factory):
    async with served_books(tmp_path_factory.mktemp("books"), size=1) as served:
        node = served.node
        await asyncio.gather(*(node.open_account(one, currency="EUR", floor=None) for one in NAMES))
        await node.transfer("x", "a:x", "7", "EUR")
        yield served


@pytest.fixture(autouse=True)
def _short_scans(monkeypatch):
    monkeypatch.setattr(account_reads, "MAX_PAGE_ROWS", 2)
    monkeypatch.setattr(account_reads, "_MAX_SCANNED_NAMES", 4)


@pytest.mark.parametrize("match", MATCHES)
async def test_every_reader_selects_the_same_accounts_in_pages_of_any_size(books, match):
    expected = MATCHES[match].split()
    for path, limit in (("accounts", 1), ("trial-balance", 2), ("accounts", 100)):
        found = await books.pages(path, "accounts", match=match, limit=limit)
        assert expected == [one["account"] for one in found]
    url = str(books.http.base_url.join("/"))
    async with LedgerClient([url], token=books.tokens["admin"]) as client:
        for reader in (client, books.node):
            assert expected == [one.account async for one in reader.accounts(match=match)]
            sums = (await reader.trial_balance(match=match)).sums
            assert 7 * (("a:x" in expected) - ("x" in expected)) == sum(one.balance for one in sums)


async def test_a_request_scans_a_bounded_number_of_names_and_only_those_in_scope(books):
    page = await books.read("accounts", match="*:z")
    assert ([], NAMES[3]) == (page["accounts"], page["next"])
    page = await books.read("accounts", match="b:*:x")
    assert (1, None) == (len(page["accounts"]), page["next"])
    page = await books.read("accounts", match="*:x", token="ada")
    assert (["ada-1:x"], None) == ([one["account"] for one in page["accounts"]], page["next"])


@pytest.mark.parametrize(
    ("prefix", "match", "expected"), [("ab", "*:x", ["ab:x"]), ("b", "a:**", []), ("a", "x", [])]
)
async def test_an_account_must_have_the_prefix_and_match(books, prefix, match, expected):
    found = await books.pages("accounts", "accounts", prefix=prefix, match=match)
    assert expected == [one["account"] for one in found]


@pytest.mark.parametrize("match", ["", "a*", "**:x", "a:***", "\0", "*:" * 129])
async def test_an_invalid_pattern_is_rejected(books, match):
    response = await books.get("trial-balance", match=match)
    assert (400, "query.match") == (response.status_code, response.json()["errors"][0]["path"])


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ({"contains": "B:X"}, "a+b:x a.b:x ab:x b:x:x"),
        ({"contains": "A+B"}, "a+b:x"),
        ({"contains": "*"}, ""),
        ({"contains": ":Y", "match": "*:*", "prefix": "ad"}, "ada-1:y ada-2:y"),
        ({"contains": "X", "token": "ada"}, "ada-1:x"),
    ],
)
async def test_contains_matches_any_part_in_any_letter_case(books, query, expected):
    for path, limit in (("accounts", 1), ("trial-balance", 100)):
        found = await books.pages(path, "accounts", limit=limit, **query)
        assert expected.split() == [one["account"] for one in found]


async def test_contains_scans_a_bounded_number_of_names(books):
    page = await books.read("accounts", contains="z" * 256)
    assert ([], NAMES[3]) == (page["accounts"], page["next"])
    assert 400 == (await books.get("accounts", contains="z" * 257)).status_code
