"""Restores a chain from a backup, a backup repository or PostgreSQL.

These sources contain committed blocks but no votes. The chain therefore belongs to a new node with
a new key and name. It joins like any other node, but fetches only the newer blocks.
"""

import asyncio
import re
import shutil
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import aclosing, closing, contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Final

from bitnexus.cluster.errors import CommandError, ExitCode, exit_code_of, postgres_errors
from bitnexus.cluster.files import checked_location, naming
from bitnexus.cluster.offline.backup import (
    MANIFEST_MISMATCH,
    BackupError,
    BackupManifest,
    check_backup,
    head_at,
    open_to_read,
    read_through,
)
from bitnexus.cluster.offline.chain_builder import ChainBuilder, ChainEnd, ChainRefusedError
from bitnexus.cluster.offline.repository_source import RepositorySource
from bitnexus.cluster.output import counted, progress_bar, warn
from bitnexus.consensus.block import Block, InvalidBlockError
from bitnexus.consensus.membership.members import GenesisError
from bitnexus.node.config import CHAIN_DIRECTORY, INDEX_DIRECTORY, split_bucket
from bitnexus.node.index.jobs import extend_index
from bitnexus.node.index.workers import Workers
from bitnexus.node.recovery.repository.repository import SEGMENTS, open_repository
from bitnexus.node.system.files.staged import RESUMABLE
from bitnexus.storage.chain.rows import new_sum_key, sum_of
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError, DamagedStoreError, StorageError
from bitnexus.storage.lmdb.environment import has_environment
from bitnexus.storage.paths import exists
lazy from bitnexus.storage.postgres.compare import Difference
lazy from bitnexus.storage.postgres.read import StoredBlockError, open_checkpoints, stored_blocks
lazy from bitnexus.storage.postgres.schema import CheckpointSchemaError

CUT_FILE: Final = "cut-chain"
"""Has the hash of the block at which `node init --until` has cut the directory's chain."""
_SHOWN_CHANGES: Final = 10
_PASSING: Final = {ExitCode.DISK_FAILED, ExitCode.POSTGRES, ExitCode.REPOSITORY_UNAVAILABLE}
"""The failures whose cause is outside the restored blocks."""


@dataclass(frozen=True, slots=True)
class BackupSource:
    """A backup whose files match its manifest."""

    directory: Path
    manifest: BackupManifest

    @property
    def where(self) -> str:
        """The source's name in messages."""
        return str(self.directory)

    @property
    def head(self) -> ChainEnd:
        """The last block, according to the manifest."""
        return self.manifest.head

    @contextmanager
    def open(self) -> Iterator[ChainStore]:
        """Open the backup's chain. Raises ChainRefusedError if it differs from the manifest."""
        with closing(open_to_read(self.directory)) as chain:
            last = chain.last_index
            if head_at(chain, last) != self.head:
                raise ChainRefusedError(last, MANIFEST_MISMATCH)
            yield chain

    def hash_at(self, index: int) -> bytes:
        """Return the hash of a block up to `head`."""
        with self.open() as chain:
            return chain.header(index).hash

    def copy_to(self, builder: ChainBuilder, on_block: Callable[[int], None]) -> None:
        """Add the blocks of the backup that `builder` lacks."""
        with self.open() as chain:
            for block in read_through(chain, builder.auditor.next_index, self.head.index):
                builder.add(block)
                on_block(block.index)


