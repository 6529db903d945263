"""A witness: its directory, and the decision whether to cosign a head.

    witness.toml                  the witness's name, and the vkeys of the logs that it follows
    witness.key                   the secret key
    <origin hash>.checkpoint      a log's latest cosigned head
    <origin hash>.fork.json       the first evidence that the log has forked

Only heads with a valid signature of a listed key are stored, without their other signatures, and
each log has at most these two files. A client therefore cannot fill the disk.

`add_checkpoint` checks and saves without yielding, so that concurrent requests on one event loop
cannot roll the latest head back. The directory's lock excludes a second process.
"""

import time
from collections.abc import Callable
from hashlib import sha256
from http import HTTPStatus
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from bitnexus.consensus.merkle import EMPTY_ROOT, verify_consistency
from bitnexus.node.config import ConfigError, error_in, read_toml
from bitnexus.node.keys.identity import load_identity
from bitnexus.node.proofs.cosignatures import VerifierKey, cosign, parse_vkey, verify_cosignatures
from bitnexus.node.proofs.signed_head import (
    ED25519,
    KEY_ID_BYTES,
    Head,
    HeadError,
    SignedHead,
    parse_head,
    signature_line,
)
from bitnexus.node.proofs.witness.protocol import (
    FORK_FORMAT,
    SIZE_TYPE,
    Fork,
    Submission,
    decode_submission,
)
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.node.system.log import get_logger
from bitnexus.storage.paths import exists

SETTINGS_FILE: Final = "witness.toml"
KEY_FILE: Final = "witness.key"
RENEW_S: Final = 300
"""The age at which a resubmitted head replaces the cosignature that the witness serves.

C2SP tlog-witness allows a delay of one hour. Saving every cosignature would let anyone who replays
a head force a disk write.
"""

_log = get_logger("witness")


class Response(NamedTuple):
    """The response to a request."""

    status: HTTPStatus
    text: str
    content_type: str = "text/plain; charset=utf-8"


class _Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: str
    log_keys: tuple[str, ...]


