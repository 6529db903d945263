"""Fault tests of an example application: the tutorial's example, in full.

Run by `test_pytest_plugin.py`, and by hand with `pytest -p cluster.chaos.pytest_plugin FILE`; where
the ledger is installed, `-p` is not needed. Relies on pytest-asyncio for the tests that are async.
"""

import asyncio

import pytest


async def place_order(ledger, user, item):
    """The application: in truth somewhere else."""
    await ledger.record_transaction(user_id=user, kind="order", payload={"item": item})


async def orders(ledger, user):
    """Another part of it."""
    return [row.payload async for row in ledger.transactions(user)]


@pytest.mark.asyncio
async def test_orders_survive_the_leader(ledger_cluster, nemesis):
    """The leader is killed between two orders, and the next one is cut off: both are there."""
    async with ledger_cluster.client() as ledger:
        await place_order(ledger, "ada", "tea")
        (killed,) = await nemesis.kill("leader")
        await place_order(ledger, "ada", "cake")
        await nemesis.heal()
        async with nemesis.cut(killed):
            await place_order(ledger, "ada", "jam")
        assert [{"item": "jam"}, {"item": "cake"}, {"item": "tea"}] == await orders(ledger, "ada")


@pytest.mark.ledger(nodes=1)
def test_a_pause_is_waited_out(ledger_cluster, nemesis, history):
    """Tests need not be async: the cluster has a thread of its own."""

    async def order():
        async with ledger_cluster.client() as ledger:
            await place_order(ledger, "bob", "tea")

    with nemesis.pause("node1", for_s=1.0):
        asyncio.run(order())
    assert history.operations == 1
