"""Where a restored chain comes from: a backup, or PostgreSQL alone; and the node made of it.

Both give committed blocks, and neither remembers a member's votes. So what is made is a new node,
with a key and a name of its own, which has to be added as any other; it need only fetch what came
after. Relies on `node.offline.chain_builder` for every rule.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import aclosing, closing, contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TypeAlias

from bitnexus.consensus.block import InvalidBlockError
from bitnexus.consensus.membership.members import GenesisError, genesis_of
from bitnexus.node.bootstrap import Invitation
from bitnexus.node.cli.errors import (
    CommandError,
    ExitCode,
    cleaning_up,
    postgres_errors,
)
from bitnexus.node.cli.files import naming
from bitnexus.node.cli.init import (
    Introduction,
    init_restored,
    introduce,
    refuse_other_chain,
    refuse_taken,
    tell_made,
)
from bitnexus.node.cli.output import counted, progress_bar
from bitnexus.node.offline.backup import (
    MANIFEST_MISMATCH,
    blocks_through,
    check_backup,
    head_at,
    open_to_read,
)
from bitnexus.node.offline.chain_builder import ChainBuilder, ChainEnd, ChainRefusedError, roster_of
from bitnexus.node.printable import printable
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError, DamagedStoreError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from bitnexus.consensus.membership.members import Member
    from bitnexus.node.cli.init import NewNode
    from bitnexus.node.offline.backup import BackupManifest
    from bitnexus.storage.postgres.compare import Difference

_SHOWN_CHANGES: Final = 10


@dataclass(frozen=True, slots=True)
class BackupSource:
    """A backup whose files are as its manifest has them."""

    folder: Path
    manifest: BackupManifest

    @property
    def where(self) -> str:
        """Its folder."""
        return str(self.folder)

    @property
    def head(self) -> ChainEnd:
        """What the manifest says."""
        return self.manifest.head

    @contextmanager
    def open(self) -> Iterator[ChainStore]:
        """The backup's chain; raises ChainRefusedError where its end is not the manifest's."""
        with closing(open_to_read(self.folder)) as chain:
            last = chain.last_index
            if head_at(chain, last) != self.head:
                raise ChainRefusedError(last, MANIFEST_MISMATCH)
            yield chain

    def copy_to(self, builder: ChainBuilder, on_block: Callable[[int], None]) -> None:
        """Read the backup's chain."""
        with self.open() as chain:
            for block in blocks_through(chain, 0, self.head.index):
                builder.add(block)
                on_block(block.index)


@dataclass(frozen=True, slots=True)
class PostgresSource:
    """The checkpoints in a PostgreSQL, as far as they went when it was first looked at."""

    dsn: str = field(repr=False)
    head: ChainEnd

    @property
    def where(self) -> str:
        """Never the connection string, which may hold a password."""
        return "PostgreSQL"

    def copy_to(self, builder: ChainBuilder, on_block: Callable[[int], None]) -> None:
        """Read all rows in one snapshot.

        The chain comes from the exact bytes of each transaction. Columns that say something else
        were changed in PostgreSQL: they are named, and keep nothing from being restored.
        """
        from bitnexus.storage.postgres.read import (
            StoredBlockError,
            open_checkpoints,
            stored_blocks,
        )

        changes: list[Difference] = []  # the first ones, and the last
        count = 0

        def note(change: Difference) -> None:
            nonlocal count
            count += 1
            changes[_SHOWN_CHANGES:] = [change]

        async def work() -> None:
            async with (
                await open_checkpoints(self.dsn) as store,
                aclosing(stored_blocks(store, through=self.head.index, on_change=note)) as blocks,
            ):
                try:
                    async for block in blocks:
                        builder.add(block)
                        on_block(block.index)
                except StoredBlockError as error:
                    raise ChainRefusedError(error.index, error.what) from error

        try:
            with postgres_errors():
                asyncio.run(work())
        except ChainRefusedError as error:
            if not changes or changes[-1].index != error.index:
                raise
            last = changes[-1]
            row = f"transaction {last.position} (id {last.transaction_id})"
            detail = f"{error.what}; of {row} the column {last.column} does not fit its raw bytes"
            raise ChainRefusedError(error.index, detail) from error
        _warn(changes, count)


