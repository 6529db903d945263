"""`bitnexus checkpoint`: prepares the PostgreSQL tables, and restores a node from them."""

import asyncio
from dataclasses import asdict
from typing import Annotated

import typer

from bitnexus.cluster.cli.group import OneLineGroup
from bitnexus.cluster.cli.new_node import (
    DataDirOptions,
    ExpectedIdOption,
    JoinOption,
    print_created,
)
from bitnexus.cluster.cli.node_options import JsonOption, node_urls, with_options
from bitnexus.cluster.errors import postgres_errors
from bitnexus.cluster.new.node import NewNode, make_restored_node
from bitnexus.cluster.offline.restore import open_postgres
from bitnexus.cluster.output import print_result
from bitnexus.consensus.transaction import MAX_CHAIN_FORMAT
from bitnexus.storage.postgres.checkpoint import prepare as prepare_tables

checkpoint_app = typer.Typer(
    cls=OneLineGroup, no_args_is_help=True, help="Manage the copy of the chain in PostgreSQL."
)


@checkpoint_app.command()
def prepare(
    *,
    postgres: Annotated[
        str,
        typer.Option(
            metavar="DSN",
            help="A libpq connection string for the owner of the tables, or env:NAME or "
            "file:/PATH to read it from.",
        ),
    ],
    role: Annotated[
        str | None,
        typer.Option(help="Grant this database role the append-only access that nodes need."),
    ] = None,
    chain_format: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=MAX_CHAIN_FORMAT,
            help="The chain format to prepare for. Format 2 adds the tables for accounts, and "
            "formats 3 and 5 add columns. Every node must support the format. (default: the "
            "newest for new tables, and otherwise no change)",
            show_default=False,
        ),
    ] = None,
    search_indexes: Annotated[
        bool,
        typer.Option(
            "--search-indexes",
            help="Also build the indexes for searches by metadata, amount and booking date. The "
            "copy continues meanwhile, and an interrupted build resumes at the next run.",
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Create or migrate the checkpoint tables, and grant privileges to the nodes.

    Needed only if the nodes' role is append-only, or for the search indexes. Otherwise a node
    creates and migrates the tables automatically. Safe to run repeatedly.
    """
    with postgres_errors():
        version = asyncio.run(
            prepare_tables(
                postgres, role=role, chain_format=chain_format, search_indexes=search_indexes
            )
        )
    granted = f"; granted append-only access to {role}" if role else ""
    text = f"the tables are at schema version {version}{granted}"
    text += "; the search indexes are complete" * search_indexes
    print_result({"version": version, "role": role}, text, as_json=as_json)


@checkpoint_app.command("restore")
@with_options()
def checkpoint_restore(
    *,
    postgres: Annotated[
        str,
        typer.Option(
            metavar="DSN",
            help="A libpq connection string, or env:NAME or file:/PATH to read it from.",
        ),
    ],
    options: DataDirOptions,
    join: JoinOption = None,
    cluster_id: ExpectedIdOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create a new node's data directory from PostgreSQL, verifying every block.

    The node gets a new key. At the first invalid row, the command reports the block, removes its
    partial output and exits with code 19.
    """
    new, source = NewNode(**asdict(options)), open_postgres(postgres)
    url = None if join is None else node_urls([join])[0]
    member, cluster = make_restored_node(new, source, join_url=url, cluster_id=cluster_id)
    print_created(new, member, cluster, join_url=url, head=source.head, as_json=as_json)
