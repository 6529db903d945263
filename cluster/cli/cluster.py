"""`bitnexus cluster`: generate the node directories and certificates of a secured cluster.

`cluster.new` is imported lazily to keep startup fast.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.node_options import JsonOption, with_options
from bitnexus.node.cli.repository import LOCATION, FromBackupOption

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.cluster.new.machines import Machine
    from bitnexus.consensus.membership.members import Member

cluster_app = typer.Typer(
    no_args_is_help=True, help="Set up a secured cluster on your own machines."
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
    as_json: JsonOption = False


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
def add(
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
    postgres: Annotated[
        str | None,
        typer.Option(
            metavar="DSN",
            help="PostgreSQL connection string for checkpoints. (default: same as the other nodes)",
            show_default=False,
        ),
    ] = None,
    from_backup: FromBackupOption = None,
    ca_key: CaKeyOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create the directory for a node that joins the running cluster, and print the next steps."""
    from bitnexus.cluster.new.commands import add_new_node
    from bitnexus.cluster.new.machines import checked_host, default_ports, plan_machines

    host, node_name = checked_host(node), name or _free_name(directory)
    peer_ports = _ports(peer_port or "", "--peer-port")
    http_ports = _ports(http_port or "", "--http-port")

    def plan(members: Sequence[Member]) -> Machine:
        peer, http = default_ports(members, name=node_name, host=host)
        return plan_machines(
            [host],
            names=[node_name],
            peer_ports=peer_ports or [peer],
            http_ports=http_ports or [http],
        )[0]

    add_new_node(
        directory, plan, postgres_dsn=postgres, backup=from_backup, ca_key=ca_key, as_json=as_json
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


def _free_name(directory: Path) -> str:
    number = 1
    while (directory / f"node{number}").exists():
        number += 1
    return f"node{number}"
