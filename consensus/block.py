"""Blocks and headers: their canonical msgpack encoding, sealing and validation rules.

This module also re-exports the names of `consensus.transaction`.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum, unique
from hashlib import sha256, shake_256
from itertools import chain, count
from random import Random
from struct import unpack
from typing import Annotated

import msgspec
from nacl.exceptions import BadSignatureError
from nacl.signing import SigningKey, VerifyKey

from bitnexus.consensus.decisions import SALT_BYTES
from bitnexus.consensus.leaves import root_of_block
from bitnexus.consensus.merkle import CompactRange, leaf_hash
from bitnexus.consensus.payload import (
    DECODE_ERRORS,
    ENCODER,
    MAX_PAYLOAD_DEPTH,
    InvalidTransactionError,
)
from bitnexus.consensus.transaction import MAX_CHAIN_FORMAT as MAX_CHAIN_FORMAT  # noqa: PLC0414 - exported here
from bitnexus.consensus.transaction import (
    MAX_KIND_BYTES,
    MAX_TRANSACTION_BYTES,
    MAX_USER_ID_BYTES,
    RESERVED_KINDS,
    TRANSACTION_ID_BYTES,
    Transaction,
    check_transaction,
    decode_transaction,
    encode_transaction,
    transaction_id,
    transaction_ids,
)

__all__ = [
    "FORMAT_VERSION",
    "HASH_BYTES",
    "MAX_BLOCK_BYTES",
    "MAX_BLOCK_TRANSACTIONS",
    "MAX_CHAIN_FORMAT",
    "MAX_KIND_BYTES",
    "MAX_PAYLOAD_DEPTH",
    "MAX_TIMESTAMP_US",
    "MAX_TRANSACTION_BYTES",
    "MAX_USER_ID_BYTES",
    "RESERVED_KINDS",
    "SIGNATURE_BYTES",
    "TRANSACTION_ID_BYTES",
    "TRANSACTION_OVERHEAD_BYTES",
    "ZERO_HASH",
    "Block",
    "Header",
    "InvalidBlockError",
    "InvalidTransactionError",
    "Rule",
    "Sealer",
    "Tip",
    "Transaction",
    "assemble_block",
    "block_from_parts",
    "check_content",
    "check_links",
    "check_signature",
    "check_transaction",
    "decode_block",
    "decode_transaction",
    "encode_transaction",
    "is_format_switch",
    "tip_after",
    "transaction_id",
    "transaction_ids",
    "verify_block",
]

FORMAT_VERSION = 1
"""The header version of every block that is not a format switch."""
HASH_BYTES = 32
ZERO_HASH = bytes(HASH_BYTES)
SIGNATURE_BYTES = 64

MAX_BLOCK_TRANSACTIONS = 2_000
MAX_BLOCK_BYTES = 1 << 20
"""Maximum size of a block's body, which is its transactions with their length prefixes."""
MAX_TIMESTAMP_US = 253_402_300_799_999_999
"""The last microsecond of the year 9999, the latest time that RFC 3339 can represent."""

TRANSACTION_OVERHEAD_BYTES = 5
"""The maximum msgpack overhead per transaction in a block body."""

# A frame adds a header of at most 225 bytes, a signature and a few length prefixes to the body.
_MAX_ENCODED_BYTES = MAX_BLOCK_BYTES + 512


@unique
class Rule(StrEnum):
    """The validation rules for a block."""

    ENCODING = "encoding"
    VERSION = "version"
    CLUSTER = "cluster"
    INDEX = "index"
    PREVIOUS_HASH = "previous_hash"
    TERM = "term"
    TIMESTAMP = "timestamp"
    COUNT = "count"
    TRANSACTIONS_ROOT = "transactions_root"
    HISTORY_ROOT = "history_root"
    SEALER = "sealer"
    SIGNATURE = "signature"
    SIZE = "size"
    MEMBERSHIP = "membership"
    DUPLICATE = "duplicate"
    DECISION = "decision"


