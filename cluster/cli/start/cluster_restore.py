"""`bitnexus cluster restore`: continues a lost cluster from a backup and its recovery key."""

from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Annotated

import typer

from bitnexus.cluster.cli.new_node import SETTINGS_NOT_RESTORED, ExpectedIdOption
from bitnexus.cluster.cli.node_options import LOCATION, JsonOption, UntilOption, with_options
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
from bitnexus.cluster.cli.start.recover import (
    RecoveryOptions,
    print_plan,
    recovery_document,
)
from bitnexus.cluster.errors import CommandError, ExitCode, cleaning_up
from bitnexus.cluster.new.directories import copy_host
from bitnexus.cluster.new.machines import Machine, plan_machines
from bitnexus.cluster.new.node import cluster_id
from bitnexus.cluster.output import print_line, write_json
from bitnexus.cluster.recovery.lost_cluster import restore_cluster
from bitnexus.cluster.recovery.procedure import RecoveryRequest, load_recovery_key
from bitnexus.node.config import is_loopback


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
    cluster_id: ExpectedIdOption = None
    until: UntilOption = None
    backup_repository: Annotated[
        str | None,
        typer.Option(metavar=LOCATION, help="Continue backups here, and keep its newer blocks."),
    ] = None
    postgres: PostgresOption = None
    tls_san: TlsSanOption = None
    as_json: JsonOption = False


@with_options()
@cleaning_up()
def restore(*, options: RestoredCluster, choices: RecoveryOptions) -> None:
    """Continue a lost cluster on a new node, from a backup and the recovery key alone.

    The cluster id and the receipts in the backup stay valid, and the chain records the recovery.
    The new directory has a new CA and a new administrator token. Add more nodes with `cluster add`.
    """
    if not options.unsafe:
        detail = (
            "transactions after the backup's last block are lost. Read "
            "docs/operate/restoring.md#from-a-backup"
        )
        raise CommandError(f"{detail}, then pass --unsafe", ExitCode.USAGE)
    _require_copies(options, choices)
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
    request = RecoveryRequest(
        is_confirmed=True,
        backup=options.from_backup,
        until=options.until,
        recovery_key=options.recovery_key,
        **asdict(choices),
    )
    genesis, result = restore_cluster(
        options.directory,
        machine,
        request,
        cluster_id=options.cluster_id,
        postgres_dsn=options.postgres,
        shared_hosts=shared_hosts,
        backups=backups,
    )
    identifier = cluster_id(genesis)
    if options.as_json:
        place = {"cluster_id": identifier, "folder": str(options.directory.absolute())}
        write_json(place | recovery_document(result))
        return
    print_plan(result, request)
    print_line(f"created {options.directory} for {genesis.name} with cluster id {identifier}")
    _print_next_steps(options, machine, may_be_drill=_is_drill(choices))


def _is_drill(choices: RecoveryOptions) -> bool:
    return choices.ignores_responding and not choices.replaces_production


def _require_copies(options: RestoredCluster, choices: RecoveryOptions) -> None:
    """Require a decision about each copy, because a backup does not show which copies exist."""
    missing = []
    if not (options.postgres or choices.ignores_postgres):
        missing.append("--postgres DSN, or --ignore-postgres if the cluster had no PostgreSQL copy")
    if not (options.backup_repository or choices.ignores_repository):
        missing.append("--backup-repository LOCATION, or --ignore-repository for no backups")
    if missing and not (options.until or _is_drill(choices)):
        detail = "the cluster's copies may have newer payments than the backup"
        raise CommandError(f"{detail}. Pass {'. Also pass '.join(missing)}", ExitCode.USAGE)


def _print_next_steps(options: RestoredCluster, machine: Machine, *, may_be_drill: bool) -> None:
    place = options.directory / machine.name
    print_line(f"{SETTINGS_NOT_RESTORED} {place}/node.toml")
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
            "production's, and delete the node afterwards "
            "(see docs/operate/restoring.md#end-a-drill)"
        )
    print_line(
        f"{'otherwise' if may_be_drill else 'then'} add nodes with `bitnexus cluster add`, and "
        "give clients the new ca.crt. Tokens of the old access file are no longer valid "
        "(docs/operate/restoring.md#finish-the-recovery)"
    )
    if options.backup_repository is None:
        print_line(f"backups are off; to enable them, set backup_repository in {place}/node.toml")