Source: TypeAlias = BackupSource | PostgresSource


def _warn(changes: Sequence[Difference], count: int) -> None:
    """Name the first rows of PostgreSQL that contradict themselves, a line each."""
    lines = [f"PostgreSQL: {one}; restored as it was recorded" for one in changes[:_SHOWN_CHANGES]]
    if count > len(lines):
        lines.append(f"PostgreSQL: {counted(count - len(lines), 'further row')} changed")
    for line in lines:
        sys.stderr.write(f"warning: {printable(line)}\n")


def open_backup(folder: Path) -> BackupSource:
    """A backup, once its files have been compared with its manifest."""
    with naming(folder):
        return BackupSource(folder, check_backup(folder))


def open_postgres(dsn: str) -> PostgresSource:
    """The checkpoints of a database, as far as they go now."""
    from bitnexus.storage.postgres.read import open_checkpoints
    from bitnexus.storage.postgres.schema import CheckpointSchemaError

    async def look() -> ChainEnd:
        async with await open_checkpoints(dsn) as store:
            progress = await store.progress()
            if progress is None:
                raise CheckpointSchemaError("the database holds no checkpoints yet")
            return ChainEnd(store.cluster_id, progress.index, progress.hash)

    with postgres_errors():
        return PostgresSource(dsn, asyncio.run(look()))


def refuse_other_cluster(source: Source, cluster_id: str | None) -> None:
    """Raise CommandError where the source is of another cluster than was meant, if any was."""
    found = source.head.cluster_id.hex()
    if cluster_id is not None and found != cluster_id.lower():
        detail = f"{source.where} is of cluster {found}, not {cluster_id}"
        raise CommandError(detail, ExitCode.OTHER_CLUSTER)


@cleaning_up()
def make_restored_node(
    new: NewNode, source: Source, *, join_url: str | None, cluster_id: str | None, as_json: bool
) -> None:
    """Make the folder of a node whose chain begins with the blocks of `source`, each verified."""
    refuse_other_cluster(source, cluster_id)
    cluster = None
    if join_url is not None:
        cluster = introduce(join_url, cluster_id=source.head.cluster_id.hex())
        refuse_other_chain(join_url, source.head)
    member, cluster = make_restored(new, source, cluster)
    tell_made(new, member, cluster, join_url=join_url, head=source.head, as_json=as_json)


def make_restored(
    new: NewNode, source: Source, cluster: Introduction | None
) -> tuple[Member, Introduction]:
    """Make it; return it, and what it is told.

    Without a running `cluster` to join, it is told who the members were by those blocks.
    """
    if cluster is not None:
        refuse_taken(new, cluster.invitation)

    def fill(path: Path) -> Introduction:
        restore_chain(source, path)
        return cluster or _introduction(path, source.head)

    with restore_errors(source):
        return init_restored(new, fill)


def restore_chain(source: Source, path: Path) -> None:
    """Make the chain at `path`, where there is none; for `restore_errors`, which says what of it.

    What is left at `path` by an error is of no use.
    """
    head = source.head
    with (
        progress_bar(f"restore from {source.where}", total=head.index + 1) as move,
        closing(ChainBuilder(path, head)) as builder,
    ):
        source.copy_to(builder, lambda index: move(index + 1))
        builder.finish()


@contextmanager
def restore_errors(source: Source) -> Iterator[None]:
    """Word what may go wrong while a chain is restored; raises CommandError."""
    try:
        yield
    except (ChainRefusedError, DamagedBlockError, DamagedStoreError) as error:
        detail = f"{source.where} does not hold: {error}"
        raise CommandError(detail, ExitCode.VERIFY_FAILED) from error
    except (InvalidBlockError, GenesisError) as error:
        raise CommandError(
            f"{source.where} does not hold: block 0: {error}", ExitCode.VERIFY_FAILED
        ) from error


def _introduction(path: Path, head: ChainEnd) -> Introduction:
    with closing(ChainStore.open(path, readonly=True)) as chain:
        roster = roster_of(chain)
        genesis = genesis_of(chain.block(0))
    invitation = Invitation(roster.incarnation, head.index, roster.latest.members)
    return Introduction(genesis, invitation)