@dataclass(frozen=True, slots=True)
class PostgresSource:
    """A restore source that reads PostgreSQL, up to the last block stored when it was opened."""

    dsn: str = field(repr=False)
    head: ChainEnd

    @property
    def where(self) -> str:
        """The source's name in messages. It omits the connection string and any password."""
        return "PostgreSQL"

    def hash_at(self, index: int) -> bytes | None:
        """Return the hash of a block up to `head`, or None if its row is missing."""

        async def read() -> bytes | None:
            async with await open_checkpoints(self.dsn) as store:
                return await store.block_hash(index)

        with postgres_errors():
            return asyncio.run(read())

    def copy_to(self, builder: ChainBuilder, on_block: Callable[[int], None]) -> None:
        """Add every block to `builder`, reading from one database snapshot.

        Blocks are rebuilt from the raw bytes of each transaction. A column that disagrees with
        those bytes causes a warning, not a failure.
        """
        changes: list[Difference] = []  # the first few
        count, first = 0, builder.auditor.next_index
        last_changes: dict[int, Difference] = {}  # by block, for the blocks that are not verified

        def note(change: Difference) -> None:
            nonlocal count
            count += 1
            if count <= _SHOWN_CHANGES:
                changes.append(change)
            last_changes[change.index] = change
            while (
                last_changes and (oldest := next(iter(last_changes))) < builder.auditor.next_index
            ):
                del last_changes[oldest]

        async def work() -> None:
            async with (
                await open_checkpoints(self.dsn) as store,
                aclosing(stored_blocks(store, through=self.head.index, on_change=note)) as blocks,
            ):
                try:
                    async for block in blocks:
                        if block.index >= first:
                            builder.add(block)
                            on_block(block.index)
                    builder.drain()
                except StoredBlockError as error:
                    builder.drain()  # an earlier invalid block is reported first
                    raise ChainRefusedError(error.index, error.what) from error

        try:
            with postgres_errors():
                asyncio.run(work())
        except ChainRefusedError as error:
            if (last := last_changes.get(error.index)) is None:
                raise
            row = f"transaction {last.position} (id {last.transaction_id})"
            detail = f"{error.what}; column {last.column} of {row} does not match its raw bytes"
            raise ChainRefusedError(error.index, detail) from error
        for one in changes[:_SHOWN_CHANGES]:
            warn(f"PostgreSQL: {one}; restored from the original bytes")
        if count > _SHOWN_CHANGES:
            warn(f"PostgreSQL: {counted(count - _SHOWN_CHANGES, 'further row')} changed")


type Source = BackupSource | RepositorySource | PostgresSource


def open_backup(directory: Path) -> BackupSource:
    """Check a backup's files against its manifest, and return it as a restore source."""
    with naming(directory):
        if exists(directory / SEGMENTS):
            raise BackupError(f"{directory} is a backup repository. Verify it with --repository")
        return BackupSource(directory, check_backup(directory))


def open_source(location: str, until: str | None = None) -> BackupSource | RepositorySource:
    """Open the value of `--from-backup`, which is a repository or a full backup."""
    limit = _parse_until(until)
    location = checked_location(location, option="--from-backup")
    with naming(Path(location)):
        is_full = split_bucket(location) is None and not exists(Path(location) / SEGMENTS)
        if is_full and not exists(Path(location)):
            raise BackupError(f"{location} is not a backup: it does not exist")
    if not is_full:
        return RepositorySource.select(open_repository(location), limit)
    source = open_backup(Path(location))
    if limit is not None:
        convert = f"bitnexus backup --data-dir {location} --repository PATH"
        raise CommandError(f"--until needs a repository: first run `{convert}`", ExitCode.USAGE)
    return source


def open_postgres(dsn: str) -> PostgresSource:
    """Return the current checkpoints of a database as a restore source."""

    async def look() -> ChainEnd:
        async with await open_checkpoints(dsn) as store:
            progress = await store.progress()
            if progress is None:
                raise CheckpointSchemaError("the database contains no checkpoints yet")
            return ChainEnd(store.cluster_id, progress.index, progress.hash)

    with postgres_errors():
        return PostgresSource(dsn, asyncio.run(look()))


def refuse_other_cluster(source: Source, cluster_id: str | None) -> None:
    """Raise CommandError if `cluster_id` is set and the source belongs to another cluster."""
    found = source.head.cluster_id.hex()
    if cluster_id is not None and found != cluster_id.lower():
        detail = f"{source.where} belongs to cluster {found}, not {cluster_id}"
        raise CommandError(detail, ExitCode.OTHER_CLUSTER)


def restore_chain(source: Source, path: Path) -> None:
    """Build and audit a chain at the new path `path`; see `restoring_chain`."""
    with restoring_chain(source, path):
        pass


