"""Compares a forced recovery with the backup repository and with PostgreSQL.

A recovery takes every block of these copies that continues its chain. It refuses to discard any
other block, unless `--until` or `--ignore-postgres` has accepted the loss of that copy's blocks.
"""

from __future__ import annotations

import shlex
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.cli.output import counted, warn
from bitnexus.cluster.offline.chain_builder import ChainRefusedError
from bitnexus.cluster.offline.postgres_tail import (
    extend_from_postgres,
    find_postgres_fork,
    loss_in_postgres,
)
from bitnexus.cluster.offline.repository_tail import RepositoryTail
from bitnexus.cluster.offline.tail import Span
from bitnexus.node.process.errors import CommandError, ExitCode, postgres_errors
from bitnexus.node.recovery.repository.errors import (
    DamagedRepositoryError,
    RepositoryError,
    RepositoryUnavailableError,
)
from bitnexus.node.recovery.repository.repository import open_repository

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bitnexus.cluster.offline.tail import Fork, Tail
    from bitnexus.node.config import NodeConfig
    from bitnexus.node.recovery.repository.repository import Repository

_FORKED: Final = (
    "The history has forked, so discard neither branch (docs/forced-recovery.md#a-forked-history)"
)
_FROM_POSTGRES: Final = (
    "Recover from the database instead (docs/forced-recovery.md#recover-from-postgresql)"
)


@dataclass(slots=True)
class Copies:
    """What a recovery takes from each copy, and what it discards."""

    postgres: Span | None = None
    repository: Span | None = None
    """The newer blocks that each copy adds, or None if that copy was not compared."""
    is_repository_empty: bool = False
    discarded: dict[str, Span] = field(default_factory=dict)
    """The known losses that an option has accepted, by the name of that option."""
    refusal: str | None = None
    """The reason why the repository prevents the recovery."""


def compare_copies(
    tail: Tail, config: NodeConfig, *, ignores_postgres: bool, cut_short: Repository | None
) -> Copies:
    """Add the newer blocks of the configured copies to `tail`. Raises CommandError.

    `cut_short` is the repository that was restored with `--until`. No block is added after that.
    """
    copies, location = Copies(), config.backup_repository
    dsn = None if ignores_postgres else config.postgres_dsn
    repository = None if location is None else _compare_repository(location, tail, copies)
    if copies.refusal is not None:
        return copies
    if cut_short is not None:
        if (loss := _loss_after_until(tail, cut_short, repository)) is not None:
            copies.discarded["--until"] = loss
        repository = None
    if dsn is not None:
        _compare_postgres(dsn, tail)  # before the first new block starts a long audit
        if repository is not None:
            # Segments are faster to read than rows, but PostgreSQL may have a lost segment.
            with _repository_refusals(location), suppress(DamagedRepositoryError):
                repository.extend()
            _compare_postgres(dsn, tail)
        first = tail.last_index + 1
        with _postgres_refusals():
            extend_from_postgres(dsn, tail)
        copies.postgres = tail.span_from(first)
    if repository is not None:
        _take_rest(repository, location, tail, copies)
    ignored = config.postgres_dsn if ignores_postgres else None
    if ignored is not None and (loss := loss_in_postgres(ignored, tail)) is not None:
        copies.discarded["--ignore-postgres"] = loss
    return copies


def take_latest(source: Repository, tail: Tail) -> None:
    """Add the blocks that a repository has received during its restore. Raises CommandError."""
    with _repository_refusals(source.location):
        _extend(RepositoryTail(source, tail))


def span_text(span: Span, block: str = "block") -> str:
    """Return a text such as "2 blocks with 1 transaction"."""
    return f"{counted(span.blocks, block)} with {counted(span.transactions, 'transaction')}"


def _loss_after_until(
    tail: Tail, source: Repository, configured: RepositoryTail | None
) -> Span | None:
    """Return the larger loss of the restored and the configured repository, if either is known."""
    losses, first = [], tail.last_index + 1
    with suppress(RepositoryError):
        losses.append(RepositoryTail(source, tail).span_from(first))
    if configured is not None:
        with suppress(RepositoryError):
            losses.append(configured.span_from(first))
    return max(losses, key=lambda loss: (loss.transactions, loss.blocks), default=None)


