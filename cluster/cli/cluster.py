"""`bitnexus cluster`: generate the node directories and certificates of a secured cluster.

`cluster.new` is imported lazily to keep startup fast.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.node_options import (
    ClientOptions,
    IgnorePostgresOption,
    InsistOption,
    JsonOption,
    ReadReplicaOption,
    with_options,
)
from bitnexus.node.cli.output import print_result
from bitnexus.node.cli.repository import LOCATION, FromBackupOption, UntilOption

cluster_app = typer.Typer(
    no_args_is_help=True, help="Set up, upgrade and restore a secured cluster."
)

DirectoryArgument = Annotated[
    Path,
    typer.Argument(metavar="DIRECTORY", help="The directory created by `bitnexus cluster new`."),
]
PeerPortOption = Annotated[
    str,
    typer.Option(
        metavar="PORT", help="Port for traffic between nodes, or a list with one port per node."
    ),
]
HttpPortOption = Annotated[
    str,
    typer.Option(metavar="PORT", help="HTTPS port for clients, or a list with one port per node."),
]
PostgresOption = Annotated[
    str | None,
    typer.Option(
        metavar="DSN",
        help="libpq connection string of the PostgreSQL database for checkpoints. Use env:NAME or "
        "file:/PATH to read it from a variable or file. (default: no checkpoints)",
        show_default=False,
    ),
]
InheritedPostgresOption = Annotated[
    str | None,
    typer.Option(
        metavar="DSN",
        help="PostgreSQL connection string for checkpoints. (default: same as the other nodes)",
        show_default=False,
    ),
]
CaKeyOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="Private key of your own certificate authority (PEM)."),
]
TlsSanOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST,HOST,…",
        help="Additional host names and IP addresses for every certificate, such as those of a "
        "load balancer.",
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class NewCluster:
    """Options of `bitnexus cluster new`."""

    name: Annotated[
        str, typer.Argument(help="Cluster name: 1 to 63 characters from a-z, 0-9 and -.")
    ]
    nodes: Annotated[
        str, typer.Option(metavar="HOST,HOST,…", help="Host name or IP address of each node.")
    ]
    names: Annotated[
        str | None,
        typer.Option(metavar="NAME,NAME,…", help="The nodes' names. (default: node1, node2, …)"),
    ] = None
    peer_port: PeerPortOption = "7001"
    http_port: HttpPortOption = "8001"
    postgres: PostgresOption = None
    backup_repository: Annotated[
        str | None,
        typer.Option(
            metavar=LOCATION, help="Back up continuously to this repository. (default: no backups)"
        ),
    ] = None
    ca_certificate: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Sign the node certificates with this CA certificate (PEM). Requires --ca-key.",
        ),
    ] = None
    ca_key: CaKeyOption = None
    tls_san: TlsSanOption = None
    folder: Annotated[
        Path | None, typer.Option(help="The directory to create. (default: the cluster name)")
    ] = None
    no_recovery_key: Annotated[
        bool,
        typer.Option(
            "--no-recovery-key",
            help="Create no recovery key, so that the chain keeps the format that 0.2 reads.",
        ),
    ] = False
    as_json: JsonOption = False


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
    insist: InsistOption = False
    tls_san: TlsSanOption = None
    as_json: JsonOption = False


@cluster_app.command()
@with_options()
def restore(*, options: RestoredCluster) -> None:
    """Continue a lost cluster on a new node, from a backup and the recovery key alone.

    The cluster id and the receipts in the backup stay valid, and the chain records the recovery.
    The new directory has a new CA and a new administrator token. Add more nodes with `cluster add`.
    """
    if not options.unsafe:
        detail = "transactions after the backup's last block are lost. Read docs/backups.md"
        raise CommandError(f"{detail}, then pass --unsafe", ExitCode.USAGE)
    from bitnexus.cluster.new.machines import plan_machines
    from bitnexus.cluster.new.restore import restore_cluster

    (machine,) = plan_machines(
        [options.node],
        names=[options.name],
        peer_ports=_ports(options.peer_port, "--peer-port"),
        http_ports=_ports(options.http_port, "--http-port"),
    )
    restore_cluster(options, machine, shared_hosts=_hosts(options.tls_san or ""))


@cluster_app.command("new-authority")
def new_authority(
    directory: DirectoryArgument,
    *,
    replace: Annotated[
        bool,
        typer.Option(
            "--replace", help="Discard an unfinished rotation, and certificates of other CAs."
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Start rotating the certificate authority, and print the next steps.

    Replaces authority.key and the node certificates in DIRECTORY. Afterwards ca.crt contains the
    new and the old CA, and ca.new.crt contains only the new CA.
    """
    from bitnexus.cluster.new.commands import warn_of_missing_directories
    from bitnexus.cluster.new.directories import CA_FILE, NEW_CA_FILE, replace_authority

    names = replace_authority(directory, may_discard=replace)
    warn_of_missing_directories(directory)
    print_result(
        {"renewed": names, "ca_file": str((directory / CA_FILE).absolute())},
        f"created a new CA and certificates for {', '.join(names)}; next:",
        f"    1. give every client {directory / CA_FILE}, which contains both CAs",
        f"    2. bitnexus cluster renew {directory} --copy-to TARGET",
        f"    3. mv {directory / NEW_CA_FILE} {directory / CA_FILE}, and give it to every client",
        as_json=as_json,
    )