@contextmanager
def restoring_chain(
    source: Source,
    path: Path,
    *,
    defers: bool = False,
    index_secret: bytes | None = None,
    staging: Path | None = None,
) -> Iterator[Path]:
    """Build a chain and yield its directory, which moves to `path` after the `with` block.

    After a crash, a signal or a passing error, the next restore resumes from the files in
    `staging`, which defaults to the parent of `path`. With `index_secret`, a worker builds the
    index of a long chain next to `path`.
    """
    kept = (staging or path.parent) / RESUMABLE
    work = kept / ("deferred" if defers else "audited")
    chain_dir, index_dir = work / CHAIN_DIRECTORY, work / INDEX_DIRECTORY
    try:
        if not _continues(source, chain_dir):
            shutil.rmtree(kept, ignore_errors=True)
            work.mkdir(parents=True)
        _build(source, chain_dir, index_dir, defers=defers, index_secret=index_secret)
        yield chain_dir
    except BaseException as error:
        if _is_passing(error) and has_environment(chain_dir):
            warn(f"the restored blocks stay in {kept.parent}. Run the same command to resume")
        else:
            shutil.rmtree(kept, ignore_errors=True)
        raise
    if exists(index_dir):
        index_dir.rename(path.with_name(INDEX_DIRECTORY))
    chain_dir.rename(path)
    shutil.rmtree(kept)


def _parse_until(text: str | None) -> int | datetime | None:
    """Parse `--until` as a block index or a time with an offset. Raises CommandError."""
    if text is None:
        return None
    if re.fullmatch(r"[0-9]{1,18}", text):
        return int(text)
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None:
        detail = "is neither a block index nor a time with an offset, such as 2026-03-01T12:00:00Z"
        raise CommandError(f"--until: {text!r} {detail}", ExitCode.USAGE)
    return moment


def _continues(source: Source, chain_dir: Path) -> bool:
    """Return True if an interrupted restore has left a prefix of the source's blocks."""
    try:
        with closing(ChainStore.open(chain_dir, readonly=True)) as chain:
            saved = head_at(chain, chain.last_index)
    except StorageError:
        return False
    return saved.index <= source.head.index and source.hash_at(saved.index) == saved.hash


def _is_passing(error: BaseException) -> bool:
    """Return True if the same restore can succeed after this error or signal."""
    code = error.exit_code if isinstance(error, CommandError) else exit_code_of(error)
    return not isinstance(error, Exception) or code in _PASSING


def _build(
    source: Source, chain_dir: Path, index_dir: Path, *, defers: bool, index_secret: bytes | None
) -> None:
    head, resumes = source.head, has_environment(chain_dir)
    indexing: Future[None] | None = None
    sums: dict[int, int] = {}  # of the bodies that were saved since the worker's last call
    sum_key = new_sum_key()

    def index_saved(blocks: Sequence[Block]) -> None:
        nonlocal indexing
        if index_secret is None or builder.auditor.next_index > head.index:
            return
        sums.update({block.index: sum_of(block.body, sum_key) for block in blocks})
        if indexing is None or indexing.done():
            call = partial(extend_index, chain_dir, index_dir, index_secret, sums.copy())
            indexing = indexer.submit(call)
            sums.clear()

    with (
        progress_bar(f"restore from {source.where}", total=head.index + 1) as move,
        closing(Workers(1)) as indexer,
        closing(ChainBuilder(chain_dir, head, defers=defers, on_saved=index_saved)) as builder,
    ):
        if resumes:
            builder.resume(lambda index: move(index + 1))
            warn(f"resuming an interrupted restore at block {builder.auditor.next_index}")
        source.copy_to(builder, lambda index: move(index + 1))
        builder.finish()
        if indexing is not None:
            indexing.result()


@contextmanager
def restore_errors(source: Source) -> Iterator[None]:
    """Convert verification errors during a restore to CommandError."""
    try:
        yield
    except (ChainRefusedError, DamagedBlockError, DamagedStoreError) as error:
        detail = f"{source.where} failed verification: {error}"
        raise CommandError(detail, ExitCode.VERIFY_FAILED) from error
    except (InvalidBlockError, GenesisError) as error:
        raise CommandError(
            f"{source.where} failed verification: block 0: {error}", ExitCode.VERIFY_FAILED
        ) from error
