"""Uses a cluster through the client library of release 0.2.0, and prints what it saw as JSON.

Started as `run_old_client.py URL...` with that release on the path.
"""

import asyncio
import json
import sys
from contextlib import aclosing

from bitnexus import LedgerClient
from bitnexus.node import VERSION

USER = "old-client"


async def subscribe(ledger, receipts):
    """Return the ids at the receipts' positions in the event stream, which starts at block 1."""
    seen = []
    async with aclosing(ledger.events(1)) as blocks:
        async for block in blocks:
            here = [one for one in receipts if one.index == block.index]
            seen += [block.transactions[one.position].id for one in here]
            if block.index >= receipts[-1].index:
                return seen
    raise AssertionError("the stream ended")


async def main():
    async with LedgerClient(sys.argv[1:]) as ledger:
        cluster_id = bytes.fromhex((await ledger.cluster()).cluster_id)
        receipts = [
            await ledger.record_transaction(user_id=USER, kind="transfer", payload=number)
            for number in range(10)
        ]
        proofs = [await ledger.proof(one.id, cluster_id=cluster_id) for one in receipts]
        seen = {
            "version": VERSION,
            "recorded": [one.id for one in receipts],
            "read": [row.id async for row in ledger.transactions(USER, order="asc")],
            "subscribed": await subscribe(ledger, receipts),
            "proved": [json.loads(proof.document)["id"] for proof in proofs],
            "indexes": [one.index for one in receipts],
        }
    sys.stdout.write(json.dumps(seen))


if __name__ == "__main__":
    asyncio.run(main())