class Witness:
    """A witness's key, logs and latest heads. Hold the directory's lock to add checkpoints."""

    def __init__(self, directory: Path, *, wall_s: Callable[[], float] = time.time) -> None:
        """Load the directory. Raises ConfigError or IdentityError."""
        file = directory / SETTINGS_FILE
        try:
            settings = msgspec.convert(read_toml(file), _Settings)
        except msgspec.ValidationError as error:
            found = error_in(error, file)
            detail = found.detail.replace("node setting", "witness setting")
            raise ConfigError(file=file, key=found.key, detail=detail) from error
        identity = load_identity(directory / KEY_FILE)
        try:
            self.key = VerifierKey(settings.name, identity.public_key)
        except ValueError as error:
            raise ConfigError(file=file, key="name", detail=str(error)) from error
        self.logs: dict[str, list[VerifierKey]] = {}
        """The trusted keys by origin. A log's origin is the name of its keys."""
        for text in settings.log_keys:
            try:
                key = parse_vkey(text, ED25519)
            except ValueError as error:
                raise ConfigError(file=file, key="log_keys", detail=f"{text!r} {error}") from error
            self.logs.setdefault(key.name, []).append(key)
        self._directory = directory
        self._signing_key = identity.signing_key
        self._wall_s = wall_s
        self.latest = {origin: one for origin in self.logs if (one := self._load(origin))}
        """The latest cosigned head by origin."""

    def fork_file(self, origin: str) -> Path:
        """Return the path of a log's fork evidence, which exists only after a fork."""
        return self._directory / f"{origin_hash(origin)}.fork.json"

    def add_checkpoint(self, body: bytes) -> Response:
        """Respond to an `add-checkpoint` request.

        Raises OSError if a save fails. The caller must then stop, because the file's state is
        unknown.
        """
        try:
            submission = decode_submission(body)
        except ValueError as error:
            return Response(HTTPStatus.BAD_REQUEST, f"malformed request: {error}\n")
        signed, head = submission.signed, submission.signed.head
        if head.origin not in self.logs:
            return Response(HTTPStatus.NOT_FOUND, "this witness does not follow that origin\n")
        try:
            signed.verify(key.public_key for key in self.logs[head.origin])
        except HeadError as error:
            return Response(HTTPStatus.FORBIDDEN, f"{error}\n")
        latest = self.latest.get(head.origin)
        old = Head(head.origin, 0, EMPTY_ROOT) if latest is None else latest.head
        if latest is not None and old.size == head.size and old.root != head.root:
            self._keep_fork(latest, signed)
        if (refusal := _refusal(submission, old)) is not None:
            return refusal
        now_s = int(self._wall_s())
        line = cosign(signed.text, name=self.key.name, key=self._signing_key, timestamp_s=now_s)
        if latest is None or head != old or not self._is_recent(latest, now_s):
            note = self._trusted_note(signed) + line
            write_atomically(self._head_file(head.origin), note)
            self.latest[head.origin] = parse_head(note)
        return Response(HTTPStatus.OK, line)

    def _is_recent(self, latest: SignedHead, now_s: int) -> bool:
        (own,) = verify_cosignatures(latest, [self.key])
        return 0 <= now_s - own.timestamp_us // 1_000_000 < RENEW_S

    def _keep_fork(self, latest: SignedHead, other: SignedHead) -> None:
        file = self.fork_file(other.head.origin)
        if not exists(file):
            fork = Fork(FORK_FORMAT, (latest.note, self._trusted_note(other)))
            write_atomically(file, msgspec.json.encode(fork).decode() + "\n")
            _log.error("fork", origin=other.head.origin, size=other.head.size, evidence=str(file))

    def _trusted_note(self, signed: SignedHead) -> str:
        """Return a verified head with only the signatures of the log's listed keys."""
        known = {(key.name, key.id) for key in self.logs[signed.head.origin]}
        lines = {
            raw[:KEY_ID_BYTES]: signature_line(name, raw)
            for name, raw in signed.signatures
            if (name, raw[:KEY_ID_BYTES]) in known
        }
        return f"{signed.text}\n{''.join(lines.values())}"

    def _head_file(self, origin: str) -> Path:
        return self._directory / f"{origin_hash(origin)}.checkpoint"

    def _load(self, origin: str) -> SignedHead | None:
        """Load a log's latest head. The witness's own cosignature detects damage to the file."""
        file = self._head_file(origin)
        try:
            signed = parse_head(file.read_bytes().decode())
            is_own = signed.head.origin == origin and verify_cosignatures(signed, [self.key])
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            detail = f"cannot load the latest head: {error}"
            raise ConfigError(file=file, key="", detail=detail) from error
        if not is_own:
            detail = f"is not a head of {origin} that was cosigned with this name and key"
            raise ConfigError(file=file, key="", detail=detail)
        return signed


def origin_hash(origin: str) -> str:
    """Return the hash that identifies a log in URLs and file names."""
    return sha256(origin.encode()).hexdigest()


def _refusal(submission: Submission, old: Head) -> Response | None:
    """Return the error response unless the submitted head extends `old`."""
    head = submission.signed.head
    if submission.old_size > head.size:
        return Response(HTTPStatus.BAD_REQUEST, "the old size exceeds the size of the head\n")
    if submission.old_size != old.size:
        return Response(HTTPStatus.CONFLICT, f"{old.size}\n", SIZE_TYPE)
    if not verify_consistency(
        old_size=old.size,
        new_size=head.size,
        old_root=old.root,
        new_root=head.root,
        proof=submission.proof,
    ):
        detail = f"the head is not proved to extend the cosigned head of size {old.size}\n"
        return Response(HTTPStatus.UNPROCESSABLE_ENTITY, detail)
    return None