@cluster_app.command()
@with_options()
def new(*, options: NewCluster) -> None:
    """Create a ready-to-run directory for each node, and print the next steps.

    Each directory contains the node's key and certificate, the genesis file, an access file that
    lists the administrator's token, node.toml, a systemd unit and a compose.yaml.
    """
    from bitnexus.cluster.new.commands import make_new_cluster
    from bitnexus.cluster.new.machines import check_name, plan_machines

    check_name(options.name, option="NAME")
    machines = plan_machines(
        _words(options.nodes),
        names=_words(options.names or ""),
        peer_ports=_ports(options.peer_port, "--peer-port"),
        http_ports=_ports(options.http_port, "--http-port"),
    )
    if (options.ca_certificate is None) != (options.ca_key is None):
        raise CommandError("--ca-certificate and --ca-key must be used together", ExitCode.USAGE)
    make_new_cluster(options, machines, shared_hosts=_hosts(options.tls_san or ""))


@cluster_app.command()
def add(  # noqa: PLR0913 - one parameter for each option
    directory: DirectoryArgument,
    *,
    node: Annotated[
        str, typer.Option(metavar="HOST", help="Host name or IP address of the new node.")
    ],
    name: Annotated[
        str | None, typer.Option(help="The node's name. (default: the first unused nodeN)")
    ] = None,
    peer_port: Annotated[
        str | None,
        typer.Option(
            metavar="PORT",
            help="Port for traffic between nodes. (default: based on the other members)",
        ),
    ] = None,
    http_port: Annotated[
        str | None,
        typer.Option(
            metavar="PORT", help="HTTPS port for clients. (default: based on the other members)"
        ),
    ] = None,
    postgres: InheritedPostgresOption = None,
    from_backup: FromBackupOption = None,
    read_replica: ReadReplicaOption = False,
    ca_key: CaKeyOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create the directory for a node that joins the running cluster, and print the next steps.

    The node gets the backup and witness settings of the running members. With the name or the
    address of a member that is down, it becomes that member's replacement.
    """
    from bitnexus.cluster.new.commands import add_new_node
    from bitnexus.cluster.new.joining import RequestedNode
    from bitnexus.cluster.new.machines import checked_host

    requested = RequestedNode(
        host=checked_host(node),
        name=name,
        peer_ports=_ports(peer_port or "", "--peer-port"),
        http_ports=_ports(http_port or "", "--http-port"),
    )
    add_new_node(
        directory,
        requested,
        postgres_dsn=postgres,
        backup=from_backup,
        is_read_replica=read_replica,
        ca_key=ca_key,
        as_json=as_json,
    )


@cluster_app.command()
def renew(
    directory: DirectoryArgument,
    *,
    copy_to: Annotated[
        str | None,
        typer.Option(
            metavar="TARGET",
            help="Copy each certificate to its node with scp. {host} and {name} are replaced for "
            "each node, as in 'root@{host}:/var/lib/bitnexus/node/tls.pem'.",
        ),
    ] = None,
    tls_san: TlsSanOption = None,
    ca_key: CaKeyOption = None,
    as_json: JsonOption = False,
) -> None:
    """Renew all node certificates. A running node loads its new certificate within a second."""
    from bitnexus.cluster.new.commands import renew_all

    renew_all(
        directory,
        copy_to=copy_to,
        ca_key=ca_key,
        shared_hosts=None if tls_san is None else _hosts(tls_san),
        as_json=as_json,
    )


@cluster_app.command()
@with_options(timeout=30.0)
def upgrade(*, nodes: ClientOptions) -> None:
    """Switch the chain to the newest format. Older releases can then no longer be members.

    Every member must be running and accept the format. The switch cannot be undone.
    """
    number = nodes.call(lambda ledger: ledger.upgrade_chain())
    print_result({"chain_format": number}, f"the chain has format {number}", as_json=nodes.as_json)


@cluster_app.command("confirm-clock")
@with_options()
def confirm_clock(*, nodes: ClientOptions) -> None:
    """Make each given node adopt a forward step of its system clock (alarm CLOCKSTEP).

    Holds that are due by the new time expire once a majority has adopted it. This cannot be undone.
    """
    from bitnexus.node.cli.calls import call

    confirmed, failures = [], []
    for url in nodes.urls:
        try:
            one = call([url], lambda ledger: ledger.confirm_clock(), timeout_s=nodes.timeout)
        except CommandError as error:
            failures.append(error)
        else:
            confirmed.append(one)
    lines = (
        f"{one.node} adopted a step of {one.step_s} s"
        if one.step_s
        else f"{one.node} has no pending step"
        for one in confirmed
    )
    if confirmed:
        print_result({"nodes": confirmed}, *lines, as_json=nodes.as_json)
    if failures:
        raise CommandError("; ".join(dict.fromkeys(map(str, failures))), failures[0].exit_code)


@cluster_app.command("recovery-key")
@with_options(timeout=30.0)
def recovery_key(
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="The key file. It is created if it is missing.")
    ],
    *,
    replace: Annotated[
        bool,
        typer.Option(
            "--replace", help="Replace a registered key, which then cannot restore later backups."
        ),
    ] = False,
    nodes: ClientOptions,
) -> None:
    """Register the key that can continue the ledger from a backup.

    Keep the file offline. This switches the chain to format 2, like `cluster upgrade`.
    """
    from bitnexus.node.cli.member_changes import current_status
    from bitnexus.node.identity import create_key, load_identity

    existing = load_identity(file).public_key if file.exists() else None
    registered = None if replace else current_status(nodes).recovery_key
    if registered is not None and bytes.fromhex(registered) != existing:
        raise CommandError(
            f"the recovery key {registered} is already registered, and {file} does not contain it. "
            "Nothing was changed. To retire the registered key, pass --replace",
            ExitCode.ALREADY_THERE,
        )
    is_new, key = existing is None, existing or create_key(file).public_key
    try:
        index = nodes.call(lambda ledger: ledger.set_recovery_key(key)).index
    except CommandError as error:
        advice = f". Do not rely on the new key in {file} until this command succeeds" * is_new
        raise CommandError(f"{error}{advice}", error.exit_code) from error
    retired = f"keep any earlier key: a restore that ends before block {index} needs it"
    print_result(
        {"recovery_key": key.hex(), "index": index, "file": str(file.absolute())},
        f"created a new key in {file}" if is_new else f"read the existing key in {file}",
        f"registered the recovery key {key.hex()} in block {index}",
        retired if replace else "no other key was registered, so none was retired",
        f"next: take a backup, and move {file} to offline storage",
        as_json=nodes.as_json,
    )


def _words(text: str) -> list[str]:
    return [word.strip() for word in text.split(",")] if text else []


def _hosts(text: str) -> tuple[str, ...]:
    from bitnexus.cluster.new.machines import checked_host

    return tuple(checked_host(word) for word in _words(text))


def _ports(text: str, option: str) -> list[int]:
    words = _words(text)
    for word in words:
        if not (word.isascii() and word.isdigit()):
            raise CommandError(f"{option}: {word!r} is not a port number", ExitCode.USAGE)
    return [int(word) for word in words]
