"""Parses and formats the Curve25519 keys of client-port clients, in Z85 (ZeroMQ RFC 32) or hex.

It uses only the standard library, so that loading a configuration does not import ZeroMQ.
"""

from __future__ import annotations

import base64
import re
from typing import Final

from bitnexus.node.protocol.public_keys import to_public_key

KEY_BYTES: Final = 32

_LOWER: Final = "abcdefghijklmnopqrstuvwxyz"
_UPPER: Final = _LOWER.upper()
_Z85: Final = "0123456789" + _LOWER + _UPPER + ".-:+=^!/*?&<>()[]{}@%$#"
_B85: Final = "0123456789" + _UPPER + _LOWER + "!#$%&()*+-;<=>?@^_`{|}~"
_TO_B85: Final = str.maketrans(_Z85, _B85)
_TO_Z85: Final = str.maketrans(_B85, _Z85)
_HEX: Final = re.compile("[0-9a-fA-F]{64}")
_Z85_CHARACTERS: Final = 40
_EXPORTED: Final = ("-----BEGIN ", "MCowBQYDK2V")
"""The beginnings of a key in PEM and in base64 DER."""


def parse_key(text: str) -> bytes:
    """Decode a 32-byte key from Z85 or hex. Raises ValueError."""
    if _HEX.fullmatch(text):
        return bytes.fromhex(text)
    if len(text) == _Z85_CHARACTERS and set(text) <= set(_Z85):
        # Z85 is Base85 with another alphabet. A group above 2^32 raises ValueError.
        return base64.b85decode(text.translate(_TO_B85))
    raise ValueError("is not a key: expected 40 Z85 characters or 64 hex digits")


def parse_client_key(text: str) -> bytes:
    """Decode a client's public key from Z85, hex, PEM or base64 DER. Raises ValueError."""
    return to_public_key(text, "X25519") if text.lstrip().startswith(_EXPORTED) else parse_key(text)


def key_text(key: bytes) -> str:
    """Encode a key in Z85."""
    assert len(key) == KEY_BYTES
    return base64.b85encode(key).decode("ascii").translate(_TO_Z85)
