"""Records and reads through a cluster until stdin closes, then prints the results.

It needs the environment of `client.sh`. One transaction with a unique id is in flight at a time. A
concurrent read must include the latest acknowledged transaction.
"""

import asyncio
import json
import os
import sys
import time
import uuid

from bitnexus import LedgerClient, LedgerClientError

USER = "alice"


class Recorder:
    """Collects the acknowledged transactions and the failed calls."""

    def __init__(self):
        self.recorded = []
        self.reads = 0
        self.failures = []
        self.longest_call_s = 0.0
        self.is_over = False

    async def record(self, ledger):
        """Record one transaction after the other."""
        while not self.is_over:
            own = uuid.uuid4()
            started_s = time.monotonic()
            try:
                await ledger.record_transaction(
                    user_id=USER, kind="note", payload={}, transaction_id=own
                )
                self.recorded.append(str(own))
            except LedgerClientError as error:
                self.failures.append(f"record: {error!r}")
            self.longest_call_s = max(self.longest_call_s, time.monotonic() - started_s)

    async def read(self, ledger):
        """Read the latest transactions again and again."""
        while not self.is_over:
            latest = self.recorded[-1:]
            try:
                page = await ledger.history_page(USER, limit=100)
                self.reads += 1
                if latest and latest[0] not in [row.id for row in page.transactions]:
                    self.failures.append(f"read: {latest[0]} is missing")
            except LedgerClientError as error:
                self.failures.append(f"read: {error!r}")


async def main():
    recorder = Recorder()
    access = {"token": os.environ["BITNEXUS_TOKEN"], "ca_file": os.environ["SSL_CERT_FILE"]}
    urls = os.environ["BITNEXUS_NODES"].split(",")
    async with LedgerClient(urls, **access) as ledger, asyncio.TaskGroup() as group:
        group.create_task(recorder.record(ledger))
        group.create_task(recorder.read(ledger))
        await asyncio.to_thread(sys.stdin.read)
        recorder.is_over = True
    sys.stdout.write(json.dumps(vars(recorder)))


if __name__ == "__main__":
    asyncio.run(main())
