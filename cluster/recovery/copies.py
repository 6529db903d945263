"""Compares a forced recovery with the backup repository and with PostgreSQL.

A recovery takes every block of these copies that continues its chain. It refuses to discard any
other block, or to continue with an unreadable copy, unless an option has accepted that loss.
"""

import asyncio
import shlex
from collections.abc import Iterator
from contextlib import aclosing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from bitnexus.cluster.errors import CommandError, ExitCode, postgres_errors
from bitnexus.cluster.offline.chain_builder import ChainRefusedError
from bitnexus.cluster.offline.tail import Tail
from bitnexus.cluster.output import counted, warn
from bitnexus.node.config import NodeConfig
from bitnexus.node.recovery.copies.compare import search
from bitnexus.node.recovery.copies.copy import Branch, Copy, Empty, Forked, GapError, Span
from bitnexus.node.recovery.copies.postgres import PostgresCopy
from bitnexus.node.recovery.copies.repository import RepositoryCopy
from bitnexus.node.recovery.repository.errors import (
    DamagedRepositoryError,
    RepositoryError,
    RepositoryUnavailableError,
)
from bitnexus.node.recovery.repository.repository import Repository, open_repository
from bitnexus.storage.errors import StorageError

_IGNORED_TIMEOUT_S: Final = 2.0
"""How long a recovery waits for a database that the operator has chosen to ignore."""
_FORKED: Final = (
    "The history has forked, so discard neither branch "
    "(docs/operate/forced-recovery.md#a-forked-history)"
)
_FROM_POSTGRES: Final = (
    "Recover from the database instead (docs/operate/forced-recovery.md#recover-from-postgresql)"
)


class _MissingSegmentError(RepositoryError):
    """A missing or damaged segment precedes readable blocks."""


@dataclass(slots=True)
class Copies:
    """What a recovery takes from each copy, and what it discards."""

    postgres: Span | None = None
    repository: Span | None = None
    """The newer blocks that each copy adds, or None if that copy was not compared."""
    is_repository_empty: bool = False
    repository_error: str | None = None
    """The failure to read the repository that `--ignore-repository` has accepted."""
    discarded: dict[str, Span] = field(default_factory=dict)
    """The known losses that an option has accepted, by the name of that option."""
    refusal: str | None = None
    """The reason why the repository prevents the recovery."""


async def compare_copies(
    tail: Tail,
    config: NodeConfig,
    *,
    ignores_postgres: bool,
    ignores_repository: bool,
    restored: Repository | None,
    cut_short: Repository | None,
) -> Copies:
    """Add the newer blocks of the configured copies to `tail`. Raises CommandError.

    `restored` is a repository that may have received blocks during its restore. `cut_short` is the
    repository that was restored with `--until`. No block is added after that.
    """
    copies, location, repository = Copies(), config.backup_repository, None
    dsn = None if ignores_postgres else config.postgres_dsn
    reading = partial(_accepted_failures, copies) if ignores_repository else _repository_refusals
    if restored is not None:
        with reading():
            await _take_repository(RepositoryCopy(restored, tail.cluster_id), tail)
    if location is not None:
        with reading():
            repository = await _open_repository(
                location, tail, copies, retries=not ignores_repository
            )
    if copies.refusal is not None:
        return copies
    if cut_short is not None:
        if (loss := await _loss_after_until(tail, cut_short, repository)) is not None:
            copies.discarded["--until"] = loss
        repository = None
    if dsn is not None:
        if repository is not None:
            await _compare_postgres(dsn, tail)  # before the first new block starts a long audit
            # Segments are faster to read than rows, but PostgreSQL may have a lost segment.
            with reading():
                await _take_repository(repository, tail, may_have_gap=True)
        first = tail.last_index + 1
        await _compare_postgres(dsn, tail, extends=True)
        copies.postgres = tail.span_from(first)
    if repository is not None:
        with reading():
            await _take_rest(repository, tail, copies)
        await _count_repository(repository, tail, copies)
    ignored = config.postgres_dsn if ignores_postgres else None
    if ignored is not None and (loss := await _loss_in_postgres(ignored, tail)) is not None:
        copies.discarded["--ignore-postgres"] = loss
    return copies


