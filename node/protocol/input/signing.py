"""Signers, and the signatures of a request in their JSON form, for the API, clients and `Node`."""

import os
import re
import stat
from binascii import a2b_base64, b2a_base64
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final, Protocol, Self

lazy from nacl.signing import SigningKey

from bitnexus.consensus.accounts.operations import SIGNATURE_BYTES, Signature
from bitnexus.consensus.accounts.signatures import signatures_of, signed_bytes, with_signatures
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.protocol.json_types import NewSignature
from bitnexus.node.protocol.public_keys import to_public_key

_SEED_BYTES: Final = 32
_PKCS8_START: Final = bytes.fromhex("302e020100300506032b657004220420")
"""The DER that precedes the seed of an Ed25519 key (RFC 8410, section 7)."""
_PEM_FORM: Final = b"-----BEGIN PRIVATE KEY-----\n%b-----END PRIVATE KEY-----\n"
_PEM: Final = re.compile(_PEM_FORM.replace(b"\n%b", rb"([\w+/=\s]+)").strip())
_PUBLIC_KEY: Final = re.compile(rb"BEGIN PUBLIC KEY|\Assh-ed25519 ")
_MAX_FILE_BYTES: Final = 4096


class Signer(Protocol):
    """An Ed25519 key that signs requests, such as a key file or a key in an HSM or a KMS."""

    @property
    def public_key(self) -> bytes | str:
        """The public key, as 32 bytes, 64 hex digits, PEM or DER."""

    def sign(self, message: bytes, /) -> bytes:
        """Return the 64-byte signature. This runs on worker threads, so it may block."""


type SignerLike = Signer | Iterable[Signer] | None
type KeyedSigners = dict[bytes, Signer]
"""Signers by their public key, which is read only once."""


class FileSigner:
    """A signer whose key is an unencrypted PKCS#8 PEM file. `public_key` is in hex."""

    def __init__(self, file: str | os.PathLike[str]) -> None:
        """Read a key file. Raises OSError, or ValueError if it is invalid or world-accessible."""
        with open(file, "rb") as stream:  # noqa: PTH123 - pathlib is slow to import
            seed = seed_in(content := stream.read(_MAX_FILE_BYTES))
            mode = os.fstat(stream.fileno()).st_mode
        if seed is None and _PUBLIC_KEY.search(content):
            raise ValueError(f"{file} contains a public key. Pass the file with the private key")
        if seed is None:
            raise ValueError(f"{file} is not an unencrypted Ed25519 private key in PKCS#8 PEM")
        if os.name == "posix" and mode & stat.S_IRWXO:
            raise ValueError(f"{file} is accessible to all users: run chmod 600 on it")
        self._key = SigningKey(seed)
        self.public_key = bytes(self._key.verify_key).hex()

    @classmethod
    def create(cls, file: str | os.PathLike[str]) -> Self:
        """Generate a key in a new file with mode 0600. Raises OSError, such as FileExistsError."""
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as stream:
            stream.write(new_key_file())
            stream.flush()
            os.fsync(stream.fileno())
        return cls(file)

    def sign(self, message: bytes, /) -> bytes:
        """Return the Ed25519 signature of a message."""
        return self._key.sign(message).signature


def new_key_file() -> bytes:
    """Generate a key, and return the content of its file."""
    return _PEM_FORM % b2a_base64(_PKCS8_START + os.urandom(_SEED_BYTES))


def seed_in(content: bytes) -> bytes | None:
    """Return the seed of an unencrypted Ed25519 key in PKCS#8 PEM, or None for other content."""
    found, der = _PEM.search(content), b""
    with suppress(ValueError):
        der = a2b_base64(found[1]) if found else b""
    return der[-_SEED_BYTES:] if der[:-_SEED_BYTES] == _PKCS8_START else None


def keyed_signers(given: SignerLike) -> KeyedSigners:
    """Validate the `signer` argument. Raises TypeError or ValueError."""
    if given is None:
        return {}
    signers: KeyedSigners = {}
    for one in (
        given if isinstance(given, Iterable) and not isinstance(given, str | bytes) else [given]
    ):
        key = getattr(one, "public_key", None)
        if key is None or not callable(getattr(one, "sign", None)):
            detail = "must have `public_key` and `sign(bytes)`, like FileSigner(path)"
            raise TypeError(f"a signer {detail}, but it is a {type(one).__name__}")
        try:
            signers[to_public_key(key)] = one
        except ValueError as error:
            raise ValueError(f"a signer's public_key {error}") from None
    return signers


def sign_all(cluster_id: bytes, raws: Iterable[bytes], signers: KeyedSigners) -> list[bytes]:
    """Add each signer's signature to each transaction. Raises InvalidTransactionError.

    An exception from a signer propagates unchanged.
    """
    signed = []
    for raw in raws:
        message = signed_bytes(cluster_id, raw)
        signatures = [_signature(key, signer.sign(message)) for key, signer in signers.items()]
        signed.append(with_signatures(raw, signatures))
    return signed


def _signature(key: bytes, returned: object) -> Signature:
    if not isinstance(returned, bytes) or len(returned) != SIGNATURE_BYTES:
        detail = f"the signer {key.hex()} must return {SIGNATURE_BYTES} bytes, not {returned!r:.60}"
        raise InvalidTransactionError("signatures", detail)
    return Signature(key, returned)


def attach_signatures(raw: bytes, given: Sequence[NewSignature], *, has_id: bool) -> bytes:
    """Add a request's `signatures` without verifying them. Raises InvalidTransactionError."""
    if not has_id:
        detail = "is missing. A signature covers the id, so a signed request needs an `id`"
        raise InvalidTransactionError("id", detail)
    try:
        signatures = [
            Signature(to_public_key(one.key), bytes.fromhex(one.signature)) for one in given
        ]
    except AttributeError, TypeError, ValueError:
        detail = "must be a list of NewSignature, each with a key and a signature in hex"
        raise InvalidTransactionError("signatures", detail) from None
    if len({one.key for one in signatures}) < len(signatures):
        raise InvalidTransactionError("signatures", "must list each key only once")
    return with_signatures(raw, signatures)


def listed_signatures(raw: bytes) -> list[NewSignature]:
    """Return a transaction's signatures in their JSON form."""
    return [
        NewSignature(key=one.key.hex(), signature=one.signature.hex()) for one in signatures_of(raw)
    ]
