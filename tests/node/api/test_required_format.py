"""Which requests switch a real cluster to chain format 3."""

import pytest

from tests.node.books_stage import pay, served_books

pytestmark = pytest.mark.asyncio
NEW = {"valid_until": "2999-01-01T00:00:00Z"}


async def test_only_a_valid_new_request_of_an_administrator_switches(tmp_path):
    async with served_books(tmp_path) as books:
        bank, ada, shop = await books.open()
        old = {"sources": [ada], "to": shop, "amount": "5", "currency": "EUR", "hold_s": 60}
        assert 201 == (await books.post("transfers", old | {"id": "hold"})).status_code
        capture = {"amount": "1", "final": True}
        assert 201 == (await books.post("transfers/hold/capture", capture)).status_code
        new = pay(bank, ada, "1", id="new", **NEW)
        for path, body in (("transfers", new), ("transfers/batch", {"transfers": [new]})):
            refused = await books.post(path, body, token="pay")
            assert "urn:bitnexus:problem:chain-format" == refused.json()["type"]
        forged = new | {"signatures": [{"key": "ab" * 32, "signature": "cd" * 64}]}
        assert 422 == (await books.post("transfers", forged)).status_code
        assert 2 == books.node.chain_format
        assert 201 == (await books.post("transfers", new)).status_code
        assert 3 == books.node.chain_format


async def test_a_capture_of_an_amount_from_several_payers_switches_if_it_may(tmp_path):
    async with served_books(tmp_path) as books:
        bank, ada, shop = await books.open()
        postings = [(ada, -5, "EUR"), (bank, -5, "EUR"), (shop, 10, "EUR")]
        await books.node.transfer(postings=postings, hold_s=600, id="hold")
        for token in ("pay", "admin"):  # the second request is a retry
            body = {"amount": "7", "id": "first"}
            declined = await books.post("transfers/hold/capture", body, token=token)
            assert ("not_divisible", 2) == (declined.json()["reason"], books.node.chain_format)
        captured = await books.node.capture("hold", amount="7")
        assert [-5, -2, 7] == [one.amount for one in captured.postings]


async def test_a_new_chain_switches_from_format_1(tmp_path):
    async with served_books(tmp_path) as books:
        assert 1 == books.node.chain_format
        assert "2020-01-31" == (await books.node.lock_period("2020-01-31")).through
        assert 3 == books.node.chain_format
