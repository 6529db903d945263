"""The options and the output of the commands that create a node's data directory."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

import typer

from bitnexus.cluster.new.node import COPIES, Introduction, NewNode, cluster_id, optional_settings
from bitnexus.cluster.offline.chain_builder import ChainEnd
from bitnexus.cluster.output import print_line, warn, write_json
from bitnexus.consensus.membership.members import Member
from bitnexus.node.client.policy.urls import hide_passwords
from bitnexus.node.config import NODE_FILE
from bitnexus.node.recovery.bootstrap import MEMBER_FILE

JoinOption = Annotated[
    str | None,
    typer.Option(
        metavar="URL", help="Join a running cluster: the HTTP address of any of its nodes."
    ),
]
SETTINGS_NOT_RESTORED: Final = (
    "a backup has no settings. If the cluster used audit_all_writes, witnesses or other shared "
    "settings, set them again in"
)
ExpectedIdOption = Annotated[
    str | None, typer.Option(metavar="HEX", help="The expected cluster id.")
]


@dataclass(frozen=True, slots=True, kw_only=True)
class DataDirOptions:
    """The options of every command that creates a data directory."""

    data_dir: Annotated[
        Path, typer.Option(help="The new node's data directory. Must be empty or not exist.")
    ]
    name: Annotated[
        str, typer.Option(help="The new node's name: 1 to 63 characters from a-z, 0-9 and -.")
    ]
    peer: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="This node's address for other nodes.")
    ]
    http: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="This node's address for HTTP clients.")
    ]
    access_file: Annotated[
        Path | None,
        typer.Option(
            "--access",
            metavar="FILE",
            help="Require a token from this access file for HTTP. See `bitnexus token`.",
        ),
    ] = None
    tls_certificate: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Serve HTTPS with this certificate chain (PEM)."),
    ] = None
    tls_key: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="The certificate's key (PEM), if not in the same file."),
    ] = None
    insecure_http: Annotated[
        bool,
        typer.Option(
            "--insecure-http",
            help="Allow unencrypted or unauthenticated HTTP on a non-loopback address.",
        ),
    ] = False


def print_created(
    new: NewNode,
    member: Member,
    cluster: Introduction | None,
    *,
    join_url: str | None,
    head: ChainEnd | None,
    as_json: bool,
) -> None:
    """Print what was created and the next steps."""
    file = new.data_dir / MEMBER_FILE
    settings, warnings = optional_settings(new, cluster)
    for warning in warnings:
        warn(f"{member.name} {warning} in {new.data_dir / NODE_FILE}")
    if as_json:
        made: dict[str, object] = {
            "name": member.name,
            "public_key": member.public_key.hex(),
            "peer": member.peer,
            "http": member.http,
            "data_dir": str(new.data_dir.absolute()),
            "member_file": str(file.absolute()),
        }
        made |= {} if cluster is None else cluster_document(cluster)
        write_json(
            made if head is None else made | {"through": head.index, "hash": head.hash.hex()}
        )
        return
    print_line(f"created {new.data_dir} for {member.name}, public key {member.public_key.hex()}")
    for key, source in new.copied.items():
        print_line(f"the node reads {new.data_dir / COPIES[key]}, which is a copy of {source}")
    if inherited := [key for key in settings if not getattr(new, key, None)]:
        print_line(f"inherited from the running members: {', '.join(inherited)}")
    if head is not None:
        print_line(f"restored the chain through block {head.index}, {head.hash.hex()}")
    if cluster is None:
        print_line(f"next: run `bitnexus node genesis` with {file} and the other member files,")
        print_line(f"      copy the resulting genesis.json into {new.data_dir},")
        print_line(f"      then run `bitnexus node run --data-dir {new.data_dir}`")
        return
    _print_joining(new.data_dir, file, join_url, cluster)


def cluster_document(cluster: Introduction) -> dict[str, object]:
    return {
        "cluster_id": cluster_id(cluster.genesis),
        "incarnation": cluster.invitation.incarnation.hex(),
        "cluster": cluster.genesis.name,
        "members": [member.name for member in cluster.invitation.members],
    }


def _print_joining(data_dir: Path, file: Path, join_url: str | None, cluster: Introduction) -> None:
    names = ", ".join(member.name for member in cluster.invitation.members)
    if join_url is None:
        print_line(
            f"the node belongs to cluster {cluster.genesis.name} (members {names}), with cluster id"
        )
        print_line(f"      {cluster_id(cluster.genesis)}")
        print_line(
            "      check that this is the expected id. The node is not a member of the cluster"
        )
        print_line(f"{SETTINGS_NOT_RESTORED} {data_dir / NODE_FILE}")
        print_line(f"next: bitnexus verify --data-dir {data_dir}, or bitnexus export")
        print_line("      to restore the cluster, see docs/operate/restoring.md#from-a-backup")
        return
    print_line(f"the node joins cluster {cluster.genesis.name} (members {names}), with cluster id")
    print_line(f"      {cluster_id(cluster.genesis)}")
    print_line("      compare this id with `bitnexus status --json` on another node")
    print_line(f"next: bitnexus node run --data-dir {data_dir}")
    print_line(f"      bitnexus member add --file {file} --node {hide_passwords(join_url)}")
