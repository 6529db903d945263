"""Measures the date index's CPU time for holds, by the number of holds that are already open.

Usage: `python -m tools.bench.open_holds [OPEN_HOLDS...]`. The ids are random, like hashed text ids,
which is the costliest case. Put another release on `PYTHONPATH` to measure that release.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import tempfile
import time
from contextlib import closing
from itertools import count, islice
from pathlib import Path
from statistics import mean
from typing import TYPE_CHECKING, Final

from bitnexus import NewTransfer
from bitnexus.node.testing.node import MemoryNode
from bitnexus.storage.dates.index import LAST_DAY, DateIndex, day_number
from bitnexus.storage.dates.records import RecordStore

if TYPE_CHECKING:
    from collections.abc import Callable

ROUNDS: Final = 30
SAVED_HOLDS: Final = 200
_BATCH: Final = 1_000


class Ledger:
    """An in-memory ledger with `payers` accounts, and a date index that follows it."""

    def __init__(self, store: RecordStore, payers: int) -> None:
        self.node, self.dates = MemoryNode(), DateIndex(store)
        self.names = [f"payer-{number}" for number in range(payers)]
        self._numbers = count()

    async def hold(self, holds: int) -> str:
        """Place holds on the payers in turn, and return the id of the last hold."""
        batch = []
        for start in range(0, holds, _BATCH):
            batch = [
                NewTransfer(
                    source=self.names[number % len(self.names)],
                    target="shop",
                    amount=1,
                    currency="EUR",
                    hold_s=86_400,
                    id=f"hold-{number}",
                )
                for number in islice(self._numbers, min(_BATCH, holds - start))
            ]
            await self.node.transfers(batch, timeout_s=600)
        return str(batch[-1].id)

    async def cost_ms(self, then: Callable[[], object]) -> float:
        """Return the CPU time for adding the new blocks to the index and calling `then`."""
        indexes = range(self.dates.last_index + 1, self.node.applied_index + 1)
        blocks = [await self.node.block(index) for index in indexes]
        gc.freeze()  # the ledger's objects are in another process in production
        started_s = time.process_time()
        for block in blocks:
            self.dates.add(block)
        then()
        return (time.process_time() - started_s) * 1_000

    def read(self) -> None:
        """Read the first payer's balance by booking date."""
        record = self.dates.account(self.names[0], 0)
        self.dates.totals(record, (day_number(LAST_DAY), 0, 0), self.dates.last_index)


async def measure(ledger: Ledger, open_holds: int) -> str:
    """Return the cells of one row of the table."""
    for name in ("shop", *ledger.names):
        await ledger.node.open_account(name, currency="EUR", floor=None)
    batches, saves, holds, captures = [], [], [], []
    for _ in range(0, open_holds, 5 * _BATCH):
        await ledger.hold(min(open_holds, 5 * _BATCH))
        batches.append(await ledger.cost_ms(ledger.dates.save))
    for _ in range(ROUNDS):
        await ledger.hold(SAVED_HOLDS)
        saves.append(await ledger.cost_ms(ledger.dates.save))
    ledger.names = ledger.names[:1]
    for _ in range(ROUNDS):
        hold_id = await ledger.hold(1)
        holds.append(await ledger.cost_ms(ledger.read))
        await ledger.node.capture(hold_id)
        captures.append(await ledger.cost_ms(ledger.read))
    cells = mean(saves), max(saves), mean(holds), mean(captures), sum(batches) * 1_000 / open_holds
    return " | ".join(f"{cell:.2f}" for cell in cells)


def main() -> None:
    """Print a Markdown table."""
    gc.set_threshold(500_000)  # as in the date index process
    print(
        f"| Payers | Open holds | Save {SAVED_HOLDS} holds, ms | Slowest save, ms "
        "| Hold and read, ms | Capture and read, ms | Batched hold, µs |"
    )
    print("|---" * 7 + "|")
    for payers in (1, 1_000):
        for open_holds in map(int, sys.argv[1:] or ("1000", "10000", "50000")):
            with tempfile.TemporaryDirectory() as directory:
                store = RecordStore(Path(directory, "dates"), secret=b"bench", reserve_bytes=0)
                with closing(store.environment):
                    cells = asyncio.run(measure(Ledger(store, payers), open_holds))
            print(f"| {payers:,} | {open_holds:,} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
