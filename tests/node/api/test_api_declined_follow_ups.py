"""What a list of declined follow-ups discloses, and which other requests it can delay."""

import asyncio

import pytest

from bitnexus import DeclinedError
from bitnexus.node.books import all_follow_ups, date_reads
from tests.node.books_stage import books, send_operations
from tests.support.waiting import until

__all__ = ["books"]

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def decline_refund(node, paid):
    with pytest.raises(DeclinedError):
        await node.reverse(paid.id, amount="999")


async def test_cursor_does_not_disclose_a_decline_to_the_payer(books):
    node, (_, ada, shop) = books.node, await books.open()
    paid = await node.transfer(ada, shop, "30", "EUR")
    path = f"transfers/{paid.id}/follow-ups"
    for _ in range(2):
        await node.reverse(paid.id, amount="1")
        await decline_refund(node, paid)
        accepted = await books.read(path, limit=1, token="ada")
        assert accepted == await books.read(path, limit=1, token="ada", outcome="any")
    listed = await books.pages(path, "transfers", limit=1, token="shop", outcome="any")
    assert [False, True] * 2 == [one["status"] == "declined" for one in listed]


async def test_scans_for_declines_do_not_delay_a_dry_run(books, monkeypatch):
    """The scans run while the date index is rebuilt, and every action starts with a dry run."""
    node, (_, ada, shop) = books.node, await books.open()
    paid = await node.transfer(ada, shop, "30", "EUR", reference="order")
    resume, scans, extend = asyncio.Event(), [], all_follow_ups._Scan.extend

    async def not_indexed(*_):
        return None

    async def extend_slowly(*arguments):
        scans.append(arguments)
        await resume.wait()
        return await extend(*arguments)

    monkeypatch.setattr(date_reads.DateReader, "indexed", not_indexed)
    monkeypatch.setattr(all_follow_ups._Scan, "extend", extend_slowly)
    async with asyncio.TaskGroup() as group:
        group.create_task(books.read(f"transfers/{paid.id}/follow-ups", outcome="any"))
        group.create_task(books.read("transfers", reference="order", follow_ups="all"))
        await until(lambda: len(scans) == 2)
        refund = {"reverse": {"original": str(paid.id)}}
        response = await send_operations(books, refund, dry_run=True)
        resume.set()
    assert 200 == response.status_code, response.text