def _compare_repository(location: str, tail: Tail, copies: Copies) -> RepositoryTail | None:
    """Return the repository, or None after a warning if it cannot be listed."""
    try:
        repository = RepositoryTail(open_repository(location), tail)
    except RepositoryError as error:
        warn(f"the backup repository was not compared, and may have newer blocks: {error}")
        return None
    try:
        fork = repository.find_fork()
    except RepositoryUnavailableError as error:  # the other segments may have newer blocks
        raise CommandError(
            f"{location} can be listed, but not compared: {error}. Nothing was changed. Make its "
            "segments readable, and run the command again. To discard any newer blocks instead, "
            "keep the repository, and remove backup_repository from node.toml",
            ExitCode.REPOSITORY_UNAVAILABLE,
        ) from error
    copies.is_repository_empty = repository.is_empty
    if fork is not None:
        copies.refusal = _repository_fork_text(location, fork)
    return repository


def _take_rest(
    repository: RepositoryTail, location: str | None, tail: Tail, copies: Copies
) -> None:
    """Add the repository's remaining blocks, which may follow blocks from PostgreSQL."""
    from_postgres = copies.postgres or Span()
    with _repository_refusals(location):
        if from_postgres.blocks and (fork := repository.find_fork()) is not None:
            copies.refusal = _repository_fork_text(str(location), fork)
        else:
            _extend(repository)
    added = tail.span_from(tail.first_index)
    copies.repository = Span(
        added.blocks - from_postgres.blocks, added.transactions - from_postgres.transactions
    )


def _extend(repository: RepositoryTail) -> None:
    if (damage := repository.extend()) is not None:
        warn(f"the newest segment is unreadable, and may have newer blocks: {damage}")


def _repository_fork_text(location: str, fork: Fork) -> str:
    found = f"{location} differs from the chain at block {fork.first}: {_branches_text(fork)}"
    restore = (
        "move the node's `chain` directory aside, and recover with "
        f"--from-backup {shlex.quote(location)}"
    )
    replace = "keep the repository, and set backup_repository in node.toml to a new location"
    if not fork.in_chain.transactions:
        return f"{found}. To keep the repository's blocks, {restore}"
    if not fork.in_copy.transactions:
        return f"{found}. --from-backup would discard the chain's transactions. Instead, {replace}"
    return f"{found}. {_FORKED}"


def _branches_text(fork: Fork) -> str:
    return (
        f"from there on, the copy has {span_text(fork.in_copy)}, and the chain has "
        f"{span_text(fork.in_chain)}"
    )


def _compare_postgres(dsn: str, tail: Tail) -> None:
    with _postgres_refusals():
        if (fork := find_postgres_fork(dsn, tail)) is not None:
            found = f"PostgreSQL differs from the chain at block {fork.first}"
            found += f": {_branches_text(fork)}"
            if fork.in_copy.transactions:
                found += f". {_FORKED if fork.in_chain.transactions else _FROM_POSTGRES}"
            raise CommandError(found, ExitCode.POSTGRES)


@contextmanager
def _repository_refusals(location: str | None) -> Iterator[None]:
    """Explain why a repository whose newer blocks cannot be taken stops the recovery."""
    try:
        yield
    except RepositoryUnavailableError as error:
        detail = f"{error}. Nothing was changed. Run the command again"
        raise CommandError(detail, ExitCode.REPOSITORY_UNAVAILABLE) from error
    except (ChainRefusedError, DamagedRepositoryError) as error:
        raise CommandError(
            f"{location} has newer blocks, but block {error.index} cannot be appended: "
            f"{error.what}. Nothing was changed. Restore that segment. To discard the blocks from "
            "there on, move their segments out of the repository, and keep them",
            ExitCode.VERIFY_FAILED,
        ) from error


@contextmanager
def _postgres_refusals() -> Iterator[None]:
    """Explain why a failed comparison with PostgreSQL stops the recovery."""
    advice = (
        "Nothing was changed. PostgreSQL may hold the only copy of acknowledged transactions: "
        "see docs/forced-recovery.md#postgresql. To discard them, pass --ignore-postgres"
    )
    try:
        with postgres_errors():
            yield
    except CommandError as error:
        raise CommandError(f"{error}. {advice}", error.exit_code) from error
    except ChainRefusedError as error:
        raise CommandError(f"PostgreSQL: {error}. {advice}", ExitCode.VERIFY_FAILED) from error
