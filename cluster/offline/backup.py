"""Creates and checks backups. A backup is a directory with the committed blocks of one chain.

    chain/data.mdb   the blocks, as an ordinary chain store, without votes or private keys
    genesis.json     taken from block 0, so that `verify` and `export` work on a backup
    manifest.json    the cluster, the last block, and the size and SHA-256 of both other files

A backup's format is that of its chain, so a release that cannot read the blocks refuses the backup.
The manifest is written last. Blocks are copied and verified one by one instead of with LMDB's copy
function. This leaves out votes and the uncommitted tail, and avoids a long read transaction that
would keep a running node from reusing pages.
"""

import hashlib
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final

import msgspec

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.offline.chain_builder import ChainBuilder, ChainEnd, roster_of
from bitnexus.cluster.offline.replay import DuplicateIdError, Replay
from bitnexus.cluster.output import warn
from bitnexus.consensus.block import FORMAT_VERSION, MAX_CHAIN_FORMAT, Block
from bitnexus.consensus.membership.members import dump_genesis, genesis_of
from bitnexus.node.config import CHAIN_DIRECTORY, GENESIS_FILE, NODE_FILE
from bitnexus.node.index.stored import open_index
from bitnexus.node.system.files.staged import staged_directory, write_atomically
from bitnexus.storage.chain.sealers import check_signed
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import IndexUnusableError, StoreMissingError
from bitnexus.storage.paths import exists

MANIFEST_FILE: Final = "manifest.json"
_DATA_FILE: Final = f"{CHAIN_DIRECTORY}/data.mdb"
_LOCK_FILE: Final = "lock.mdb"
_FILES: Final = (_DATA_FILE, GENESIS_FILE)
_CONTENTS: Final = frozenset(
    {CHAIN_DIRECTORY, f"{CHAIN_DIRECTORY}.new", GENESIS_FILE, MANIFEST_FILE}
)
MANIFEST_MISMATCH: Final = "the last block of the backup does not match its manifest"
LAST_PART: Final = CHAIN_DIRECTORY
"""The entry that is moved into place last. `verify` and restore reject a backup without it."""
_READ_BLOCKS: Final = 1_000
_READ_BYTES: Final = 4 << 20


class BackupError(Exception):
    """A directory is not a usable backup."""


class BackupFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A file in a backup, with its relative path, size and hex SHA-256."""

    name: str
    bytes: int
    sha256: str


class BackupManifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of manifest.json: a backup of blocks 0 to `through`. Hashes are in hex."""

    format: int
    cluster: str
    cluster_id: str
    incarnation: str
    through: int
    hash: str
    transactions: int
    created: str
    """The creation time in RFC 3339 format, from the local clock."""
    files: list[BackupFile]

    @property
    def head(self) -> ChainEnd:
        """The last block in the backup."""
        return ChainEnd(bytes.fromhex(self.cluster_id), self.through, bytes.fromhex(self.hash))


def is_backup(directory: Path) -> bool:
    """Return True if the directory has a manifest and no node configuration."""
    return exists(directory / MANIFEST_FILE) and not exists(directory / NODE_FILE)


def open_to_read(directory: Path) -> ChainStore:
    """Open the chain of a data directory or a backup read-only. Raises StorageError.

    A backup is opened without a lock file, because it has no writers and may be write-protected.
    """
    return ChainStore.open(
        directory / CHAIN_DIRECTORY, readonly=True, locked=not is_backup(directory)
    )


def head_at(chain: ChainStore, index: int) -> ChainEnd:
    """Return the `ChainEnd` for the block at `index`. Raises StorageError."""
    return ChainEnd(chain.cluster_id, index, chain.header(index).hash)


def committed_index(chain: ChainStore, data_dir: Path) -> int:
    """Return the highest block index that a data directory shows to be committed.

    The hard state has the commit index as of the last save. The lookup index may be further ahead,
    and it contains only committed blocks. A starting node uses the same rule.

    Raises:
        StorageError: the chain or the index cannot be read.
    """
    known = chain.hard_state.commit_index
    try:
        index = open_index(data_dir, cluster_id=chain.cluster_id)
    except StoreMissingError, IndexUnusableError:
        return known  # the index is derived data, and the node will rebuild it
    with closing(index):
        applied, applied_hash = index.applied_index, index.applied_hash
    is_of_chain = 0 <= applied <= chain.last_index and chain.header(applied).hash == applied_hash
    return max(known, applied) if is_of_chain else known


def blocks_through(chain: ChainStore, first: int, last: int) -> Iterator[Block]:
    """Yield the stored blocks `first` to `last`, verifying each signature.

    Raises:
        DamagedBlockError, StorageError: a block cannot be read.
    """
    for block in read_through(chain, first, last):
        check_signed(block)
        yield block


