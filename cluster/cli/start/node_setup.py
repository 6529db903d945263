"""`bitnexus node init`, `node genesis` and `node rejoin`: set up nodes on separate machines."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from bitnexus.cluster.cli.node_options import (
    JoinOption,
    JsonOption,
    NodeOptions,
    node_urls,
    with_options,
)
from bitnexus.cluster.cli.repository import FromBackupOption, UntilOption
from bitnexus.cluster.cli.start.init import (
    NewNode,
    cluster_id,
    init_node,
    introduce,
    make_genesis,
    print_created,
    rejoin,
)
from bitnexus.cluster.cli.start.restore import make_restored_node, open_source
from bitnexus.cluster.output import print_result, warn
from bitnexus.node.process.errors import CommandError, ExitCode


@with_options()
def init_command(
    *,
    options: NodeOptions,
    join: JoinOption = None,
    cluster_id: Annotated[
        str | None,
        typer.Option(metavar="HEX", help="With --join or --from-backup: the expected cluster id."),
    ] = None,
    from_backup: FromBackupOption = None,
    until: UntilOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create a node's data directory, with a secret key, node.toml and member.json.

    Never overwrites files. For a new cluster, next run `bitnexus node genesis` with the member.json
    of every node. With --join, next run `bitnexus member add` with this node's member.json.
    """
    if cluster_id is not None and join is None and from_backup is None:
        raise CommandError("--cluster-id requires --join or --from-backup", ExitCode.USAGE)
    if until is not None and from_backup is None:
        raise CommandError("--until requires --from-backup", ExitCode.USAGE)
    if options.read_replica and join is None:
        raise CommandError("--read-replica requires --join", ExitCode.USAGE)
    if options.client_bind is None and (options.client_keys or options.insecure_clients):
        detail = "--client-key and --insecure-clients require --clients"
        raise CommandError(detail, ExitCode.USAGE)
    new = NewNode(**asdict(options))
    url = None if join is None else node_urls([join])[0]
    if from_backup is None:
        cluster = None if url is None else introduce(url, cluster_id=cluster_id)
        member = init_node(new, cluster)
        print_created(new, member, cluster, join_url=url, head=None, as_json=as_json)
        return
    source = open_source(from_backup, until)
    make_restored_node(new, source, join_url=url, cluster_id=cluster_id, as_json=as_json)
    if until is not None and join is None:
        warn(
            "a recovery of this directory would accept the tokens that were revoked after --until. "
            "To keep them blocked, pass --until to `cluster restore` or `node recover` instead"
        )


def genesis_command(
    *,
    members: Annotated[list[Path], typer.Argument(help="The member.json of each node.")],
    cluster: Annotated[
        str, typer.Option(help="The cluster's name: 1 to 63 characters from a-z, 0-9 and -.")
    ],
    output: Annotated[
        Path, typer.Option("--output", "-o", help="The file to write. Never overwritten.")
    ] = Path("genesis.json"),
    as_json: JsonOption = False,
) -> None:
    """Create the genesis file of a new cluster. Copy it into each node's data directory."""
    genesis = make_genesis(cluster, members, output)
    names = [member.name for member in genesis.members]
    identifier = cluster_id(genesis)
    print_result(
        {"cluster_id": identifier, "file": str(output.absolute()), "members": names},
        f"created {output} for cluster {identifier} with members {', '.join(names)}",
        "next: copy it into the data directory of each node, then run `bitnexus node run` there",
        as_json=as_json,
    )


def rejoin_command(
    *,
    data_dir: Annotated[
        Path, typer.Option(help="The data directory of the node that was offline.")
    ],
    node: Annotated[
        str,
        typer.Option("--node", metavar="URL", help="The HTTP address of a node of the cluster."),
    ],
    as_json: JsonOption = False,
) -> None:
    """Refresh a node's member list if the members' addresses changed while it was offline."""
    rejoin(data_dir, node_urls([node])[0], as_json=as_json)
