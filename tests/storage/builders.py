"""Seeded test chains: a genesis block with one member, and blocks sealed by that member."""

import os
import subprocess
import sys
from pathlib import Path
from random import Random

from nacl.signing import SigningKey

from bitnexus.consensus.block import Sealer, encode_transaction, tip_after
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block

ROOT = Path(__file__).parents[2]
CREATED_US = 1_750_000_000_000_000
RESERVE_BYTES = 0
"""No reserve, so that tests do not depend on the machine's free space."""


def make_genesis(*, name="test", seed=7):
    """Return the genesis block of a cluster of one member whose key comes from `seed`."""
    member = Member(
        name="node-1",
        public_key=bytes(make_key(seed).verify_key),
        peer="127.0.0.1:7001",
        http="127.0.0.1:8001",
    )
    return genesis_block(Genesis(name=name, created_us=CREATED_US, members=(member,)))


def make_key(seed):
    """Return a signing key that is a function of its seed."""
    return SigningKey(Random(seed).randbytes(32))


def make_transaction(random, *, user_id="alice", memo=""):
    """Return the bytes of a transaction with a random id."""
    return encode_transaction(
        transaction_id=random.randbytes(16),
        user_id=user_id,
        kind="deposit",
        payload={"amount": random.randrange(1_000_000), "memo": memo},
    )


class Author:
    """Seals consecutive blocks on any tip. The blocks depend only on the seed."""

    def __init__(self, *, seed=7, genesis=None):
        self.random = Random(seed)
        self.genesis = make_genesis(seed=seed) if genesis is None else genesis
        self.tip = tip_after(None, self.genesis)
        self._sealer = Sealer(make_key(seed), self.genesis.hash, self.random)

    def seal(self, transactions=(), *, term=1, version=1):
        """Seal the next block and advance the tip."""
        wall_us = CREATED_US + self.tip.index
        block = self._sealer.seal(
            self.tip, term=term, transactions=transactions, wall_us=wall_us, version=version
        )
        self.tip = tip_after(self.tip, block)
        return block

    def seal_for(self, *user_ids, term=1):
        """Seal a block with one transaction for each user id given, in that order."""
        transactions = [make_transaction(self.random, user_id=user_id) for user_id in user_ids]
        return self.seal(transactions, term=term)

    def blocks(self, count, *, term=1, memo=""):
        """Seal `count` blocks of one transaction each."""
        return [
            self.seal([make_transaction(self.random, memo=memo)], term=term) for _ in range(count)
        ]

    def back_to(self, tip):
        """Continue from an earlier tip, as the leader of another branch would."""
        self.tip = tip


def start_python(program, *arguments):
    """Run source code in a new Python process that can import the project."""
    return subprocess.Popen(
        [sys.executable, "-c", program, *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
