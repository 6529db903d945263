"""Every route that writes a decision records the name of its token, through a real follower."""

import asyncio

import pytest

from bitnexus import DeclinedError
from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.decisions import author_of, is_decision
from bitnexus.node.api.routes import ROUTES
from bitnexus.node.protocol.input.identifiers import id_to_bytes
from bitnexus.node.protocol.rights import ALL_RIGHTS
from bitnexus.testing import AsyncMemoryLedger
from tests.node.books_stage import pay, served_books

pytestmark = pytest.mark.asyncio
CLIENTS = dict.fromkeys(("admin", "anybody", "x" * 63), (ALL_RIGHTS, ()))
CLIENTS["scoped"] = ALL_RIGHTS - {"administer"}, ["ada-*", "shop-*"]


async def authors_after(node, index):
    """Return the author of each decision after a block, by id."""
    last = await node.read_barrier(timeout_s=30)
    blocks = [await node.block(one) for one in range(index + 1, last + 1)]
    raws = [raw for block in blocks for raw in block.transactions if is_decision(raw)]
    return {transaction_id(raw): author_of(raw) for raw in raws}


def writes(bank, ada, shop):
    """Return the route, the body and the number of decisions of each write. `{id}` is a hold."""
    payment = pay(bank, ada, "1")
    operation = {"transfer": payment}
    record = {"user_id": "order", "kind": "note", "payload": 1}
    return [
        ("POST accounts", {"account": "new", "currency": "EUR"}, 1),
        ("PATCH accounts/{account}", {"frozen": "none"}, 1),
        ("POST transfers", payment | {"hold_s": 600, "id": "hold"}, 1),
        ("POST transfers", pay(shop, ada, "1"), 1),  # a decline
        ("POST transfers/batch", {"transfers": [payment] * 20}, 20),
        ("POST operations", {"operations": [operation] * 2}, 2),
        ("POST operations", {"operations": [operation] * 2, "atomic": True}, 2),
        ("POST transfers/{id}/increase", {"amount": "2"}, 1),
        ("POST transfers/{id}/void", {"amount": "1"}, 1),
        ("POST transfers/{id}/capture", {}, 1),
        ("POST transfers/{id}/reverse", {}, 1),
        ("POST period-locks", {"through": "2020-01-31"}, 1),
        ("POST transactions", record | {"if_last": None}, 1),
        ("POST transaction-batches", {"transactions": [record, record | {"if_last": None}]}, 1),
    ]


async def test_every_write_route_records_its_token(tmp_path):
    async with served_books(tmp_path, CLIENTS) as books:
        node = books.node
        response = await books.post("../cluster/upgrade", {"to": 4})
        assert {"chain_format": 4} == response.json()
        bank, ada, shop = await books.open()
        assert {None} == set((await authors_after(node, 0)).values()), "calls in the process"
        cases = writes(bank, ada, shop)
        routes = {f"{one.method} {one.path.split('ledger/')[1]}" for one in ROUTES if one.records}
        assert routes == {route for route, _, _ in cases}
        for number, (route, body, count) in enumerate(cases):
            method, path = route.format(id="hold", account=ada).split()
            token, index = list(CLIENTS)[number % 3], node.applied_index
            response = await books.send(method, path, body, token=token)
            recorded = await authors_after(node, index)
            assert [token] * count == list(recorded.values()), f"{route}: {response.text}"

        # The node submits the concurrent payments of each client in one call.
        index, senders = node.applied_index, list(CLIENTS) * 10
        calls = [books.post("transfers", pay(ada, shop, "1"), token=one) for one in senders]
        ids = [id_to_bytes(one.json()["id"]) for one in await asyncio.gather(*calls)]
        assert dict(zip(ids, senders, strict=True)) == await authors_after(node, index)


async def test_a_ledger_without_tokens_records_no_author():
    async with AsyncMemoryLedger() as ledger:
        await ledger.open_account("bank", currency="EUR", floor=None)
        await ledger.open_account("ada", currency="EUR")
        await ledger.transfer("bank", "ada", "1", "EUR")
        assert [None] * 3 == list((await authors_after(ledger._cluster.node, 0)).values())


async def test_an_older_format_names_a_posting_of_zero_as_the_cause(tmp_path):
    async with served_books(tmp_path) as books:
        node, (bank, ada, shop) = books.node, await books.open()
        await node.transfer(postings=[(ada, -5, "EUR"), (shop, 5, "EUR"), (bank, 0, "EUR")], id="s")
        refund = [(ada, 2, "EUR"), (shop, -2, "EUR"), (bank, 0, "EUR")]
        with pytest.raises(DeclinedError, match=r"posting of zero.*format 4.*cluster upgrade"):
            await node.reverse("s", postings=refund)
        assert 3 == node.chain_format
        await node.administration.upgrade(timeout_s=30)
        postings = [{"account": one, "amount": str(n), "currency": c} for one, n, c in refund]
        body = {"operations": [{"reverse": {"original": "s", "postings": postings}}]}
        (result,) = (await books.post("operations", body | {"dry_run": True})).json()["results"]
        assert "posted" == result["status"]
        assert [2, -2] == [
            one.amount for one in (await node.reverse("s", postings=refund)).postings
        ]
