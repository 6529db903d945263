"""The `add-checkpoint` request of C2SP `tlog-witness`, and the evidence of a fork.

old <the size of the witness's latest head>
<one line of base64 for each hash of the consistency proof>

<the signed head>
"""

import re
from base64 import b64encode
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal

import msgspec

from bitnexus.consensus.block import HASH_BYTES
from bitnexus.node.proofs.signed_head import (
    MAX_NOTE_BYTES,
    HeadError,
    SignedHead,
    from_base64,
    parse_head,
)

ADD_CHECKPOINT: Final = "/add-checkpoint"
SIZE_TYPE: Final = "text/x.tlog.size"
SIZE_LINE: Final = re.compile(r"(0|[1-9][0-9]{0,18})\n")
MAX_PROOF_HASHES: Final = 63
MAX_SIGNATURES: Final = 100
"""The limit on the signature lines of a message, which bounds the work of verifying them."""
FORK_FORMAT: Final = "bitnexus-fork/1"
MAX_FORK_BYTES: Final = 16 * MAX_NOTE_BYTES


@dataclass(frozen=True, slots=True)
class Submission:
    """A parsed `add-checkpoint` request. Nothing in it is verified yet."""

    old_size: int
    proof: tuple[bytes, ...]
    signed: SignedHead


class Fork(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Two signed heads with the same origin and size but different roots."""

    format: Literal["bitnexus-fork/1"]
    heads: tuple[str, str]


def encode_submission(old_size: int, proof: Sequence[bytes], note: str) -> bytes:
    """Return the body of an `add-checkpoint` request."""
    hashes = "".join(f"{b64encode(one).decode()}\n" for one in proof)
    return f"old {old_size}\n{hashes}\n{note}".encode()


def decode_submission(body: bytes) -> Submission:
    """Parse the body of an `add-checkpoint` request. Raises ValueError."""
    above, _, note = body.decode().partition("\n\n")
    first, *lines = above.split("\n")
    if not first.startswith("old ") or not (size := SIZE_LINE.fullmatch(f"{first[4:]}\n")):
        raise ValueError("the first line must be `old SIZE`")
    if len(lines) > MAX_PROOF_HASHES:
        raise ValueError(f"the consistency proof has more than {MAX_PROOF_HASHES} hashes")
    proof = tuple(from_base64(line) or b"" for line in lines)
    if any(len(one) != HASH_BYTES for one in proof):
        raise ValueError(f"a line of the consistency proof is not {HASH_BYTES} bytes of base64")
    signed = parse_head(note)
    if len(signed.signatures) > MAX_SIGNATURES:
        raise ValueError(f"the head has more than {MAX_SIGNATURES} signatures")
    return Submission(int(size[1]), proof, signed)


def parse_fork(raw: bytes) -> tuple[SignedHead, SignedHead]:
    """Return the two conflicting heads of a fork file. The caller must verify their signatures.

    Raises HeadError if the file is malformed or the heads do not conflict.
    """
    try:
        first, second = map(parse_head, msgspec.json.decode(raw, type=Fork).heads)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise HeadError(f"expected a {FORK_FORMAT} document: {error}") from None
    if (first.head.origin, first.head.size) != (second.head.origin, second.head.size):
        raise HeadError("the heads have different origins or sizes, so they may both be true")
    if first.head.root == second.head.root:
        raise HeadError("the heads have the same root, so they do not conflict")
    return first, second
