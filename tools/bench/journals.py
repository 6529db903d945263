"""`python -m tools.bench.journals`: measures the rate of atomic groups in a batch.

One Python client sends the same operations to three nodes as sequential groups, as groups in a
batch and as a plain batch, in alternating turns. The exit code is 1 if the groups in a batch do not
reach `MIN_RATIO` times the rate of the plain batch for trades.
"""

import argparse
import asyncio
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import count, islice
from statistics import median
from typing import Final

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.stage import temporary_stage
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.input.operation_lists import OperationList

type _Entry = Callable[[OperationList, int], None]

MIN_RATIO: Final = 0.8
_ENTRIES: Final = {"sequential groups": 40, "groups in a batch": 250, "plain batch": 250}
"""The entries of the journal that one turn sends in each form."""
_TRADERS: Final = 50


def _trade(operations: OperationList, number: int) -> None:
    """Capture a part of two holds, and pay both sides."""
    buyer, seller, name = number % _TRADERS, (7 * number + 1) % _TRADERS, f"trade-{number}"
    operations.capture(f"order:{buyer}:EUR", amount="6", final=False, id=f"{name}:bid")
    operations.capture(f"order:{seller}:GOLD", amount="1", final=False, id=f"{name}:ask")
    operations.transfer("clearing:EUR", f"{seller}:EUR", "6", "EUR", id=f"{name}:price")
    operations.transfer("clearing:GOLD", f"{buyer}:GOLD", "1", "GOLD", id=f"{name}:goods")


def _payment(operations: OperationList, number: int) -> None:
    """Pay an amount and a fee."""
    payer, payee = f"{number % _TRADERS}:EUR", f"{(number + 1) % _TRADERS}:EUR"
    operations.transfer(payer, payee, "6", "EUR", id=f"payment-{number}")
    operations.transfer(payer, "clearing:EUR", "0.1", "EUR", id=f"payment-{number}:fee")


async def _open_books(ledger: LedgerClient) -> None:
    async with ledger.batch() as batch:
        for currency in ("EUR", "GOLD"):
            clearing = f"clearing:{currency}"
            batch.open_account(clearing, currency=currency, decimals=2)
            for trader in range(_TRADERS):
                name = f"{trader}:{currency}"
                batch.open_account(name, currency=currency, decimals=2, floor=None)
                batch.transfer(name, clearing, 10**6, currency, hold_s=3600, id=f"order:{name}")


async def _turn(ledger: LedgerClient, form: str, entry: _Entry, numbers: Iterator[int]) -> float:
    """Send a part of the journal in one form, and return its entries per second."""
    started_s = time.perf_counter()
    results = []
    async with ledger.batch() as batch:
        for number in islice(numbers, _ENTRIES[form]):
            if form == "sequential groups":
                async with ledger.atomic() as group:
                    entry(group, number)
                results += group.results
            else:
                with batch.atomic() if form == "groups in a batch" else nullcontext(batch) as part:
                    entry(part, number)
    elapsed_s = time.perf_counter() - started_s
    for result in (*results, *batch.results):
        if result.reason is not None:
            raise BenchError(f"{result.id} was declined: {result.reason}")
    return _ENTRIES[form] / elapsed_s


async def _measure(rounds: int, nodes: int) -> dict[str, float]:
    """Print the median rates, and return the median ratio to the plain batch for each journal."""
    ratios, numbers = {}, count()
    async with (
        temporary_stage(nodes=nodes) as stage,
        LedgerClient(await stage.leader_url()) as ledger,
    ):
        await _open_books(ledger)
        for name, entry in (("trades", _trade), ("payments with a fee", _payment)):
            rates: dict[str, list[float]] = {form: [] for form in _ENTRIES}
            for _ in range(rounds):
                for form, measured in rates.items():
                    await stage.rest()
                    measured.append(await _turn(ledger, form, entry, numbers))
            pairs = zip(rates["groups in a batch"], rates["plain batch"], strict=True)
            ratios[name] = median(grouped / plain for grouped, plain in pairs)
            shown = ", ".join(f"{form} {median(rates[form]):,.0f}/s" for form in rates)
            print(f"{name}: {shown}; ratio to the plain batch {ratios[name]:.2f}")
    return ratios


def main() -> int:
    """Run the benchmark, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--nodes", type=int, default=3)
    arguments = parser.parse_args()
    ratios = asyncio.run(_measure(arguments.rounds, arguments.nodes))
    return 0 if ratios["trades"] >= MIN_RATIO else 1


if __name__ == "__main__":
    sys.exit(main())
