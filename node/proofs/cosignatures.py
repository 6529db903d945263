"""Makes and verifies the cosignatures of witnesses (C2SP `tlog-cosignature`, Ed25519).

A cosignature is one more signature line of a signed head. It states that the head was the largest
that the witness had seen at that time, and that it extends every head the witness cosigned before.
Public keys are exchanged as verifier keys, or vkeys (C2SP `signed-note`):

    <name>+<key id in hex>+<base64 of the signature type and the public key>
"""

from base64 import b64encode
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from nacl.signing import SigningKey

from bitnexus.consensus.block import MAX_TIMESTAMP_US, SIGNATURE_BYTES
from bitnexus.node.proofs.signed_head import (
    ED25519,
    KEY_ID_BYTES,
    HeadError,
    SignedHead,
    from_base64,
    is_valid_signature,
    key_id,
    signature_line,
)

COSIGNATURE: Final = b"\x04"
"""The signed-note signature type for timestamped Ed25519 cosignatures."""
MAX_NAME_CHARACTERS: Final = 255
MAX_WITNESSES: Final = 16
"""The limit on the witnesses of a node or of a policy."""

_KINDS: Final = {ED25519: "a log", COSIGNATURE: "a witness"}
_PUBLIC_KEY_BYTES: Final = 32
_TIMESTAMP_BYTES: Final = 8
_MAX_TIMESTAMP_S: Final = (1 << 63) - 1


@dataclass(frozen=True, slots=True)
class VerifierKey:
    """The named public key of a witness or, with the kind ED25519, of a log. `str` is its vkey."""

    name: str
    public_key: bytes
    kind: bytes = COSIGNATURE

    def __post_init__(self) -> None:
        """Raise ValueError if signed notes do not allow the name."""
        name = self.name
        is_valid = name.isprintable() and not {" ", "+"} & set(name)
        if not is_valid or not 0 < len(name) <= MAX_NAME_CHARACTERS:
            raise ValueError(
                f"a key's name must be 1 to {MAX_NAME_CHARACTERS} printable characters without "
                "spaces or +, such as auditor.example/witness"
            )

    @property
    def id(self) -> bytes:
        """The 4-byte key id that starts each signature of this key."""
        return key_id(self.name, self.public_key, self.kind)

    def __str__(self) -> str:
        return f"{self.name}+{self.id.hex()}+{b64encode(self.kind + self.public_key).decode()}"


@dataclass(frozen=True, slots=True)
class Cosignature:
    """A verified cosignature."""

    witness: VerifierKey
    timestamp_s: int
    """The witness's clock when it signed, in Unix seconds."""
    line: str
    """The signature line, with its newline."""

    @property
    def timestamp_us(self) -> int:
        """The time in microseconds, limited to the range that can be shown as a date."""
        return min(self.timestamp_s * 1_000_000, MAX_TIMESTAMP_US)


def parse_vkey(text: str, kind: bytes = COSIGNATURE) -> VerifierKey:
    """Parse the vkey of a witness, or of a log if `kind` is ED25519. Raises ValueError."""
    name, _, rest = text.partition("+")
    stated_id, _, encoded = rest.partition("+")
    raw = from_base64(encoded)
    if not raw:
        raise ValueError("is not a verifier key: expected NAME+KEYID+BASE64")
    if raw[:1] != kind or len(raw) != 1 + _PUBLIC_KEY_BYTES:
        raise ValueError(
            f"is not the Ed25519 key of {_KINDS[kind]}: expected signature type {kind[0]} and "
            f"{_PUBLIC_KEY_BYTES} bytes, but found type {raw[0]} and {len(raw) - 1} bytes"
        )
    try:
        key = VerifierKey(name, raw[1:], kind)
    except ValueError as error:
        raise ValueError(f"is not a verifier key: {error}") from None
    if stated_id != key.id.hex():
        raise ValueError("is not a verifier key: its key id does not match its name and key")
    return key


def cosign(text: str, *, name: str, key: SigningKey, timestamp_s: int) -> str:
    """Return the cosignature line for the text of a head (`SignedHead.text`)."""
    signature = key.sign(_message(text, timestamp_s).encode()).signature
    own_id = key_id(name, bytes(key.verify_key), COSIGNATURE)
    return signature_line(name, own_id + timestamp_s.to_bytes(_TIMESTAMP_BYTES) + signature)


def verify_cosignatures(
    signed: SignedHead, witnesses: Iterable[VerifierKey]
) -> tuple[Cosignature, ...]:
    """Return one cosignature for each of `witnesses` that cosigned the head.

    Unknown keys are ignored. Raises HeadError if a cosignature of a listed witness is invalid.
    """
    known = {(one.name, one.id): one for one in witnesses}
    # The signed message omits the name, so one public key under two names is one witness.
    found: dict[bytes, Cosignature] = {}
    for name, raw in dict.fromkeys(signed.signatures):
        witness = known.get((name, raw[:KEY_ID_BYTES]))
        if witness is None:
            continue
        end = KEY_ID_BYTES + _TIMESTAMP_BYTES
        timestamp_s, signature = int.from_bytes(raw[KEY_ID_BYTES:end]), raw[end:]
        message = _message(signed.text, timestamp_s)
        is_formed = len(signature) == SIGNATURE_BYTES and timestamp_s <= _MAX_TIMESTAMP_S
        if not is_formed or not is_valid_signature(witness.public_key, message, signature):
            raise HeadError(f"the cosignature of {name} is invalid")
        cosignature = Cosignature(witness, timestamp_s, signature_line(name, raw))
        found.setdefault(witness.public_key, cosignature)
    return tuple(found.values())


def _message(text: str, timestamp_s: int) -> str:
    return f"cosignature/v1\ntime {timestamp_s}\n{text}"
