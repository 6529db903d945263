"""A node's identity: one Ed25519 key that signs blocks and authenticates peer connections.

`identity.key` contains the 32-byte seed in lower-case hex and a newline, readable only by its
owner. The CURVE keys are derived from it with libsodium's birational map, so the genesis file needs
only one key per member.
"""

import contextlib
import os
import re
import stat
from dataclasses import dataclass, field
from hashlib import blake2b
from pathlib import Path
from typing import Final

import nacl.exceptions
from nacl.signing import SigningKey, VerifyKey
lazy from zmq.utils import z85

from bitnexus.node.protocol.input.signing import seed_in
from bitnexus.node.system.files.directory_sync import sync_directory

_OWNER_ONLY: Final = 0o600
_CONTENT: Final = re.compile(rb"([0-9a-f]{64})\n")
_MAX_FILE_BYTES: Final = 4096
_INDEX_PURPOSE: Final = b"bitnexus index"


class IdentityError(Exception):
    """An identity file or a member's key is unusable."""


@dataclass(frozen=True, slots=True)
class Identity:
    """A node's keys. `repr` omits the secret keys."""

    signing_key: SigningKey = field(repr=False)
    public_key: bytes
    """32 bytes: the member id, and the `sealer` of this member's blocks."""
    curve_public_z85: bytes
    curve_secret_z85: bytes = field(repr=False)

    @classmethod
    def of(cls, signing_key: SigningKey) -> Identity:
        """Derive the identity from a signing key."""
        public_key = bytes(signing_key.verify_key)
        return cls(
            signing_key=signing_key,
            public_key=public_key,
            curve_public_z85=curve_public_z85(public_key),
            curve_secret_z85=_z85(bytes(signing_key.to_curve25519_private_key())),
        )

    @property
    def index_secret(self) -> bytes:
        """The secret that authenticates this node's index, derived one-way from the signing key."""
        return blake2b(key=bytes(self.signing_key), digest_size=32, person=_INDEX_PURPOSE).digest()


def create_identity(path: Path) -> Identity:
    """Generate a key and save it durably at `path`, with the marker file for `is_unused`.

    Raises IdentityError if the file cannot be written or already exists. An existing key is never
    overwritten, because the cluster would lose that member.
    """
    identity = create_key(path)
    _mark_unused(path, identity.public_key)
    return identity


def create_key(path: Path) -> Identity:
    """Generate a key and save it durably in a new file. Raises IdentityError."""
    signing_key = SigningKey.generate()
    try:
        _save_new(path, bytes(signing_key).hex().encode() + b"\n")
    except FileExistsError as error:
        raise IdentityError(f"{path}: an identity already exists") from error
    except OSError as error:
        raise IdentityError(f"{path}: cannot write the identity: {error.strerror}") from error
    return Identity.of(signing_key)


def is_unused(path: Path) -> bool:
    """Return whether no node has run with the key at `path`. Raises IdentityError.

    A member that lost its disk could vote twice in one term, so only an unused key may start a new
    chain. The marker file contains the public key, which detects an old key copied over a new one.
    """
    file = unused_file(path)
    try:
        text = file.read_bytes()
    except FileNotFoundError:
        return False
    except OSError as error:
        raise IdentityError(f"{file}: cannot be read: {error.strerror}") from error
    return text == unused_text(load_identity(path).public_key)


def mark_used(path: Path) -> None:
    """Durably mark the key at `path` as used. Raises IdentityError."""
    try:
        unused_file(path).unlink(missing_ok=True)
        sync_directory(path.parent)
    except OSError as error:
        raise IdentityError(f"{path}: cannot be marked as used: {error.strerror}") from error


def load_identity(path: Path) -> Identity:
    """Load the key at `path`. A recovery key may also be a PEM file of `bitnexus key new`.

    Raises IdentityError if the file is missing, malformed or accessible to other users. Group
    access is allowed in a setgid directory, because Kubernetes sets both for `fsGroup`.
    """
    try:
        content = _load_private(path)
    except FileNotFoundError as error:
        raise IdentityError(
            f"{path}: cannot read the identity: {error.strerror}. If the key is lost, replace "
            "the node with a new member (see docs/operate/members.md)"
        ) from error
    except OSError as error:
        raise IdentityError(f"{path}: cannot read the identity: {error.strerror}") from error
    match = _CONTENT.fullmatch(content)
    if (seed := bytes.fromhex(match[1].decode()) if match else seed_in(content)) is None:
        raise IdentityError(
            f"{path}: not an identity: expected 64 lower-case hex digits and a newline, "
            "or an Ed25519 private key in PKCS#8 PEM"
        )
    return Identity.of(SigningKey(seed))


def curve_public_z85(public_key: bytes) -> bytes:
    """Return the Curve25519 form of an Ed25519 public key, in Z85 (40 bytes).

    Raises IdentityError if the bytes are not a valid public key.
    """
    try:
        point = VerifyKey(public_key).to_curve25519_public_key()
    except (nacl.exceptions.RuntimeError, nacl.exceptions.ValueError) as error:
        raise IdentityError(f"{public_key.hex()}: not an Ed25519 public key") from error
    return _z85(bytes(point))


def _mark_unused(path: Path, public_key: bytes) -> None:
    """Write the marker file of a new key. On failure, delete the key, which would be unusable."""
    unused_file(path).unlink(missing_ok=True)
    try:
        _save_new(unused_file(path), unused_text(public_key))
    except OSError as error:
        path.unlink()
        raise IdentityError(f"{path}: cannot write the identity: {error.strerror}") from error


def unused_file(path: Path) -> Path:
    """Return the path of the marker file that indicates an unused key."""
    return path.with_name(f"{path.name}.unused")


def unused_text(public_key: bytes) -> bytes:
    """Return the contents of the marker file for a key."""
    return (
        f"No node has run under the key {public_key.hex()} yet. "
        "The first one to run removes this file.\n"
    ).encode()


def _save_new(path: Path, content: bytes) -> None:
    """Create and fsync a file and its directory. Remove the file if that fails."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, _OWNER_ONLY)
    try:
        with os.fdopen(descriptor, "wb") as file:
            os.fchmod(file.fileno(), _OWNER_ONLY)  # the umask may have cleared the owner's bits
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        sync_directory(path.parent)
    except OSError:
        with contextlib.suppress(FileNotFoundError):
            path.unlink()
        raise


def _load_private(path: Path) -> bytes:
    """Read a regular file. Raises IdentityError if other users can access it."""
    # Without O_NONBLOCK, opening a named pipe would block forever.
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        mode = os.fstat(descriptor).st_mode
        if not stat.S_ISREG(mode):
            raise IdentityError(f"{path}: not a regular file")
        is_group_chosen = path.parent.stat().st_mode & stat.S_ISGID
        if mode & (stat.S_IRWXO if is_group_chosen else stat.S_IRWXO | stat.S_IRWXG):
            raise IdentityError(
                f"{path}: mode {stat.S_IMODE(mode):04o} exposes the key to other users; "
                "run chmod 600 on it"
            )
        return os.read(descriptor, _MAX_FILE_BYTES)
    finally:
        os.close(descriptor)


def _z85(key: bytes) -> bytes:
    return z85.encode(key)
