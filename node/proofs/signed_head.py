"""The signed head of a chain: C2SP `tlog-checkpoint` text, signed as a C2SP `signed-note`.

A head of size N is the root of the tree (RFC 6962) over the hashes of blocks 0 to N - 1, the same
root that block N names as its `history_root`. Its origin names the cluster, and every member signs
under that one name with its own Ed25519 key, so that the key id tells who it was. Nothing is signed
but what is applied, which never changes, so no two heads of one member contradict each other.
Relies on PyNaCl and the standard library.

    bitnexus-ledger/<cluster id in hex>
    20852163
    CsUYapGGPo4dkMgIAUqom/Xajj7h2fB2MPA3j2jxq2I=

    — bitnexus-ledger/<cluster id in hex> <base64 of 4 bytes of key id and 64 of signature>
"""

from __future__ import annotations

import binascii
import re
from base64 import b64decode, b64encode
from dataclasses import dataclass
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

from bitnexus.consensus.block import HASH_BYTES, SIGNATURE_BYTES
from bitnexus.node.input.identifiers import HashLike, to_hash

if TYPE_CHECKING:
    from collections.abc import Iterable

    from nacl.signing import SigningKey

MAX_NOTE_BYTES: Final = 64 << 10
"""A verifier bounds what it reads; 16 of the largest signatures there are would fit."""

_ORIGIN: Final = "bitnexus-ledger/"
_ED25519: Final = b"\x01"
"""The type of a plain Ed25519 signature in signed-note."""
_KEY_ID_BYTES: Final = 4
_DASH: Final = "\N{EM DASH} "
_SIZE: Final = re.compile(r"0|[1-9][0-9]{0,18}")
_HEAD_LINES: Final = 3
_FIRST_PRINTABLE: Final = " "


class HeadError(ValueError):
    """A text that is no head, or that nobody known has signed; the message says why."""


@dataclass(frozen=True, slots=True)
class Head:
    """The root over the first `size` blocks of the chain that `origin` names."""

    origin: str
    size: int
    root: bytes

    @property
    def text(self) -> str:
        """What is signed: three lines."""
        return f"{self.origin}\n{self.size}\n{b64encode(self.root).decode()}\n"

    def signed(self, key: SigningKey) -> str:
        """Return the note: the text, and the signature of this key under the origin's name."""
        raw = key_id(self.origin, bytes(key.verify_key)) + key.sign(self.text.encode()).signature
        return f"{self.text}\n{_DASH}{self.origin} {b64encode(raw).decode()}\n"


@dataclass(frozen=True, slots=True)
class SignedHead:
    """A head as it was read, with its signatures, of which none is verified yet."""

    head: Head
    note: str
    text: str
    """What is signed; it may have lines that `Head` knows nothing of."""
    signatures: tuple[tuple[str, bytes], ...]
    """Names, and key ids with signatures."""

    def verify(self, keys: Iterable[HashLike]) -> bytes:
        """Return which of these public keys has signed it; raises HeadError where none has.

        Signatures of others are ignored. One that is a known key's and does not hold is a reason to
        refuse all of it, as signed-note asks.
        """
        known = {key_id(self.head.origin, key): key for key in map(to_hash, keys)}
        signer: bytes | None = None
        for name, raw in self.signatures:
            key = known.get(raw[:_KEY_ID_BYTES]) if name == self.head.origin else None
            if key is None:
                continue
            signature = raw[_KEY_ID_BYTES:]
            if len(signature) != SIGNATURE_BYTES or not _holds(key, self.text, signature):
                raise HeadError(f"the signature of {key.hex()} does not hold")
            signer = signer or key
        if signer is None:
            raise HeadError("no known key has signed it")
        return signer


def origin_of(cluster_id: bytes) -> str:
    """Return the first line of a cluster's heads, which is the name of its keys, too."""
    return _ORIGIN + cluster_id.hex()


def key_id(name: str, public_key: bytes) -> bytes:
    """Return the four bytes by which signed-note tells keys of one name apart."""
    return sha256(name.encode() + b"\n" + _ED25519 + public_key).digest()[:_KEY_ID_BYTES]


def parse_head(note: str) -> SignedHead:
    """Read a note that holds a head; raises HeadError. No signature is verified by this."""
    if len(note.encode("utf-8", "surrogatepass")) > MAX_NOTE_BYTES:
        raise HeadError(f"it has more than {MAX_NOTE_BYTES} bytes")
    if any(one < _FIRST_PRINTABLE and one != "\n" for one in note):
        raise HeadError("it has a control character")
    # The text keeps its last newline; the empty line that ends it belongs to nobody.
    above, empty_line, below = note.rpartition("\n\n")
    if not empty_line or not below.endswith("\n"):
        raise HeadError("it has no signatures after an empty line")
    signatures = tuple(_read_signature(line) for line in below[:-1].split("\n"))
    return SignedHead(_read_text(above), note, above + "\n", signatures)


def _read_text(text: str) -> Head:
    lines = text.split("\n")
    if len(lines) < _HEAD_LINES or not all(lines):
        raise HeadError("it has not the lines of origin, size and root")
    origin, size, root = lines[:_HEAD_LINES]
    if _SIZE.fullmatch(size) is None:
        raise HeadError("its size is not a whole number")
    decoded = _from_base64(root)
    if decoded is None or len(decoded) != HASH_BYTES:
        raise HeadError(f"its root is not {HASH_BYTES} bytes of base64")
    return Head(origin, int(size), decoded)


def _read_signature(line: str) -> tuple[str, bytes]:
    name, _, encoded = line.removeprefix(_DASH).partition(" ")
    raw = _from_base64(encoded)
    is_named = bool(name) and "+" not in name and name.split() == [name]
    if not line.startswith(_DASH) or not is_named or raw is None or len(raw) <= _KEY_ID_BYTES:
        raise HeadError("it has a line that is no signature")
    return name, raw


def _from_base64(text: str) -> bytes | None:
    """Decode the one spelling of base64 that the standard gives these bytes, else None."""
    try:
        raw = b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        return None
    return raw if b64encode(raw).decode() == text else None


def _holds(key: bytes, text: str, signature: bytes) -> bool:
    try:
        VerifyKey(key).verify(text.encode(), signature)
    except BadSignatureError:
        return False
    return True
