"""Draws signed blocks, and checks that a node accepts exactly the valid drafts."""

from hashlib import sha256
from typing import Final

from nacl.signing import SigningKey

from bitnexus.cluster.checker.audits.grammar import YEAR_10000_US, Grammar, encode
from bitnexus.cluster.checker.audits.proofs import OTHER, tree_root
from bitnexus.consensus.block import InvalidBlockError, Tip, decode_block, verify_block
from bitnexus.consensus.merkle import CompactRange

KEY: Final = SigningKey(bytes(32))
SEALER: Final = bytes(KEY.verify_key)
CLUSTER_ID: Final = b"c" * 32
PEAKS: Final = (b"a" * 32, b"b" * 32)
PARENT: Final = Tip(2, term=5, hash=b"p" * 32, timestamp_us=9, history=CompactRange(3, PEAKS))
RECORD: Final = encode([bytes(16), "user", "note", None])
LARGE_BLOCKS: Final = 0.02
"""The share of the drafts at a limit of size, which are slow."""


class Blocks(Grammar):
    rejection = InvalidBlockError

    def check(self) -> None:
        self.begin()
        transactions = self._transactions()
        count = len(transactions)
        root = tree_root([sha256(b"\0" + raw).digest() for raw in transactions])
        versions = ((1,), (0, 2)) if count else ((1, 2, 5), (0, 6))
        choices = {
            "version": versions,
            "cluster id": ((CLUSTER_ID,), (OTHER,)),
            "index": ((3,), (2, 4)),
            "term": ((5, 6), (4,)),
            "previous hash": ((PARENT.hash,), (OTHER,)),
            "root": ((root,), (OTHER,)),
            "count": ((count,), (count + 1,)),
            "history root": ((tree_root(PEAKS),), (OTHER,)),
            "timestamp": ((9, YEAR_10000_US - 1), (8, YEAR_10000_US)),
            "sealer": ((SEALER,), (OTHER,)),
            "nonce": ((0, 2**64 - 1), (-1,)),
        }
        fields = [self.pick(name, *values) for name, values in choices.items()]
        header = self._array("header", fields)
        signature = KEY.sign(sha256(header).digest()).signature
        signature = self.pick("signature", (signature,), (bytes(64), signature[1:]))
        raw = self._array("frame", [header, signature, self._array("body", transactions)])
        sealers = self.pick("members", ({SEALER},), ({OTHER},))
        self.expect(
            "a block",
            lambda: verify_block(PARENT, decode_block(raw), cluster_id=CLUSTER_ID, sealers=sealers),
        )

    def _transactions(self) -> list[bytes]:
        if self.random.random() >= LARGE_BLOCKS:
            return [RECORD] * self.random.randrange(4)
        excess = self.random.getrandbits(1)
        self.flaw = "too large" if excess else None
        if self.random.getrandbits(1):
            return [RECORD] * (2_000 + excess)
        framing = len(encode([bytes(2**16)])) - 2**16
        return [RECORD.ljust(2**20 - framing + excess)]

    def _array(self, name: str, items: list[bytes]) -> bytes:
        """Encode an array, or use the long form of its length."""
        raw = encode(items)
        if raw < b"\xa0" and self.has_flaw(f"long form of the {name}"):
            return b"\xdc" + len(items).to_bytes(2) + raw[1:]
        return raw
