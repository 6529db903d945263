"""A small deterministic chain of format 5.

`python -m tests.consensus.accounts.format_5_chain` prints `tests/vectors/forced.json`.
"""

import json
import sys

from bitnexus.consensus.accounts.blocks import decide_block
from tests.consensus.accounts.memory_books import MemoryBooks
from tests.consensus.accounts.payment_tables import build
from tests.node.proofs.bank import Bank, block_vectors, fixed_salts, time_of

REQUESTS = (
    *(f"open {name}" for name in ("ada", "bob", "shop", "fees")),
    "offline: post ada=-5 shop=5 force=yes",
    "draw bob,ada shop amount=1 force=yes",
    "reverse offline amount=2 force=yes",
    "hold: post ada=-6 bob=-4 shop=9 fees=1 hold_s=60 force=yes",
    "increase hold ada=-1 shop=1 force=yes",
    "capture hold bob=-5 fees=5 final=no force=yes",
    "card: post ada=-10 shop=10 hold_s=60 force=yes",
    "void card",
    "capture card amount=12 force=yes",
)


def vectors():
    bank = Bank((5,))
    changes = decide_block(
        [build(text, text)[0] for text in REQUESTS],
        MemoryBooks(5),
        timestamp_us=time_of(len(bank.blocks)),
        due_holds=(),
        salts=fixed_salts(bank.blocks[-1].hash),
        chain_format=5,
    )
    assert not changes.declined
    bank.seal(list(changes.decisions.values()))
    return {"blocks": block_vectors(bank)}


if __name__ == "__main__":
    sys.stdout.write(json.dumps(vectors(), indent=1) + "\n")