class InvalidBlockError(ValueError):
    """A block violates `rule`. `detail` describes the violation."""

    def __init__(self, rule: Rule, detail: str) -> None:
        super().__init__(f"{rule}: {detail}")
        self.rule = rule
        self.detail = detail


_Hash = Annotated[bytes, msgspec.Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]
_Signature = Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]
_Unsigned = Annotated[int, msgspec.Meta(ge=0)]


class Header(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The fields that a block's hash covers. `timestamp_us` is Unix time in microseconds."""

    version: _Unsigned
    cluster_id: _Hash
    index: _Unsigned
    term: _Unsigned
    previous_hash: _Hash
    transactions_root: _Hash
    transaction_count: _Unsigned
    history_root: _Hash
    timestamp_us: _Unsigned
    sealer: _Hash
    nonce: _Unsigned


@dataclass(frozen=True, slots=True)
class Block:
    """A signed header and its list of transactions.

    Only `block_from_parts` and `assemble_block` create blocks, so the decoded fields always match
    the encoded bytes. Two blocks are equal if their bytes are equal.
    """

    header: Header
    header_bytes: bytes
    hash: bytes
    signature: bytes
    body: bytes
    transactions: tuple[bytes, ...]
    index: int
    """The block's position in the chain, copied from the header."""
    term: int
    """The term of the leader that sealed the block, copied from the header."""
    size_bytes: int
    """The total size of the header, signature and body."""

    @property
    def previous_hash(self) -> bytes:
        """The hash of the parent block."""
        return self.header.previous_hash

    @property
    def timestamp_us(self) -> int:
        """The Unix time in microseconds at which the leader sealed the block."""
        return self.header.timestamp_us

    def encode(self) -> bytes:
        """Return the wire encoding: msgpack `[header_bytes, signature, body]`."""
        return ENCODER.encode((self.header_bytes, self.signature, self.body))


class Tip(msgspec.Struct, frozen=True):
    """The chain state needed to verify the next block. `history` covers blocks 0 to `index`."""

    index: int
    term: int
    hash: bytes
    timestamp_us: int
    history: CompactRange

    def __post_init__(self) -> None:
        assert self.history.size == self.index + 1


# Created once, because a decoder compiles its type on construction.
_HEADER_DECODER = msgspec.msgpack.Decoder(Header)
_BODY_DECODER = msgspec.msgpack.Decoder(tuple[bytes, ...])
_FRAME_DECODER = msgspec.msgpack.Decoder(tuple[bytes, _Signature, bytes])


def decode_block(raw: bytes) -> Block:
    """Decode the output of `Block.encode`. Raises InvalidBlockError (ENCODING or SIZE)."""
    if len(raw) > _MAX_ENCODED_BYTES:
        detail = f"the block has {len(raw)} bytes; the limit is {_MAX_ENCODED_BYTES}"
        raise InvalidBlockError(Rule.SIZE, detail)
    try:
        header_bytes, signature, body = _FRAME_DECODER.decode(raw)
    except DECODE_ERRORS as error:
        raise InvalidBlockError(Rule.ENCODING, str(error)) from None
    block = block_from_parts(header_bytes, signature, body)
    if block.encode() != raw:
        raise InvalidBlockError(Rule.ENCODING, "the frame is not in its canonical encoding")
    return block


def block_from_parts(header_bytes: bytes, signature: bytes, body: bytes) -> Block:
    """Decode a block from its header bytes, signature and body.

    The header and body must be canonically encoded, so that equal blocks have equal bytes on every
    member. `check_content` verifies that the body matches the header. Raises InvalidBlockError
    (ENCODING or SIZE).
    """
    if len(body) > MAX_BLOCK_BYTES:
        detail = f"the body has {len(body)} bytes; the limit is {MAX_BLOCK_BYTES}"
        raise InvalidBlockError(Rule.SIZE, detail)
    if len(signature) != SIGNATURE_BYTES:
        detail = f"the signature has {len(signature)} bytes, not {SIGNATURE_BYTES}"
        raise InvalidBlockError(Rule.ENCODING, detail)
    try:
        header = _HEADER_DECODER.decode(header_bytes)
        transactions = _BODY_DECODER.decode(body)
    except DECODE_ERRORS as error:
        raise InvalidBlockError(Rule.ENCODING, str(error)) from None
    if len(transactions) > MAX_BLOCK_TRANSACTIONS:
        detail = f"{len(transactions)} transactions exceed the limit of {MAX_BLOCK_TRANSACTIONS}"
        raise InvalidBlockError(Rule.SIZE, detail)
    if ENCODER.encode(header) != header_bytes:
        raise InvalidBlockError(Rule.ENCODING, "the header is not in its canonical encoding")
    if ENCODER.encode(transactions) != body:
        raise InvalidBlockError(Rule.ENCODING, "the body is not in its canonical encoding")
    return _block(header, header_bytes, signature, body, transactions)


def assemble_block(header: Header, signature: bytes, transactions: Sequence[bytes]) -> Block:
    """Build a locally created block. `header` must already match `transactions`."""
    body = ENCODER.encode(transactions)
    assert len(transactions) <= MAX_BLOCK_TRANSACTIONS
    assert len(body) <= MAX_BLOCK_BYTES
    header_bytes = ENCODER.encode(header)
    return _block(header, header_bytes, signature, body, tuple(transactions))


def _block(
    header: Header,
    header_bytes: bytes,
    signature: bytes,
    body: bytes,
    transactions: tuple[bytes, ...],
) -> Block:
    return Block(
        header,
        header_bytes,
        sha256(header_bytes).digest(),
        signature,
        body,
        transactions,
        # These derived values are cached because they are read most often.
        header.index,
        header.term,
        len(header_bytes) + len(signature) + len(body),
    )


def is_format_switch(block: Block) -> bool:
    """Return True if `block` switches the chain to the format in its header's version.

    A switch has no transactions. An older release rejects its version, and therefore never reads
    the later blocks, whose headers have version 1 again.
    """
    header = block.header
    return FORMAT_VERSION < header.version <= MAX_CHAIN_FORMAT and not header.transaction_count


def tip_after(parent: Tip | None, block: Block) -> Tip:
    """Return the tip after appending `block` to `parent`, which is None for genesis."""
    history = CompactRange.EMPTY if parent is None else parent.history
    assert history.size == block.index
    return Tip(
        index=block.index,
        term=block.term,
        hash=block.hash,
        timestamp_us=block.timestamp_us,
        history=history.append(leaf_hash(block.hash)),
    )


class Sealer:
    """Creates and signs blocks with one member's key."""

    def __init__(self, signing_key: SigningKey, cluster_id: bytes, random: Random) -> None:
        self.public_key = bytes(signing_key.verify_key)
        self._signing_key = signing_key
        self._cluster_id = cluster_id
        self._random = random

    def salts(self, parent: Tip, term: int) -> Iterator[bytes]:
        """Return the endless salts for the block that follows `parent` in `term`.

        They derive from the signing key, because the output of `Random` can be predicted.
        """
        seed = b"bitnexus-salts" + bytes(self._signing_key) + parent.hash

        def draw(number: int) -> tuple[bytes, ...]:
            amount = 1 << min(number + 4, 10)
            stream = shake_256(seed + ENCODER.encode((term, number))).digest(amount * SALT_BYTES)
            return unpack(f"{SALT_BYTES}s" * amount, stream)

        return chain.from_iterable(map(draw, count()))

    def seal(
        self,
        parent: Tip,
        *,
        term: int,
        transactions: Sequence[bytes],
        wall_us: int,
        version: int = FORMAT_VERSION,
    ) -> Block:
        """Create and sign the block that follows `parent`. `wall_us` is Unix time in µs.

        The transactions must be canonically encoded and fit within a block's limits. The timestamp
        is never lower than the parent's timestamp, even if the clock goes backwards.
        """
        assert term >= parent.term
        header = Header(
            version=version,
            cluster_id=self._cluster_id,
            index=parent.index + 1,
            term=term,
            previous_hash=parent.hash,
            transactions_root=root_of_block(transactions),
            transaction_count=len(transactions),
            history_root=parent.history.root(),
            timestamp_us=max(wall_us, parent.timestamp_us),
            sealer=self.public_key,
            # A random nonce ensures that no two sealed blocks share a hash.
            nonce=self._random.getrandbits(64),
        )
        block_hash = sha256(ENCODER.encode(header)).digest()
        signature = self._signing_key.sign(block_hash).signature
        return assemble_block(header, signature, transactions)


def verify_block(
    parent: Tip, block: Block, *, cluster_id: bytes, sealers: Collection[bytes]
) -> Tip:
    """Verify that `block` may follow `parent`, and return the new tip.

    `sealers` holds the public keys of the members that may have sealed the block. Cheap checks run
    first and the signature check last. Raises InvalidBlockError for the first violated rule.
    Ids and decisions depend on the state, and are checked by `consensus.accounts.blocks`.
    """
    check_links(parent, block, cluster_id=cluster_id, sealers=sealers)
    check_content(block)
    check_signature(block)
    return tip_after(parent, block)


def check_links(
    parent: Tip, block: Block, *, cluster_id: bytes, sealers: Collection[bytes]
) -> None:
    """Check the rules that depend on earlier blocks. Raises InvalidBlockError."""
    _check_place(parent, block, cluster_id)
    if block.header.sealer not in sealers:
        raise InvalidBlockError(Rule.SEALER, f"{block.header.sealer.hex()} is not a member")
    if block.header.history_root != parent.history.root():
        raise InvalidBlockError(Rule.HISTORY_ROOT, "does not match the preceding blocks")


def check_content(block: Block) -> None:
    """Check the body against the header's count and Merkle root. Raises InvalidBlockError."""
    if block.header.transaction_count != len(block.transactions):
        detail = f"{len(block.transactions)} transactions, not {block.header.transaction_count}"
        raise InvalidBlockError(Rule.COUNT, detail)
    try:
        root = root_of_block(block.transactions)
    except InvalidTransactionError as error:
        raise InvalidBlockError(Rule.ENCODING, str(error)) from None
    if block.header.transactions_root != root:
        raise InvalidBlockError(Rule.TRANSACTIONS_ROOT, "does not match the transactions")


def check_signature(block: Block) -> None:
    """Verify the signature with the sealer's key from the header. Raises InvalidBlockError."""
    try:
        VerifyKey(block.header.sealer).verify(block.hash, block.signature)
    except BadSignatureError:
        detail = f"the block is not signed by its sealer {block.header.sealer.hex()}"
        raise InvalidBlockError(Rule.SIGNATURE, detail) from None


def _check_place(parent: Tip, block: Block, cluster_id: bytes) -> None:
    """Check that a header belongs to this cluster and correctly follows its parent."""
    header = block.header
    if header.version != FORMAT_VERSION and not is_format_switch(block):
        raise InvalidBlockError(Rule.VERSION, f"{header.version}, not {FORMAT_VERSION}")
    if header.cluster_id != cluster_id:
        raise InvalidBlockError(Rule.CLUSTER, f"{header.cluster_id.hex()}, not {cluster_id.hex()}")
    if header.index != parent.index + 1:
        raise InvalidBlockError(Rule.INDEX, f"{header.index} after {parent.index}")
    if header.previous_hash != parent.hash:
        detail = f"{header.previous_hash.hex()}, not {parent.hash.hex()}"
        raise InvalidBlockError(Rule.PREVIOUS_HASH, detail)
    if header.term < parent.term:
        raise InvalidBlockError(Rule.TERM, f"{header.term} after {parent.term}")
    if not parent.timestamp_us <= header.timestamp_us <= MAX_TIMESTAMP_US:
        detail = f"{header.timestamp_us} after {parent.timestamp_us}"
        raise InvalidBlockError(Rule.TIMESTAMP, detail)