def read_through(chain: ChainStore, first: int, last: int) -> Iterator[Block]:
    """Yield the blocks `first` to `last`. A read-only store does not verify their signatures."""
    while first <= last:
        count = min(_READ_BLOCKS, last - first + 1)
        blocks = chain.blocks(first, max_blocks=count, max_bytes=_READ_BYTES)
        assert blocks, "committed blocks must exist"
        yield from blocks
        first += len(blocks)


def make_backup(
    chain: ChainStore,
    head: ChainEnd,
    output: Path,
    *,
    created: str,
    on_block: Callable[[int], None],
    on_duplicate: Callable[[DuplicateIdError], None] = lambda _: None,
) -> BackupManifest:
    """Back up `chain` through `head`, calling `on_block` with each block index.

    A reused id does not prevent the backup. The first reused id is passed to `on_duplicate`.

    Raises:
        TargetExistsError: `output` exists and is not empty.
        DataFolderInUseError: another process is writing to `output`.
        ChainRefusedError, StorageError: a block is invalid, or cannot be read or saved.
        OSError: the directory cannot be written.
    """
    replay = Replay(reread=chain.block, allows_duplicates=True)
    with staged_directory(output, contents=_CONTENTS, last=LAST_PART) as building:
        with closing(ChainBuilder(building / CHAIN_DIRECTORY, head, replay=replay)) as builder:
            for block in read_through(chain, 0, head.index):
                builder.add(block)
                on_block(block.index)
            builder.finish()
        (building / CHAIN_DIRECTORY / _LOCK_FILE).unlink()
        made = ChainStore.open(building / CHAIN_DIRECTORY, readonly=True, locked=False)
        with closing(made):
            genesis, incarnation = genesis_of(made.block(0)), roster_of(made).incarnation
        write_atomically(building / GENESIS_FILE, dump_genesis(genesis))
        manifest = BackupManifest(
            format=replay.chain_format,
            cluster=genesis.name,
            cluster_id=head.cluster_id.hex(),
            incarnation=incarnation.hex(),
            through=head.index,
            hash=head.hash.hex(),
            transactions=builder.auditor.transactions,
            created=created,
            files=[_measure(building, name) for name in _FILES],
        )
        text = msgspec.json.format(msgspec.json.encode(manifest), indent=2)
        write_atomically(building / MANIFEST_FILE, f"{text.decode()}\n")
    if replay.duplicate is not None:
        on_duplicate(replay.duplicate)
    return manifest


def check_backup(directory: Path) -> BackupManifest:
    """Read a backup's manifest and verify the size and checksum of each file.

    The blocks themselves are verified later, by `ChainBuilder`.

    Raises:
        BackupError: the directory is not a backup, has an unsupported format or was modified.
        OSError: a file cannot be read.
    """
    try:
        manifest = msgspec.json.decode(
            (directory / MANIFEST_FILE).read_bytes(), type=BackupManifest
        )
        head = manifest.head
    except FileNotFoundError as error:
        raise BackupError(f"{directory} is not a backup: it has no {MANIFEST_FILE}") from error
    except ValueError as error:
        raise BackupError(f"{directory / MANIFEST_FILE}: {error}") from error
    if not FORMAT_VERSION <= manifest.format <= MAX_CHAIN_FORMAT:
        detail = f"backup format {manifest.format} is not supported (at most {MAX_CHAIN_FORMAT})"
        raise BackupError(f"{directory / MANIFEST_FILE}: {detail}")
    if head.index < 0 or sorted(_FILES) != sorted(file.name for file in manifest.files):
        raise BackupError(f"{directory / MANIFEST_FILE}: invalid last block index or file list")
    for expected in manifest.files:
        try:
            found = _measure(directory, expected.name)
        except FileNotFoundError as error:
            raise BackupError(f"{directory / expected.name} is missing") from error
        if found != expected:
            detail = f"has {found.bytes} bytes and SHA-256 {found.sha256}"
            listed = f"the manifest lists {expected.bytes} bytes and {expected.sha256}"
            raise BackupError(f"{directory / expected.name} {detail}, but {listed}")
    return manifest


@contextmanager
def chain_in(data_dir: Path) -> Iterator[ChainStore]:
    """Open the chain of a data directory or a backup read-only. Raises CommandError."""
    try:
        chain = open_to_read(data_dir)
    except StoreMissingError as error:
        raise CommandError(f"{data_dir} contains no chain", ExitCode.CONFIG) from error
    with closing(chain):
        yield chain


def warn_of_duplicate(error: DuplicateIdError) -> None:
    """Warn that the copied chain contains a transaction id twice."""
    warn(
        f"block {error.index}: {error}. The copy is complete, but it fails `bitnexus verify`, and"
        " no node can be restored from it"
    )


def _measure(directory: Path, name: str) -> BackupFile:
    with (directory / name).open("rb") as file:
        digest = hashlib.file_digest(file, "sha256")
        return BackupFile(name, file.tell(), digest.hexdigest())
