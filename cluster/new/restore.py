"""`bitnexus cluster restore`: continues a lost cluster from a backup and its recovery key.

The result is a cluster directory as `cluster new` creates it, with a new CA, a new administrator
token and one node, whose chain ends with the recovery block.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bitnexus.cluster.new.commands import backup_settings, check_postgres
from bitnexus.cluster.new.directories import copy_host, make_cluster
from bitnexus.consensus.membership.members import genesis_of
from bitnexus.node.cli.errors import CommandError, ExitCode, cleaning_up
from bitnexus.node.cli.output import print_line, warn, write_json
from bitnexus.node.cli.recover import (
    RecoveryRequest,
    load_recovery_key,
    print_plan,
    recovery_document,
    run_recovery,
)
from bitnexus.node.cli.restore import (
    BackupSource,
    open_source,
    refuse_other_cluster,
    restore_errors,
)
from bitnexus.node.config import is_loopback
from bitnexus.node.repository.errors import RepositoryUnavailableError
from bitnexus.node.repository.repository import open_repository

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.cluster.cli.cluster import RestoredCluster
    from bitnexus.cluster.new.machines import Machine
    from bitnexus.consensus.membership.members import Genesis
    from bitnexus.node.cli.recover import RecoveryResult
    from bitnexus.node.offline.repository_source import RepositorySource


@cleaning_up()
def restore_cluster(
    options: RestoredCluster, machine: Machine, *, shared_hosts: Sequence[str]
) -> None:
    """Create the directory and print the next steps. After an error, nothing is created."""
    check_postgres(options.postgres)
    load_recovery_key(options.recovery_key)
    backups = backup_settings(options.backup_repository)
    source = open_source(options.from_backup, options.until)
    refuse_other_cluster(source, options.cluster_id)
    if backups:
        may_grow = options.postgres is not None and not options.ignore_postgres
        _check_repository(backups["backup_repository"], source, may_grow=may_grow)
    genesis = _genesis_in(source)
    request = RecoveryRequest(
        is_confirmed=True,
        ignores_responding=options.insist,
        backup=options.from_backup,
        until=options.until,
        ignores_postgres=options.ignore_postgres,
        recovery_key=options.recovery_key,
    )
    results: list[RecoveryResult] = []
    make_cluster(
        options.directory,
        genesis.name,
        [machine],
        authority=None,
        postgres_dsn=options.postgres,
        shared_hosts=shared_hosts,
        backups=backups,
        restore=(genesis, lambda place: results.append(run_recovery(place, request, source))),
    )
    cluster_id = source.head.cluster_id.hex()
    if options.as_json:
        place = {"cluster_id": cluster_id, "folder": str(options.directory.absolute())}
        write_json(place | recovery_document(results[0]))
        return
    print_plan(results[0], request)
    print_line(f"created {options.directory} for {genesis.name} with cluster id {cluster_id}")
    _print_next_steps(options, machine)


def _check_repository(
    location: str, source: BackupSource | RepositorySource, *, may_grow: bool
) -> None:
    """Refuse a repository of another cluster, or one with blocks that the restore would discard.

    `may_grow` is True if PostgreSQL may add blocks after those of `source`.
    """
    repository, head = open_repository(location), source.head
    try:
        if (manifest := repository.manifest()) is None:
            return
        first = next(repository.starts(), None)
        end = -1 if first is None else repository.last_of(first).index
    except RepositoryUnavailableError as error:  # perhaps only the nodes can reach it
        warn(f"--backup-repository was not checked: {error}")
        return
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


def _print_next_steps(options: RestoredCluster, machine: Machine) -> None:
    place = options.directory / machine.name
    print_line("next:")
    if is_loopback(machine.host):
        print_line(f"    bitnexus node run --data-dir {place}")
    else:
        print_line(f"    scp -rp {place} root@{copy_host(machine.host)}: && rm -r {place}/chain")
        print_line(f"    ssh root@{machine.host} sh {machine.name}/install-service.sh")
    print_line(
        "then add nodes with `bitnexus cluster add`, and give clients the new ca.crt and tokens"
    )
    if options.backup_repository is None:
        print_line(f"backups are off; to enable them, set backup_repository in {place}/node.toml")
