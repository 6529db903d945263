"""A small deterministic chain of format 4.

`python -m tests.consensus.accounts.format_4_chain` prints `tests/vectors/authors.json`.
"""

import json
import sys

from bitnexus.consensus.accounts.blocks import BlockBuilder
from bitnexus.consensus.block import transaction_id
from tests.consensus.accounts.memory_books import MemoryBooks
from tests.consensus.accounts.payment_tables import build, id_of
from tests.node.proofs.bank import Bank, block_vectors, fixed_salts, time_of

STALLS = [f"s{number}" for number in range(13)]
BLOCKS = (
    [("", "open bank floor=none"), *(("admin", f"open {one}") for one in ("ada", "tax", *STALLS))],
    [
        ("till-7", "deposit: post bank=-100 ada=100 tax=0"),
        ("a" * 31, "hold: post ada=-5 bank=5 hold_s=1"),
        ("b" * 32, "post ada=-500 bank=500"),
        ("Z_" * 31 + "9", "post bank=-13 " + " ".join(f"{one}=1" for one in STALLS)),
    ],
    [("x", "reverse deposit bank=2 ada=-2 tax=0")],
)
"""The author and the request of each operation. The hold expires at the start of the last block."""


def vectors():
    bank, books = Bank((4,)), MemoryBooks(4)
    for number, rows in enumerate(BLOCKS):
        requests = {build(text, text)[0]: author for author, text in rows}
        books.now_us = time_of(len(bank.blocks))
        builder = BlockBuilder(
            list(requests),
            books,
            timestamp_us=books.now_us,
            salts=fixed_salts(bank.blocks[-1].hash),
            chain_format=4,
            authors={transaction_id(raw): name for raw, name in requests.items() if name},
        )
        builder.expire([id_of("hold")] if number == len(BLOCKS) - 1 else [])
        decisions = list(builder.finish().decisions.values())
        books.follow(decisions)
        bank.seal(decisions)
    return {"blocks": block_vectors(bank)}


if __name__ == "__main__":
    sys.stdout.write(json.dumps(vectors(), indent=1) + "\n")
