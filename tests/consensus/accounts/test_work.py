"""The estimate of work keeps every kind of block about as short as a block of simple transfers."""

import sys
from itertools import repeat

import pytest

from bitnexus.consensus.accounts.blocks import BlockBuilder
from bitnexus.consensus.accounts.groups import link
from bitnexus.consensus.accounts.operations import Draw, check_operation
from bitnexus.consensus.accounts.work import Budget
from bitnexus.node.protocol.input.operations import open_operation, transfer_operation
from tests.consensus.accounts.memory_books import MemoryBooks, pay

REQUESTS = {
    "holds": lambda: [pay(hold_s=60)],
    "draws": lambda: [transfer_operation(Draw(("bank",), "ada", "EUR", None, "5"))],
    "groups of one": lambda: link([pay()]),
    "groups of two": lambda: link([pay(), pay()]),
}


def calls_in_a_block(make):
    """Count the function calls with which a leader spends a fixed budget."""
    books = MemoryBooks()
    bank = open_operation("bank", currency="EUR", floor=None)
    books.follow(books.decide(bank, open_operation("ada", currency="EUR")))
    requests = [request for _ in range(400) for request in make()]
    builder = BlockBuilder(
        requests, books, timestamp_us=0, salts=repeat(bytes(16)), budget=Budget(5_000)
    )
    events = []
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        changes = builder.finish(check_operation)
    finally:
        sys.setprofile(None)
    assert 0 < len(changes.decisions) < len(requests)
    assert changes.declined == 0
    return events.count("call") + events.count("c_call")


@pytest.mark.parametrize("kind", REQUESTS)
def test_a_budget_buys_little_more_work_than_with_simple_transfers(kind):
    assert calls_in_a_block(REQUESTS[kind]) < 1.1 * calls_in_a_block(lambda: [pay()])
