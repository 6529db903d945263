"""Concurrent clients that record transactions while a cluster changes."""

import asyncio
import time
import uuid

from bitnexus.node.client.ledger import LedgerClient


class Callers:
    """Concurrent callers that each keep one transaction in flight until they are stopped."""

    def __init__(self):
        self.receipts = {}
        self.sent = set()
        self.is_over = False
        self.more = asyncio.Event()
        self.longest_gap_s = 0.0
        self._last_s = time.monotonic()

    async def run(self, ledger, number, *, pause_s=0.0):
        """Run one caller. Any error fails the test."""
        while not self.is_over:
            wanted = uuid.uuid4()
            self.sent.add(str(wanted))
            receipt = await ledger.record_transaction(
                user_id=f"user{number}", kind="note", payload=number, transaction_id=wanted
            )
            assert str(wanted) == receipt.id
            now_s = time.monotonic()
            self.longest_gap_s = max(self.longest_gap_s, now_s - self._last_s)
            self._last_s = now_s
            self.receipts[receipt.id] = receipt
            self.more.set()
            await asyncio.sleep(pause_s)

    async def until(self, count):
        """Wait until there are `count` receipts."""
        while len(self.receipts) < count:
            self.more.clear()
            await self.more.wait()


async def call(callers, urls, number):
    """Run one client. Each client prefers a different node."""
    first = number % len(urls)
    async with LedgerClient([*urls[first:], *urls[:first]]) as ledger:
        # More load would only slow the test, because it reads every block at the end.
        await callers.run(ledger, number, pause_s=0.05)
