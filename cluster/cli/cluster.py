"""`bitnexus cluster …`: the folders of a whole secured cluster, and its certificates.

The work is in `cluster.new`, imported only when a command runs.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.node_options import JsonOption, with_options

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.cluster.new.machines import Machine
    from bitnexus.consensus.membership.members import Member

cluster_app = typer.Typer(
    no_args_is_help=True, help="Set up a secured cluster on machines of your own."
)

FolderArgument = Annotated[
    Path, typer.Argument(metavar="FOLDER", help="What `bitnexus cluster new` has made.")
]
PeerPortOption = Annotated[
    str,
    typer.Option(metavar="PORT", help="Where the nodes reach each other; or one port for each."),
]
HttpPortOption = Annotated[
    str, typer.Option(metavar="PORT", help="Where clients reach the nodes; or one port for each.")
]
PostgresOption = Annotated[
    str | None,
    typer.Option(
        metavar="DSN",
        help="Where checkpoints go, as libpq connection string; or env:NAME or file:/PATH that "
        "has it. (default: none are kept)",
        show_default=False,
    ),
]
CaKeyOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="The key of an authority of your own (PEM)."),
]
TlsSanOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST,HOST,…",
        help="Names and addresses that all certificates are for as well, such as a load "
        "balancer's.",
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class NewCluster:
    """What `bitnexus cluster new` is told."""

    name: Annotated[
        str, typer.Argument(help="The cluster's name, and its folder's: 1 to 63 of a-z, 0-9 and -.")
    ]
    nodes: Annotated[
        str, typer.Option(metavar="HOST,HOST,…", help="The address of each node's machine.")
    ]
    names: Annotated[
        str | None,
        typer.Option(metavar="NAME,NAME,…", help="The nodes' names. (default: node1, node2, …)"),
    ] = None
    peer_port: PeerPortOption = "7001"
    http_port: HttpPortOption = "8001"
    postgres: PostgresOption = None
    ca_certificate: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Certificates are signed by this authority (PEM), with --ca-key."
        ),
    ] = None
    ca_key: CaKeyOption = None
    tls_san: TlsSanOption = None
    folder: Annotated[
        Path | None, typer.Option(help="The folder to make. (default: the cluster's name)")
    ] = None
    as_json: JsonOption = False


@cluster_app.command()
@with_options()
def new(*, options: NewCluster) -> None:
    """Make a folder for each machine with all that its node needs, and say what to type next.

    Each has the node's key and certificate, the genesis, the access file with an administrator's
    token, node.toml, a unit for systemd and a compose.yaml.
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
        raise CommandError("--ca-certificate and --ca-key go together", ExitCode.USAGE)
    make_new_cluster(options, machines, shared_hosts=_hosts(options.tls_san or ""))


@cluster_app.command()
def add(
    folder: FolderArgument,
    *,
    node: Annotated[str, typer.Option(metavar="HOST", help="The address of its machine.")],
    name: Annotated[
        str | None, typer.Option(help="The node's name. (default: the next free node1, node2, …)")
    ] = None,
    peer_port: Annotated[
        str | None,
        typer.Option(metavar="PORT", help="Its port for peers. (default: as the other members)"),
    ] = None,
    http_port: Annotated[
        str | None,
        typer.Option(metavar="PORT", help="Its port for clients. (default: as the other members)"),
    ] = None,
    postgres: Annotated[
        str | None,
        typer.Option(
            metavar="DSN",
            help="Where its checkpoints go. (default: as the other nodes have it)",
            show_default=False,
        ),
    ] = None,
    ca_key: CaKeyOption = None,
    as_json: JsonOption = False,
) -> None:
    """Make the folder of one more node, which joins the running cluster; say what to type next."""
    from bitnexus.cluster.new.commands import add_new_node
    from bitnexus.cluster.new.machines import checked_host, default_ports, plan_machines

    host, node_name = checked_host(node), name or _free_name(folder)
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

    add_new_node(folder, plan, postgres_dsn=postgres, ca_key=ca_key, as_json=as_json)


@cluster_app.command()
def renew(
    folder: FolderArgument,
    *,
    copy_to: Annotated[
        str | None,
        typer.Option(
            metavar="TARGET",
            help="Copy each certificate to its node by scp, where {host} and {name} are the "
            "node's: 'root@{host}:/var/lib/bitnexus/node/tls.pem'.",
        ),
    ] = None,
    tls_san: TlsSanOption = None,
    ca_key: CaKeyOption = None,
    as_json: JsonOption = False,
) -> None:
    """Renew the certificate of every node; a running node uses its new one within a second."""
    from bitnexus.cluster.new.commands import renew_all

    renew_all(
        folder,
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
            raise CommandError(f"{option}: {word!r} is no port", ExitCode.USAGE)
    return [int(word) for word in words]


def _free_name(folder: Path) -> str:
    number = 1
    while (folder / f"node{number}").exists():
        number += 1
    return f"node{number}"
