"""The account tree over HTTP, compared with sums that the test computes from its own transfers."""

import random
from decimal import Decimal
from functools import partial

import pytest
import pytest_asyncio

from bitnexus.node.books import account_tree, group_sums
from tests.node.books_stage import served_books

pytestmark = pytest.mark.asyncio(loop_scope="module")

ODD = ("p", "p-q", "p:", "p::x", "p:a", "p:a:b", "p:\U0010ffffz", "p;", ":z", "one:x", "a+b c:d")
NAMES = [*ODD, *(f"u:{n // 9}:{n}" for n in range(60))]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(tmp_path_factory):
    async with served_books(tmp_path_factory.mktemp("books"), size=1) as served:
        served.moves, served.names = [], []
        await served.node.administration.upgrade(timeout_s=30)
        served.node.submit = partial(served.node.submit, author="ann")  # the sums skip that part
        await open_accounts(served, NAMES)
        await move(served, 200)
        yield served


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(group_sums, "LARGE_ACCOUNTS", 8)
    monkeypatch.setattr(group_sums, "STEP_ACCOUNTS", 7)
    for name, value in (("LARGE", 8), ("STEP", 7), ("GROWN", 12)):
        monkeypatch.setattr(account_tree, f"{name}_ACCOUNTS", value)
    monkeypatch.setattr(account_tree, "PAGE_READS", 20)


async def open_accounts(books, names):
    async with books.node.batch() as batch:
        for name in names:
            batch.open_account(name, currency="EUR", floor=None, decimals=2 + len(name) % 2)
    books.names += names


async def move(books, count):
    chance = random.Random(len(books.moves))
    async with books.node.batch() as batch:
        for _ in range(count):
            pair, day = chance.sample(books.names, 2), f"2020-0{chance.randint(1, 3)}-01"
            books.moves.append((*pair, Decimal(chance.randint(1, 999)) / 100, day))
            batch.transfer(*pair, books.moves[-1][2], "EUR", date=day)


def expected(moves, names, period):
    first, last = period.get("from", ""), period.get("to", "9")
    balances, money_in, money_out = dict.fromkeys(names, 0), 0, 0
    for source, target, amount, day in moves:
        for name, change in ((source, -amount), (target, amount)):
            if name in balances and day <= last:
                balances[name] += change
                money_in += max(change, 0) * (day >= first)
                money_out += max(-change, 0) * (day >= first)
    balance = sum(balances.values())
    sums = {"accounts": len(names), "balance": balance}
    sums["positive"] = sum(max(one, 0) for one in balances.values())
    if period:
        sums |= {"money_in": money_in, "money_out": money_out}
        sums["opening"] = balance - money_in + money_out
    return sums


async def level(books, **query):
    rows, after = [], {}
    while after.get("after", "") is not None:
        page = await books.read("account-tree", limit=3, **query, **after)
        rows, after = rows + page["rows"], {"after": page["next"]}
    return rows, page["sums"]


async def check(books, names, moves, period, prefix="", **query):
    """Compare every level below `prefix`, and return the accounts that the tree has listed."""

    def compare(found, members):
        wanted = expected(moves, members, period)
        assert wanted == {field: Decimal(found[field]) for field in wanted}, (prefix, members)

    rows, (total,) = await level(books, prefix=prefix, **period, **query)
    compare(total, [name for name in names if name.startswith(prefix)])
    listed = []
    for row in rows:
        group = f"{row['name']}:" if row["is_group"] else "\0"
        compare(row["sums"][0], [n for n in names if n == row["name"] or n.startswith(group)])
        if row["own"]:
            compare(row["own"], [row["name"]])
            listed.append(row["name"])
        if row["is_group"]:
            listed += await check(books, names, moves, period, group, **query)
    return listed


@pytest.mark.parametrize(
    "period",
    [{}, {"from": "2020-02-01", "to": "2020-02-01"}, {"to": "2020-01-31"}, {"from": "2020-03-01"}],
)
async def test_tree_lists_each_account_once_now_and_at_an_earlier_block(books, period):
    names, moves, index = books.names[:], books.moves[:], books.node.applied_index
    assert sorted(names) == sorted(await check(books, names, moves, period))
    await open_accounts(books, [f"one:x:{index}:{n}" for n in range(13)])
    await move(books, 3)
    assert sorted(books.names) == sorted(await check(books, books.names, books.moves, period))
    assert sorted(names) == sorted(await check(books, names, moves, period, at_index=index))
    rows, _ = await level(books, layout="flat", prefix="p", at_index=index, **period)
    assert sorted(n for n in names if n[0] == "p") == [row["name"] for row in rows]


async def test_requests_are_bounded_and_a_new_block_reads_only_its_accounts(books, monkeypatch):
    reader, reads = books.node.books, []
    states = reader.states
    monkeypatch.setattr(
        reader, "states", lambda names, at: reads.extend(names) or states(names, at)
    )
    books.api.tree._current.clear()
    page = {"rows": []}
    while not page["rows"]:
        reads.clear()
        page = await books.read("account-tree", prefix="u:", limit=1)
        assert len(reads) <= 20 + 12
    await move(books, 1)
    reads.clear()
    await books.read("account-tree", prefix="u:", limit=1)
    assert sorted(2 * books.moves[-1][:2]) == sorted(reads[:4])
    assert len(reads) <= 5  # the fifth is the group's own account


@pytest.mark.parametrize(
    "query", [{"prefix": "p"}, {"after": "1.x"}, {"to": "2020-01-01T00:00:00Z"}]
)
async def test_invalid_parameter_is_named(books, query):
    response = await books.get("account-tree", **query)
    assert 400 == response.status_code
    assert f"query.{next(iter(query))}" in response.text


async def test_scoped_token_sums_only_its_accounts(books):
    _, ada, shop = await books.open()
    await books.node.transfer(ada, shop, "30", "EUR", hold_s=600)
    await level(books)
    for period in ({}, {"from": "2020-01-01"}):
        rows, (total,) = await level(books, token="ada", **period)
        assert [ada] == [row["name"] for row in rows]
        assert (1, "100.00", "30.00") == (total["accounts"], total["balance"], total["held"])
