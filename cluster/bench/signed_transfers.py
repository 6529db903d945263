"""The workload of signed transfers. Every account has its own key, which must sign each debit.

The requests are signed before each round, so the clients' signing does not compete with the nodes.
"""

from __future__ import annotations

import asyncio
import json
from random import Random
from typing import TYPE_CHECKING, Final
from uuid import uuid4

from nacl.signing import SigningKey

from bitnexus.cluster.bench import bank
from bitnexus.cluster.bench.connection import make_post
from bitnexus.cluster.bench.stage import BATCH, get
from bitnexus.consensus.accounts.signatures import signed_bytes
from bitnexus.node.protocol.input.operations import simple_postings, transfer_operation

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bitnexus.cluster.bench.stage import Stage

BATCHES: Final = 48
"""The requests of one round. The round ends early if they run out."""
_NAME: Final = "signed-%07d"


class SignedTransfers:
    """Prepares the requests of a round, and shares them between the round's clients."""

    def __init__(self) -> None:
        self._bodies: Iterator[bytes] = iter(())

    async def prepare(self, stage: Stage) -> None:
        """Open the accounts, unless they are open, and sign new requests."""
        url = await stage.leader_url()
        keys = [SigningKey(number.to_bytes(32)) for number in range(stage.accounts)]
        await bank.open_each(
            stage,
            (
                {"account": _NAME % number, "keys": [bytes(key.verify_key).hex()]}
                for number, key in enumerate(keys)
            ),
        )
        status = json.loads(await asyncio.to_thread(get, f"{url}/api/v1/cluster"))
        cluster_id, random = bytes.fromhex(status["cluster_id"]), Random()
        batches = (
            {"transfers": [_transfer(cluster_id, keys, random) for _ in range(BATCH)]}
            for _ in range(BATCHES)
        )
        self._bodies = iter([json.dumps(batch).encode() for batch in batches])

    def requests(self, url: str, _accounts: int) -> Iterator[bytes]:
        """Yield the prepared requests that no other client has taken."""
        return (make_post(f"{url}{bank.TRANSFERS_PATH}/batch", body) for body in self._bodies)


def _transfer(cluster_id: bytes, keys: list[SigningKey], random: Random) -> dict[str, object]:
    payer, payee = random.sample(range(len(keys)), 2)
    source, target, amount = (
        _NAME % payer,
        _NAME % payee,
        f"{random.randrange(100, 10_000) / 100:.2f}",
    )
    transfer_id, key = uuid4(), keys[payer]
    raw = transfer_operation(
        simple_postings(source, target, amount, "EUR"), operation_id=transfer_id
    )
    signature = key.sign(signed_bytes(cluster_id, raw)).signature
    return {
        "id": str(transfer_id),
        "from": source,
        "to": target,
        "amount": amount,
        "currency": "EUR",
        "signatures": [{"key": bytes(key.verify_key).hex(), "signature": signature.hex()}],
    }
