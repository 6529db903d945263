"""Compares a forced recovery with the backup repository and with PostgreSQL.

A recovery takes every block of these copies that continues its chain. It refuses to discard any
other block, or to continue with an unreadable copy, unless an option has accepted that loss.
"""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from bitnexus.cluster.errors import CommandError, ExitCode, postgres_errors
from bitnexus.cluster.offline.chain_builder import ChainRefusedError
from bitnexus.cluster.offline.postgres_tail import (
    extend_from_postgres,
    find_postgres_fork,
    loss_in_postgres,
)
from bitnexus.cluster.offline.repository_tail import RepositoryTail
from bitnexus.cluster.offline.tail import Fork, Span, Tail
from bitnexus.cluster.output import counted, warn
from bitnexus.node.config import NodeConfig
from bitnexus.node.recovery.repository.errors import (
    DamagedRepositoryError,
    RepositoryError,
    RepositoryUnavailableError,
)
from bitnexus.node.recovery.repository.repository import Repository, open_repository

_FORKED: Final = (
    "The history has forked, so discard neither branch "
    "(docs/operate/forced-recovery.md#a-forked-history)"
)
_FROM_POSTGRES: Final = (
    "Recover from the database instead (docs/operate/forced-recovery.md#recover-from-postgresql)"
)


class _GapError(RepositoryError):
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


def compare_copies(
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
            _extend(RepositoryTail(restored, tail))
    if location is not None:
        with reading():
            repository = _compare_repository(location, tail, copies, retries=not ignores_repository)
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
            with reading():
                _extend(repository, may_have_gap=True)
            _compare_postgres(dsn, tail)
        first = tail.last_index + 1
        with _postgres_refusals():
            extend_from_postgres(dsn, tail)
        copies.postgres = tail.span_from(first)
    if repository is not None:
        with reading():
            _take_rest(repository, copies)
        _count_repository(repository, tail, copies)
    ignored = config.postgres_dsn if ignores_postgres else None
    if ignored is not None and (loss := loss_in_postgres(ignored, tail)) is not None:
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


def _compare_repository(
    location: str, tail: Tail, copies: Copies, *, retries: bool
) -> RepositoryTail:
    """Open the repository, and record whether it is empty or differs. Raises RepositoryError."""
    opened = open_repository(location)
    if not retries and opened.objects.is_unreachable():
        raise RepositoryUnavailableError(f"{location} accepts no connection")
    repository = RepositoryTail(opened, tail)
    copies.is_repository_empty = repository.is_empty
    if (fork := repository.find_fork()) is not None:
        copies.refusal = _repository_fork_text(location, fork)
    return repository


def _take_rest(repository: RepositoryTail, copies: Copies) -> None:
    """Add the repository's remaining blocks, which may follow blocks from PostgreSQL."""
    if copies.postgres and copies.postgres.blocks and (fork := repository.find_fork()) is not None:
        copies.refusal = _repository_fork_text(repository.location, fork)
    else:
        _extend(repository)


def _count_repository(repository: RepositoryTail, tail: Tail, copies: Copies) -> None:
    """Record the blocks that the repository has added, and its readable blocks that are lost."""
    added, from_postgres = tail.span_from(tail.first_index), copies.postgres or Span()
    copies.repository = Span(
        added.blocks - from_postgres.blocks, added.transactions - from_postgres.transactions
    )
    if copies.repository_error is not None:
        with suppress(RepositoryError):
            if (loss := repository.span_from(tail.last_index + 1)).blocks:
                copies.discarded["--ignore-repository"] = loss


def _extend(repository: RepositoryTail, *, may_have_gap: bool = False) -> None:
    """Add the repository's newer blocks. Raises RepositoryError or CommandError."""
    try:
        repository.extend()
    except DamagedRepositoryError as error:
        if not may_have_gap:
            raise _GapError(_not_appended(repository, error)) from error
    except ChainRefusedError as error:
        raise CommandError(
            f"{_not_appended(repository, error)}. Nothing was changed. Restore that segment. To "
            "discard the blocks from there on, move their segments out of the repository, and keep "
            "them",
            ExitCode.VERIFY_FAILED,
        ) from error


def _not_appended(
    repository: RepositoryTail, error: ChainRefusedError | DamagedRepositoryError
) -> str:
    detail = f"block {error.index} cannot be appended: {error.what}"
    return f"{repository.location} has newer blocks, but {detail}"


def _repository_fork_text(location: str, fork: Fork) -> str:
    found = f"{location} differs from the chain at block {fork.first}: {_branches_text(fork)}"
    restore = (
        "move the node's `chain` directory aside, and recover with "
        f"--from-backup {shlex.quote(location)}"
    )
    replace = (
        "keep the repository, set backup_repository in node.toml to a new location, and pass "
        "--ignore-repository"
    )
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
def _repository_refusals() -> Iterator[None]:
    """Explain why a repository whose newer blocks cannot be taken stops the recovery."""
    try:
        yield
    except _GapError as error:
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
    except ChainRefusedError as error:
        raise CommandError(f"PostgreSQL: {error}. {advice}", ExitCode.VERIFY_FAILED) from error
