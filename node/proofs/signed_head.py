"""Signs, parses and verifies chain heads (C2SP `tlog-checkpoint` in a C2SP `signed-note`).

A head of size N is the RFC 6962 Merkle root over the hashes of blocks 0 to N - 1. It equals the
`history_root` of block N. The origin line identifies the cluster. All members sign under that name
with their own Ed25519 keys, and the key id identifies the signer. Nodes sign only applied blocks,
which never change, so two heads from an honest member are always consistent.

    bitnexus-ledger/<cluster id in hex>
    20852163
    CsUYapGGPo4dkMgIAUqom/Xajj7h2fB2MPA3j2jxq2I=

    — bitnexus-ledger/<cluster id in hex> <base64 of 4 bytes of key id and 64 of signature>
"""

import binascii
import re
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

from nacl.exceptions import BadSignatureError
from nacl.signing import SigningKey, VerifyKey

from bitnexus.consensus.block import HASH_BYTES, SIGNATURE_BYTES
from bitnexus.node.protocol.input.identifiers import HashLike
from bitnexus.node.protocol.public_keys import to_public_key

MAX_NOTE_BYTES: Final = 64 << 10
"""The size limit for a signed note, which allows for 16 signatures of the largest type."""

_ORIGIN: Final = "bitnexus-ledger/"
_NEWEST_ORIGIN: Final = "bitnexus-newest/"
_APPROVAL_ORIGIN: Final = "bitnexus-change/"
ED25519: Final = b"\x01"
"""The signed-note signature type for plain Ed25519."""
KEY_ID_BYTES: Final = 4
_DASH: Final = "\N{EM DASH} "
_SIZE: Final = re.compile(r"0|[1-9][0-9]{0,18}")
_HEAD_LINES: Final = 3
_FIRST_PRINTABLE: Final = " "


class HeadError(ValueError):
    """A signed head is malformed, or has no valid signature from a known key."""


@dataclass(frozen=True, slots=True)
class Head:
    """The Merkle root over the first `size` blocks of the chain identified by `origin`."""

    origin: str
    size: int
    root: bytes

    @property
    def text(self) -> str:
        """The three lines that a signature covers: origin, size and root."""
        return f"{self.origin}\n{self.size}\n{b64encode(self.root).decode()}\n"

    def signed(self, key: SigningKey) -> str:
        """Return the signed note: `text` followed by a signature line for `key`."""
        return sign_note(self.text, key)


@dataclass(frozen=True, slots=True)
class SignedHead:
    """A parsed head with its signatures. Call `verify` before you trust it."""

    head: Head
    note: str
    text: str
    """The signed text, including any extension lines after the root."""
    signatures: tuple[tuple[str, bytes], ...]
    """One pair per signature line: the key name, and the key id plus signature bytes."""

    def verify(self, keys: Iterable[HashLike]) -> bytes:
        """Return the first public key among `keys` that signed the head, or raise HeadError."""
        for key in self.signed_by(keys):
            return key
        raise HeadError("the head is not signed by any known key")

    def signed_by(self, keys: Iterable[HashLike]) -> dict[bytes, bytes]:
        """Return the signature of each key among `keys` that signed the head.

        Signatures from unknown keys are ignored. As signed-note requires, an invalid signature from
        a known key rejects the whole note, with HeadError.
        """
        known = {key_id(self.head.origin, key): key for key in map(to_public_key, keys)}
        found = {}
        for name, raw in self.signatures:
            key = known.get(raw[:KEY_ID_BYTES]) if name == self.head.origin else None
            if key is None:
                continue
            signature = raw[KEY_ID_BYTES:]
            if not is_valid_signature(key, self.text, signature):
                raise HeadError(f"the signature from key {key.hex()} is invalid")
            found[key] = signature
        return found


def origin_of(cluster_id: bytes) -> str:
    """Return the origin line of a cluster's heads, which is also the name of its signing keys."""
    return _ORIGIN + cluster_id.hex()


