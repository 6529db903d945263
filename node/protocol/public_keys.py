"""Parses a public key that a user supplies: raw, in hex, or as a KMS exports it (RFC 8410).

A SubjectPublicKeyInfo of Ed25519 is a fixed prefix and the key, so no ASN.1 parser is
needed. Errors never quote the value, because it may be a private key.
"""

import re
from base64 import b64decode
from contextlib import suppress
from typing import Final

KEY_BYTES: Final = 32
MAX_TEXT_BYTES: Final = 8_192
_DER_PREFIX: Final = bytes.fromhex("302a300506032b6570032100")
_OTHER_ALGORITHMS: Final = {
    "RSA": bytes.fromhex("06092a864886f70d010101"),
    "ECDSA": bytes.fromhex("06072a8648ce3d0201"),
    "X25519": bytes.fromhex("302a300506032b656e032100"),
}
"""The bytes that identify an algorithm in DER, for error messages."""
_PEM: Final = re.compile(r"-----BEGIN PUBLIC KEY-----([^-]*)-----END PUBLIC KEY-----")


def to_public_key(value: object) -> bytes:
    """Return the 32 bytes of a key in raw form, hex, PEM, DER or base64 DER. Raises ValueError."""
    if isinstance(value, bytes) and len(value) == KEY_BYTES:
        return value
    if isinstance(value, bytes | str) and len(value) <= MAX_TEXT_BYTES:
        der = _decoded(value)
        if der[:-KEY_BYTES] == _DER_PREFIX:
            return der[-KEY_BYTES:]
        if len(der) == KEY_BYTES:
            return der
        for name, marker in _OTHER_ALGORITHMS.items():
            if marker in der:
                raise ValueError(f"must be an Ed25519 public key, but it is an {name} key")
    raise ValueError("must be a public key of 64 hex digits or 32 bytes, or in PEM or DER")


def _decoded(value: str | bytes) -> bytes:
    """Remove the text encoding of a key. Returns no bytes if the text has no known encoding."""
    if isinstance(value, bytes):
        try:
            # Windows PowerShell writes redirected output in UTF-16.
            text = value.decode("utf-16" if value.startswith(b"\xff\xfe") else "utf-8-sig")
        except UnicodeError:
            return value
        if text.startswith("0*0"):  # DER that happens to be valid UTF-8
            return value
    else:
        text = value
    if "PRIVATE KEY-----" in text:
        raise ValueError("is a private key. Pass its public key")
    if len(bodies := _PEM.findall(text)) > 1:
        raise ValueError(f"must be one public key, but it contains {len(bodies)}")
    with suppress(ValueError):
        return bytes.fromhex(text)
    with suppress(ValueError):
        der = b64decode("".join((bodies[0] if bodies else text).split()), validate=True)
        if len(der) != KEY_BYTES:  # 32 bytes in base64 are often a secret
            return der
    return b""
