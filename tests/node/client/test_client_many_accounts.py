"""`get_accounts` returns what one `account` call for each name returns, with fewer requests."""

import random
from contextlib import suppress

import pytest

from bitnexus import AccessError, NotFoundError, RejectedError, UsageError
from bitnexus.node.books import read_budget
from bitnexus.testing import AsyncMemoryLedger, MemoryLedger

WALLETS = [f"customers:{number:010}:wallet" for number in range(101)]
UNUSUAL = ['ada:é"+ &', "ada:%41", "ada:" + "é" * 120, "__proto__", "17"]


@pytest.fixture(scope="module")
def ledger():
    with MemoryLedger() as ledger:
        with ledger.batch() as batch:
            batch.open_account("bank", currency="EUR", floor=None)
            for number, name in enumerate(WALLETS + UNUSUAL):
                batch.open_account(
                    name, currency="EUR", metadata={"n": number} if number % 2 else {}
                )
                batch.transfer("bank", name, number + 1, "EUR")
        yield ledger


@pytest.fixture
def queries(ledger, monkeypatch):
    """The query of each request that the test sends."""
    sent = []
    transport = type(ledger._client._session.transport)
    exchange = transport.exchange

    def record(self, request, *more):
        sent.append(request.parameters)
        return exchange(self, request, *more)

    monkeypatch.setattr(transport, "exchange", record)
    return sent


def single_reads(ledger, names):
    found = {}
    for name in dict.fromkeys(names):
        with suppress(NotFoundError, AccessError):
            found[name] = ledger.account(name)
    return found


@pytest.mark.parametrize("users", [(), ("ada:*", WALLETS[0])])
@pytest.mark.parametrize("seed", range(3))
def test_the_result_equals_single_reads_in_the_given_order(ledger, users, seed):
    generator = random.Random(seed)
    names = generator.choices(WALLETS, k=generator.choice([5, 200])) + UNUSUAL
    names += [WALLETS[0], WALLETS[0], "missing", "ada:missing"]
    generator.shuffle(names)
    with ledger.client(may="read", users=users) as reader:
        expected = single_reads(reader, names)
        assert len(expected) >= 4
        assert list(expected.items()) == list(reader.get_accounts(iter(names)).items())


def test_a_name_that_no_account_can_have_is_omitted(ledger):
    assert ["bank"] == list(ledger.get_accounts(["", "a\0", "x" * 300, "x" * 5000, "bank"]))


@pytest.mark.parametrize(("count", "requests"), [(0, 0), (100, 1), (101, 2)])
def test_one_request_holds_a_hundred_usual_names(ledger, queries, count, requests):
    assert WALLETS[:count] == list(ledger.get_accounts(WALLETS[:count]))
    assert requests == len(queries)


def test_a_later_request_never_reads_an_earlier_block(ledger, queries):
    found = ledger.get_accounts(WALLETS, consistency="local", min_index=1)
    assert ["1", "1"] == [query["min_index"] for query in queries]
    assert [None, str(found[WALLETS[0]].read_index)] == [query.get("at_index") for query in queries]
    assert {"local"} == {query["consistency"] for query in queries}


def test_accounts_that_exceed_one_response_are_read_in_parts(ledger, queries, monkeypatch):
    expected = ledger.get_accounts(WALLETS[:9])
    monkeypatch.setattr(read_budget, "RETURNED_BYTES", 0)
    assert list(expected.items()) == list(ledger.get_accounts(WALLETS[:9]).items())
    assert len(queries) > 9


@pytest.mark.parametrize("names", ["bank", b"bank", [17], [["bank"]], ["\ud800"]])
def test_invalid_names_send_nothing(ledger, queries, names):
    with pytest.raises(UsageError):
        ledger.get_accounts(names)
    assert not queries


def test_other_rejections_are_raised(ledger, queries):
    with ledger.client(may="record") as writer, pytest.raises(AccessError):
        writer.get_accounts(WALLETS[:4])
    with pytest.raises(RejectedError, match="consistency"):
        ledger.get_accounts(WALLETS[:4], consistency="stale")
    assert 2 == len(queries)


@pytest.mark.asyncio
async def test_the_async_client():
    async with AsyncMemoryLedger() as ledger:
        ada = await ledger.open_account("ada", currency="EUR")
        assert {"ada": ada} == await ledger.get_accounts(["bob", "ada"])