def unreadable_repository(error: RepositoryError) -> CommandError:
    """Return the refusal of a recovery whose backup repository cannot be read."""
    return CommandError(
        f"the backup repository cannot be read: {error}. Nothing was changed. It may hold the only "
        "copy of acknowledged transactions, so do not start the node. Check the location, the "
        "mount and this shell's AWS_* variables, and run the command again "
        "(docs/operate/forced-recovery.md#the-backup-repository). To discard those transactions, "
        "pass --ignore-repository",
        ExitCode.REPOSITORY_UNAVAILABLE,
    )


def empty_repository(location: str) -> CommandError:
    """Return the refusal of a recovery whose backup repository may be an unmounted volume."""
    return CommandError(
        f"the backup repository {location} has no blocks, so the recovery could discard its "
        "payments. Nothing was changed. Check its location and its mount. If the repository is "
        "new, pass --ignore-repository",
        ExitCode.REPOSITORY_UNAVAILABLE,
    )


def span_text(span: Span, block: str = "block") -> str:
    """Return a text such as "2 blocks with 1 transaction"."""
    return f"{counted(span.blocks, block)} with {counted(span.transactions, 'transaction')}"


async def _loss_after_until(
    tail: Tail, source: Repository, configured: RepositoryCopy | None
) -> Span | None:
    """Return the larger loss of the restored and the configured repository, if either is known."""
    losses = []
    for copy in filter(None, (RepositoryCopy(source, tail.cluster_id), configured)):
        with suppress(RepositoryError):
            losses.append(await copy.span_from(tail.last_index + 1))
    return max(losses, key=lambda loss: (loss.transactions, loss.blocks), default=None)


async def _loss_in_postgres(dsn: str, tail: Tail) -> Span | None:
    """Count the blocks that only the database has. Return None if it does not respond quickly."""
    copy = PostgresCopy(dsn, tail.cluster_id)
    with suppress(TimeoutError, StorageError, *copy.errors):
        async with asyncio.timeout(_IGNORED_TIMEOUT_S), aclosing(copy):
            found = await search(copy, tail.last_index, tail.hash_at)
            return await copy.span_from(found.first) if isinstance(found, Branch) else Span()
    return None


async def _open_repository(
    location: str, tail: Tail, copies: Copies, *, retries: bool
) -> RepositoryCopy:
    """Open the repository, and record whether it is empty or differs. Raises RepositoryError."""
    opened = open_repository(location)
    if not retries and opened.objects.is_unreachable():
        raise RepositoryUnavailableError(f"{location} accepts no connection")
    repository = RepositoryCopy(opened, tail.cluster_id)
    await _compare_repository(repository, tail, copies)
    return repository


async def _compare_repository(repository: RepositoryCopy, tail: Tail, copies: Copies) -> None:
    found = await search(repository, tail.last_index, tail.hash_at)
    copies.is_repository_empty = isinstance(found, Empty)
    if isinstance(found, Forked):
        in_copy = await repository.span_from(found.first)
        in_chain = tail.span_from(found.first)
        if not in_copy.transactions:  # that is certain only if the whole branch is readable
            try:
                async for _ in repository.blocks(found.first, found.end.index):
                    pass
            except GapError as error:
                raise DamagedRepositoryError(
                    repository.location, error.index, error.what
                ) from error
        text = f"{repository.location} {_fork_text(found.first, in_copy, in_chain)}"
        copies.refusal = (
            f"{text}. {_repository_fork_advice(repository.location, in_copy, in_chain)}"
        )


async def _take_rest(repository: RepositoryCopy, tail: Tail, copies: Copies) -> None:
    """Add the repository's remaining blocks, which may follow blocks from PostgreSQL."""
    if copies.postgres and copies.postgres.blocks:
        await _compare_repository(repository, tail, copies)
    if copies.refusal is None:
        await _take_repository(repository, tail)


async def _count_repository(repository: RepositoryCopy, tail: Tail, copies: Copies) -> None:
    """Record the blocks that the repository has added, and its readable blocks that are lost."""
    added, from_postgres = tail.span_from(tail.first_index), copies.postgres or Span()
    copies.repository = Span(
        added.blocks - from_postgres.blocks, added.transactions - from_postgres.transactions
    )
    if copies.repository_error is not None:
        with suppress(RepositoryError):
            if (loss := await repository.span_from(tail.last_index + 1)).blocks:
                copies.discarded["--ignore-repository"] = loss


