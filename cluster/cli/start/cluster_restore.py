"""`bitnexus cluster restore`: continues a lost cluster from a backup and its recovery key.

The result is a cluster directory as `cluster new` creates it, with a new CA, a new administrator
token and one node, whose chain ends with the recovery block.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from bitnexus.cluster.cli.node_options import (
    DeferAuditOption,
    IgnorePostgresOption,
    IgnoreRepositoryOption,
    InsistOption,
    JsonOption,
    ReplaceProductionOption,
    with_options,
)
from bitnexus.cluster.cli.repository import LOCATION, UntilOption
from bitnexus.cluster.cli.start.cluster_new import (
    HttpPortOption,
    PeerPortOption,
    PostgresOption,
    TlsSanOption,
    backup_settings,
    check_postgres,
    parse_hosts,
    parse_ports,
)
from bitnexus.cluster.cli.start.init import SETTINGS_NOT_RESTORED
from bitnexus.cluster.cli.start.recover import (
    RecoveryRequest,
    load_recovery_key,
    print_plan,
    recovery_document,
    run_recovery,
)
from bitnexus.cluster.cli.start.recover_copies import unreadable_repository
from bitnexus.cluster.cli.start.restore import (
    BackupSource,
    open_source,
    refuse_other_cluster,
    restore_errors,
)
from bitnexus.cluster.new.directories import copy_host, make_cluster
from bitnexus.cluster.new.machines import plan_machines
from bitnexus.cluster.output import print_line, write_json
from bitnexus.consensus.membership.members import genesis_of
from bitnexus.node.config import is_loopback
from bitnexus.node.process.errors import CommandError, ExitCode, cleaning_up
from bitnexus.node.recovery.repository.errors import RepositoryUnavailableError
from bitnexus.node.recovery.repository.repository import open_repository

if TYPE_CHECKING:
    from bitnexus.cluster.cli.start.recover import RecoveryResult
    from bitnexus.cluster.new.machines import Machine
    from bitnexus.cluster.offline.repository_source import RepositorySource
    from bitnexus.consensus.membership.members import Genesis


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoredCluster:
    """Options of `bitnexus cluster restore`."""

    directory: Annotated[Path, typer.Argument(metavar="DIRECTORY", help="The directory to create.")]
    from_backup: Annotated[str, typer.Option(metavar=LOCATION, help="The repository or backup.")]
    recovery_key: Annotated[Path, typer.Option(metavar="FILE", help="The cluster's recovery key.")]
    node: Annotated[
        str, typer.Option(metavar="HOST", help="Host name or IP address of the first node.")
    ]
    unsafe: Annotated[
        bool,
        typer.Option("--unsafe", help="Required. Accept that newer transactions are lost."),
    ] = False
    name: Annotated[str, typer.Option(help="The node's name.")] = "node1"
    peer_port: PeerPortOption = "7001"
    http_port: HttpPortOption = "8001"
    cluster_id: Annotated[
        str | None, typer.Option(metavar="HEX", help="The expected cluster id.")
    ] = None
    until: UntilOption = None
    backup_repository: Annotated[
        str | None,
        typer.Option(metavar=LOCATION, help="Continue backups here. (default: no backups)"),
    ] = None
    postgres: PostgresOption = None
    ignore_postgres: IgnorePostgresOption = False
    ignore_repository: IgnoreRepositoryOption = False
    defer_audit: DeferAuditOption = False
    insist: InsistOption = False
    replace_production: ReplaceProductionOption = False
    tls_san: TlsSanOption = None
    as_json: JsonOption = False


@with_options()
@cleaning_up()
def restore(*, options: RestoredCluster) -> None:
    """Continue a lost cluster on a new node, from a backup and the recovery key alone.

    The cluster id and the receipts in the backup stay valid, and the chain records the recovery.
    The new directory has a new CA and a new administrator token. Add more nodes with `cluster add`.
    """
    if not options.unsafe:
        detail = "transactions after the backup's last block are lost. Read docs/restoring.md"
        raise CommandError(f"{detail}, then pass --unsafe", ExitCode.USAGE)
    (machine,) = plan_machines(
        [options.node],
        names=[options.name],
        peer_ports=parse_ports(options.peer_port, "--peer-port"),
        http_ports=parse_ports(options.http_port, "--http-port"),
    )
    shared_hosts = parse_hosts(options.tls_san or "")
    check_postgres(options.postgres)
    load_recovery_key(options.recovery_key)
    backups = backup_settings(options.backup_repository)
    source = open_source(options.from_backup, options.until)
    refuse_other_cluster(source, options.cluster_id)
    if backups and not options.ignore_repository:
        may_grow = options.postgres is not None and not options.ignore_postgres
        _check_repository(backups["backup_repository"], source, may_grow=may_grow)
    genesis = _genesis_in(source)
    request = RecoveryRequest(
        is_confirmed=True,
        defers_audit=options.defer_audit,
        ignores_responding=options.insist,
        replaces_production=options.replace_production,
        backup=options.from_backup,
        until=options.until,
        ignores_postgres=options.ignore_postgres,
        ignores_repository=options.ignore_repository,
        recovery_key=options.recovery_key,
    )
    results: list[RecoveryResult] = []

    def recover(place: Path) -> None:
        results.append(run_recovery(place, request, source, staging=place.parent))

    make_cluster(
        options.directory,
        genesis.name,
        [machine],
        authority=None,
        postgres_dsn=options.postgres,
        shared_hosts=shared_hosts,
        backups=backups,
        restore=(genesis, recover),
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


def _print_next_steps(options: RestoredCluster, machine: Machine) -> None:
    place = options.directory / machine.name
    print_line(f"{SETTINGS_NOT_RESTORED} {place}/node.toml")
    may_be_drill = options.insist and not options.replace_production
    if not (options.postgres or options.ignore_postgres or options.until or may_be_drill):
        print_line(
            "if the cluster had a PostgreSQL copy, that copy may have newer payments: do not start "
            f"this node, but delete {options.directory} and repeat the restore with --postgres"
        )
    print_line("next:")
    if is_loopback(machine.host):
        print_line(f"    bitnexus node run --data-dir {place}")
    else:
        print_line(f"    scp -rp {place} root@{copy_host(machine.host)}: && rm -r {place}/chain")
        print_line(f"    ssh root@{machine.host} sh {machine.name}/install-service.sh")
    print_line(f"to connect, run `. ./client.sh` in {options.directory}")
    if may_be_drill:
        print_line(
            "if this is a drill, stop here: give no client this address, enable no backups, and "
            "ignore the alarm SPLITBRAIN. Record no payment, because its proof would verify as "
            "production's, and delete the node afterwards (see docs/restoring.md#end-a-drill)"
        )
    print_line(
        f"{'otherwise' if may_be_drill else 'then'} add nodes with `bitnexus cluster add`, and "
        "give clients the new ca.crt. Tokens of the old access file are no longer valid"
    )
    if options.backup_repository is None:
        print_line(f"backups are off; to enable them, set backup_repository in {place}/node.toml")