def newest_text(
    cluster_id: bytes, head: Head, *, account: str, version: int, timestamp_us: int
) -> str:
    """Return the text of the note "`version` is the account's newest version at this head".

    `timestamp_us` is the time of the head's last block. The note has the layout of a head but
    another origin, so neither can pass for the other.
    """
    start = Head(_NEWEST_ORIGIN + cluster_id.hex(), head.size, head.root).text
    return f"{start}{account.encode().hex()}\n{version}\n{timestamp_us}\n"


def approval_text(cluster_id: bytes, index: int, block_hash: bytes) -> str:
    """Return the text of the note "I have applied the membership change in this block"."""
    return Head(_APPROVAL_ORIGIN + cluster_id.hex(), index, block_hash).text


def sign_note(text: str, key: SigningKey) -> str:
    """Return `text` followed by a signature line. The first line of `text` is the key name."""
    return note_of(text, {bytes(key.verify_key): key.sign(text.encode()).signature})


def note_of(text: str, signatures: Mapping[bytes, bytes]) -> str:
    """Return `text` followed by one line for each public key and its signature."""
    name = text.partition("\n")[0]
    raws = (key_id(name, key) + signature for key, signature in signatures.items())
    return text + "\n" + "".join(signature_line(name, raw) for raw in raws)


def signature_line(name: str, raw: bytes) -> str:
    """Return a note's signature line. `raw` is the key id followed by the signature."""
    return f"{_DASH}{name} {b64encode(raw).decode()}\n"


def key_id(name: str, public_key: bytes, kind: bytes = ED25519) -> bytes:
    """Return the 4-byte signed-note key id, which distinguishes keys that share a name."""
    return sha256(name.encode() + b"\n" + kind + public_key).digest()[:KEY_ID_BYTES]


def parse_head(note: str) -> SignedHead:
    """Parse a signed head without verifying its signatures. Raises HeadError."""
    if len(note.encode("utf-8", "surrogatepass")) > MAX_NOTE_BYTES:
        raise HeadError(f"the head is larger than {MAX_NOTE_BYTES} bytes")
    if any(one < _FIRST_PRINTABLE and one != "\n" for one in note):
        raise HeadError("the head contains a control character")
    # The signed text includes its final newline, but not the empty line after it.
    above, empty_line, below = note.rpartition("\n\n")
    if not empty_line or not below.endswith("\n"):
        raise HeadError("expected an empty line followed by signatures")
    signatures = tuple(_read_signature(line) for line in below[:-1].split("\n"))
    return SignedHead(_read_text(above), note, above + "\n", signatures)


def _read_text(text: str) -> Head:
    lines = text.split("\n")
    if len(lines) < _HEAD_LINES or not all(lines):
        raise HeadError("expected lines for the origin, size and root")
    origin, size, root = lines[:_HEAD_LINES]
    if _SIZE.fullmatch(size) is None:
        raise HeadError("the size is not a whole number")
    decoded = from_base64(root)
    if decoded is None or len(decoded) != HASH_BYTES:
        raise HeadError(f"the root is not {HASH_BYTES} bytes of base64")
    return Head(origin, int(size), decoded)


def _read_signature(line: str) -> tuple[str, bytes]:
    name, _, encoded = line.removeprefix(_DASH).partition(" ")
    raw = from_base64(encoded)
    is_named = bool(name) and "+" not in name and name.split() == [name]
    if not line.startswith(_DASH) or not is_named or raw is None or len(raw) <= KEY_ID_BYTES:
        raise HeadError("a signature line is malformed")
    return name, raw


def from_base64(text: str) -> bytes | None:
    """Decode canonical base64. Return None for any other text."""
    try:
        raw = b64decode(text, validate=True)
    except binascii.Error, ValueError:
        return None
    return raw if b64encode(raw).decode() == text else None


def is_valid_signature(key: bytes, text: str, signature: bytes) -> bool:
    """Return True if `signature` is the Ed25519 signature of `key` over `text`."""
    if len(signature) != SIGNATURE_BYTES:
        return False
    try:
        VerifyKey(key).verify(text.encode(), signature)
    except BadSignatureError:
        return False
    return True
