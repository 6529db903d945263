"""Continues a lost cluster from a backup and its recovery key.

The result is a cluster directory as `cluster new` creates it, with a new CA, a new administrator
token and one node, whose chain ends with the recovery block.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.new.directories import make_cluster
from bitnexus.cluster.new.machines import Machine
from bitnexus.cluster.offline.repository_source import RepositorySource
from bitnexus.cluster.offline.restore import (
    BackupSource,
    open_source,
    refuse_other_cluster,
    restore_errors,
)
from bitnexus.cluster.recovery.copies import empty_repository, unreadable_repository
from bitnexus.cluster.recovery.procedure import RecoveryRequest, RecoveryResult, run_recovery
from bitnexus.consensus.membership.members import Genesis, genesis_of
from bitnexus.node.recovery.repository.errors import RepositoryUnavailableError
from bitnexus.node.recovery.repository.repository import open_repository


def restore_cluster(
    directory: Path,
    machine: Machine,
    request: RecoveryRequest,
    *,
    cluster_id: str | None,
    postgres_dsn: str | None,
    shared_hosts: Sequence[str],
    backups: Mapping[str, str],
) -> tuple[Genesis, RecoveryResult]:
    """Create the cluster directory from `request.backup`. `cluster_id` is the expected id."""
    assert request.backup is not None, "a lost cluster has no chain of its own"
    source = open_source(request.backup, request.until)
    refuse_other_cluster(source, cluster_id)
    if backups and not request.ignores_repository:
        may_grow = postgres_dsn is not None and not request.ignores_postgres
        location, may_be_new = backups["backup_repository"], request.until is not None
        _check_repository(location, source, may_grow=may_grow, may_be_new=may_be_new)
    genesis = _genesis_in(source)
    results: list[RecoveryResult] = []

    def recover(place: Path) -> None:
        results.append(run_recovery(place, request, source, staging=place.parent))

    make_cluster(
        directory,
        genesis.name,
        [machine],
        authority=None,
        postgres_dsn=postgres_dsn,
        shared_hosts=shared_hosts,
        backups=backups,
        restore=(genesis, recover),
    )
    return genesis, results[0]


def _check_repository(
    location: str, source: BackupSource | RepositorySource, *, may_grow: bool, may_be_new: bool
) -> None:
    """Refuse a repository of another cluster, or one with blocks that the restore would discard.

    `may_grow` is True if PostgreSQL may add blocks after those of `source`.
    """
    repository, head = open_repository(location), source.head
    try:
        if (manifest := repository.manifest()) is None:
            if may_be_new:
                return
            raise empty_repository(location)  # before a long restore
        first = next(repository.starts(), None)
        end = -1 if first is None else repository.last_of(first).index
    except RepositoryUnavailableError as error:
        raise unreadable_repository(error) from error
    if manifest.cluster_id != head.cluster_id.hex():
        detail = f"{location} belongs to cluster {manifest.cluster_id}. Use another repository"
        raise CommandError(f"--backup-repository: {detail}", ExitCode.OTHER_CLUSTER)
    if end > head.index and not may_grow:
        raise CommandError(
            f"--backup-repository: {location} ends at block {end}, but the restore ends at block "
            f"{head.index}. To keep the later blocks, restore all of that repository. To discard "
            "them, back up to a new repository",
            ExitCode.OTHER_CLUSTER,
        )


def _genesis_in(source: BackupSource | RepositorySource) -> Genesis:
    with restore_errors(source):
        if isinstance(source, BackupSource):
            with source.open() as chain:
                return genesis_of(chain.block(0))
        return genesis_of(source.repository.first_of(0))
