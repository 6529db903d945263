"""The account snapshot: a file with a copy of the account cache, from which a node starts warm.

The file begins with `MAGIC` and a random salt. Frames follow, with big-endian numbers:

    u8       the frame's kind: states of the newer or the older generation, or the `Coverage`
    u32      the size of the payload
    payload  a chunk of `AccountTable.chunks`, or msgpack
    8 bytes  a MAC of the frame's number, kind, size and payload (`storage.index.keyed_sums`)

The coverage is the last frame, so a truncated file is invalid. The MAC key derives from the node's
secret, the cluster id and the salt, so no frame is valid in another file. A payload is parsed only
after its MAC has been verified.
"""

import os
from contextlib import suppress
from hmac import compare_digest
from itertools import count
from pathlib import Path
from struct import Struct
from typing import Final

import msgspec

from bitnexus.consensus.accounts.table import CHUNK_BYTES, AccountTable
from bitnexus.storage.index.keyed_sums import SUM_BYTES, derive_key, keyed_sum

SNAPSHOT_FILE: Final = "accounts.snapshot"
"""The file's name in the index directory. Deleting the index deletes the snapshot too."""
MAGIC: Final = b"bitnexus-accounts/1\n"
_SALT_BYTES: Final = 16
_HEAD: Final = Struct(">BI")
_COVERAGE: Final = 2
"""The kind of the last frame. The kinds 0 and 1 are the numbers of the generations."""
_SYNC_FRAMES: Final = 8
"""The writer syncs after this many frames, because a large sync would delay the chain's saves."""


class InvalidSnapshotError(Exception):
    """The account snapshot cannot be used. The message states why."""


class Coverage(msgspec.Struct, frozen=True, array_like=True):
    """Which blocks a snapshot reflects.

    The cache changes while it is copied. An account that changed after block `first_index` may be
    missing, or have any of its states up to block `last_index`. All other states are current.
    """

    first_index: int
    last_index: int
    last_hash: bytes
    unscanned: int
    older_through: int
    """The last two fields are those of `node.member.books.CacheContents` at `first_index`."""


class SnapshotWriter:
    """Writes a snapshot under a temporary name. The methods block, and raise OSError."""

    def __init__(self, path: Path, *, secret: bytes, cluster_id: bytes) -> None:
        self._path, self._temporary = path, _temporary(path)
        self._salt = os.urandom(_SALT_BYTES)
        self._key = _key(secret, cluster_id, self._salt)
        self._frames = 0

    def write(self, kind: int, payload: bytes) -> None:
        """Append a frame, such as a chunk of the generation with the number `kind`."""
        frame = _HEAD.pack(kind, len(payload)) + payload
        with open(self._temporary, "ab" if self._frames else "wb", opener=_private) as file:
            if not self._frames:
                file.write(MAGIC + self._salt)
            file.writelines((frame, _mac(self._key, self._frames, frame)))
            self._frames += 1
            if kind == _COVERAGE or self._frames % _SYNC_FRAMES == 0:
                file.flush()
                os.fsync(file.fileno())

    def finish(self, coverage: Coverage) -> None:
        """Replace the previous snapshot. A power failure may undo this, which is harmless."""
        self.write(_COVERAGE, msgspec.msgpack.encode(coverage))
        self._temporary.replace(self._path)

    def close(self) -> None:
        """Delete an unfinished file, if the disk allows it."""
        with suppress(OSError):
            self._temporary.unlink()


def read_snapshot(
    path: Path, *, secret: bytes, cluster_id: bytes
) -> tuple[tuple[AccountTable, AccountTable], Coverage]:
    """Return the two generations and their coverage. Raises InvalidSnapshotError and OSError."""
    tables = AccountTable(), AccountTable()
    with path.open("rb") as file:
        if file.read(len(MAGIC)) != MAGIC:
            raise InvalidSnapshotError("the file has an unknown format")
        key = _key(secret, cluster_id, file.read(_SALT_BYTES))
        for number in count():
            if len(head := file.read(_HEAD.size)) < _HEAD.size:
                raise InvalidSnapshotError("the file is truncated")
            kind, size = _HEAD.unpack(head)
            payload = file.read(min(size, CHUNK_BYTES))
            if not compare_digest(file.read(SUM_BYTES), _mac(key, number, head + payload)):
                detail = "the file is damaged, or belongs to another node or cluster"
                raise InvalidSnapshotError(f"frame {number} fails authentication: {detail}")
            if kind == _COVERAGE:
                if file.read(1):
                    raise InvalidSnapshotError("the file has data after its last frame")
                return tables, msgspec.msgpack.decode(payload, type=Coverage)
            if not tables[kind].put_chunk(payload):
                raise InvalidSnapshotError("an account has an encoding of a later release")
    raise AssertionError("the frames are numbered without end")


def remove_snapshot(path: Path) -> None:
    """Delete the snapshot and an unfinished successor, if the disk allows it."""
    for file in (path, _temporary(path)):
        with suppress(OSError):
            file.unlink()


def _temporary(path: Path) -> Path:
    return path.with_name(f"{path.name}.new")


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def _key(secret: bytes, cluster_id: bytes, salt: bytes) -> bytes:
    return derive_key(secret, purpose=b"account snapshot", salt=cluster_id + salt)


def _mac(key: bytes, number: int, frame: bytes) -> bytes:
    return keyed_sum(key, number.to_bytes(8) + frame)