async def extend(copy: Copy, tail: Tail, last: int) -> None:
    """Add a copy's newer blocks up to `last`. Raises GapError, ChainRefusedError, `copy.errors`."""
    async with aclosing(copy.blocks(tail.last_index + 1, last)) as blocks:
        async for block in blocks:
            tail.add(block)


async def _take_repository(
    repository: RepositoryCopy, tail: Tail, *, may_have_gap: bool = False
) -> None:
    """Add the repository's newer blocks. Raises RepositoryError or CommandError."""
    if (end := await repository.end()) is None:
        return
    try:
        await extend(repository, tail, end.index)
    except GapError as error:
        if not end.hash and error.index >= end.index:
            detail = f"{repository.location}: the newest segment {error.what}"
            raise RepositoryUnavailableError(detail) from error
        if not may_have_gap:
            raise _MissingSegmentError(_not_appended(repository, error)) from error
    except ChainRefusedError as error:
        raise CommandError(
            f"{_not_appended(repository, error)}. Nothing was changed. Restore that segment. To "
            "discard the blocks from there on, move their segments out of the repository, and keep "
            "them",
            ExitCode.VERIFY_FAILED,
        ) from error


def _not_appended(repository: RepositoryCopy, error: ChainRefusedError | GapError) -> str:
    detail = f"block {error.index} cannot be appended: {error.what}"
    return f"{repository.location} has newer blocks, but {detail}"


def _repository_fork_advice(location: str, in_copy: Span, in_chain: Span) -> str:
    restore = (
        "move the node's `chain` directory aside, and recover with "
        f"--from-backup {shlex.quote(location)}"
    )
    replace = (
        "keep the repository, set backup_repository in node.toml to a new location, and pass "
        "--ignore-repository"
    )
    if not in_chain.transactions:
        return f"To keep the repository's blocks, {restore}"
    if not in_copy.transactions:
        return f"--from-backup would discard the chain's transactions. Instead, {replace}"
    return _FORKED


def _fork_text(first: int, in_copy: Span, in_chain: Span) -> str:
    return (
        f"differs from the chain at block {first}: from there on, the copy has "
        f"{span_text(in_copy)}, and the chain has {span_text(in_chain)}"
    )


async def _compare_postgres(dsn: str, tail: Tail, *, extends: bool = False) -> None:
    """Refuse a fork. With `extends`, add the database's newer blocks."""
    with _postgres_refusals():
        async with aclosing(PostgresCopy(dsn, tail.cluster_id)) as copy:
            found = await search(copy, tail.last_index, tail.hash_at)
            if isinstance(found, Forked):
                in_copy = await copy.span_from(found.first)
                in_chain = tail.span_from(found.first)
                text = f"PostgreSQL {_fork_text(found.first, in_copy, in_chain)}"
                if in_copy.transactions:
                    text += f". {_FORKED if in_chain.transactions else _FROM_POSTGRES}"
                raise CommandError(text, ExitCode.POSTGRES)
            if extends and isinstance(found, Branch):
                await extend(copy, tail, found.end.index)


@contextmanager
def _repository_refusals() -> Iterator[None]:
    """Explain why a repository whose newer blocks cannot be taken stops the recovery."""
    try:
        yield
    except _MissingSegmentError as error:
        raise CommandError(
            f"{error}. Nothing was changed. Restore that segment. To discard the blocks from there "
            "on, pass --ignore-repository",
            ExitCode.VERIFY_FAILED,
        ) from error
    except RepositoryError as error:
        raise unreadable_repository(error) from error


@contextmanager
def _accepted_failures(copies: Copies) -> Iterator[None]:
    """Record a failure to read the repository, and warn about it once."""
    try:
        yield
    except RepositoryError as error:
        if copies.repository_error is None:
            copies.repository_error = str(error)
            warn(f"--ignore-repository may discard acknowledged transactions: {error}")


@contextmanager
def _postgres_refusals() -> Iterator[None]:
    """Explain why a failed comparison with PostgreSQL stops the recovery."""
    advice = (
        "Nothing was changed. PostgreSQL may hold the only copy of acknowledged transactions: "
        "see docs/operate/forced-recovery.md#postgresql. To discard them, pass --ignore-postgres"
    )
    try:
        with postgres_errors():
            yield
    except CommandError as error:
        raise CommandError(f"{error}. {advice}", error.exit_code) from error
    except (ChainRefusedError, GapError) as error:
        raise CommandError(f"PostgreSQL: {error}. {advice}", ExitCode.VERIFY_FAILED) from error
