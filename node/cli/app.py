"""The command line of a node and its clients: every command, its options and their help.

The work is in `node.cli_*`, imported only by the command that needs it, so that a command starts
quickly. `bitnexus` is this and `up` (`cluster.cli.app`); `python -m bitnexus.node.cli.app` is this
alone.
"""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Literal

import typer

from bitnexus.node import VERSION
from bitnexus.node.cli.checkpoint import checkpoint_app
from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.group import IndexCommand, OneLineGroup
from bitnexus.node.cli.ledger import block, receipt, submit, transaction, transactions
from bitnexus.node.cli.member import member_app, transfer_leadership
from bitnexus.node.cli.node_options import (
    JoinOption,
    JsonOption,
    NodeOption,
    NodeOptions,
    Nodes,
    TimeoutOption,
    node_urls,
    with_options,
)
from bitnexus.node.cli.proof import head_app, known_cluster, proof_app
from bitnexus.node.cli.statement import statement, totals, users
from bitnexus.node.cli.token import client_key_app, token_app

app = typer.Typer(
    cls=OneLineGroup,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)
node_app = typer.Typer(
    cls=OneLineGroup, no_args_is_help=True, help="Set up and run one node of a cluster."
)
app.add_typer(node_app, name="node", rich_help_panel="A node of your own")


FromBackupOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FOLDER", help="Begin with the blocks of this backup, once all are verified."
    ),
]
_LEDGER = "The ledger"
_OPERATION = "Operation"


def _show_version(asked: bool) -> None:  # noqa: FBT001 - typer's way to call it
    if asked:
        typer.echo(f"bitnexus {VERSION}")
        raise typer.Exit


@app.callback()
def bitnexus(
    *,
    version: Annotated[
        bool,
        typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version."),
    ] = False,
) -> None:
    """BitNexus Ledger: a small replicated ledger. Every command takes --json for machines."""
    assert not version, "the version is shown before anything else"


for ledger_command in (submit, transaction, transactions, statement, totals, users, receipt):
    app.command(rich_help_panel=_LEDGER)(ledger_command)
app.command(rich_help_panel=_LEDGER, cls=IndexCommand)(block)


@app.command(rich_help_panel=_OPERATION)
@with_options(timeout=2.0)
def status(
    *,
    watch: Annotated[
        bool, typer.Option("--watch", help="Show it anew every second until Ctrl-C.")
    ] = False,
    nodes: Nodes,
) -> None:
    """Show every node: its role, how far it is, and what it raises alarm about."""
    from bitnexus.node.cli.status import show_status

    raise typer.Exit(show_status(nodes, watch=watch))


@app.command(rich_help_panel=_OPERATION)
def doctor(
    data_dir: Annotated[Path, typer.Argument(help="The node's folder.")] = Path(),
    *,
    timeout: TimeoutOption = 5.0,
    as_json: JsonOption = False,
) -> None:
    """Look at a node, its machine and its cluster, and say what to do; exits with 0 if all is well.

    Looks at configuration, file modes, certificate, disk, ports, limits and versions, and at what
    the node says of itself and of the others. Changes nothing.
    """
    from bitnexus.node.cli.doctor import examine, show_findings

    raise typer.Exit(show_findings(examine(data_dir, timeout_s=timeout), as_json=as_json))


@app.command(rich_help_panel=_OPERATION)
def verify(
    *,
    data_dir: Annotated[
        Path | None,
        typer.Option(help="Walk the chain on disk in a node's folder; the node may run."),
    ] = None,
    node: NodeOption = None,
    postgres: Annotated[
        str | None,
        typer.Option(metavar="DSN", help="With --data-dir: compare PostgreSQL with that chain."),
    ] = None,
    genesis: Annotated[
        Path | None,
        typer.Option(
            help="Trust this genesis file. (default: the folder's, or what the node tells)"
        ),
    ] = None,
    export_file: Annotated[
        Path | None,
        typer.Option(
            "--export",
            metavar="FILE",
            help="Check an export by FILE.proof beside it, without asking any node.",
        ),
    ] = None,
    cluster_id: Annotated[
        str | None,
        typer.Option(metavar="HEX", help="With --export: the ledger's id, instead of --genesis."),
    ] = None,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Walk chains block by block, computing every hash, root and signature anew.

    With --data-dir a chain on disk and its index, with --export a file that `bitnexus export` made,
    with --node or without any of them the chains that nodes tell. Ends at the first block that does
    not hold, names it, and exits with code 19.
    """
    from bitnexus.node.cli.verify import show_verdicts, verify_all

    if export_file is not None:
        if data_dir is not None or node or postgres is not None:
            raise CommandError("--export stands alone: it asks no node or folder", ExitCode.USAGE)
        from bitnexus.node.cli.verify import verify_export

        verdict = verify_export(export_file, cluster_id=known_cluster(genesis, cluster_id))
        show_verdicts([verdict], as_json=as_json)
        return
    if cluster_id is not None:
        raise CommandError("--cluster-id is for --export", ExitCode.USAGE)
    if data_dir is None and postgres is not None:
        raise CommandError("--postgres needs --data-dir to compare with", ExitCode.USAGE)
    verdicts = verify_all(
        data_dir=data_dir,
        urls=node_urls(node) if node or data_dir is None else [],
        postgres_dsn=postgres,
        genesis_file=genesis,
        timeout_s=timeout,
    )
    show_verdicts(verdicts, as_json=as_json)


app.add_typer(member_app, name="member", rich_help_panel=_OPERATION)
app.add_typer(proof_app, name="proof", rich_help_panel=_LEDGER)
app.add_typer(head_app, name="head", rich_help_panel=_LEDGER)
app.add_typer(checkpoint_app, name="checkpoint", rich_help_panel=_OPERATION)
app.add_typer(client_key_app, name="client-key", rich_help_panel=_OPERATION)
app.add_typer(token_app, name="token", rich_help_panel=_OPERATION)
app.command("transfer-leadership", rich_help_panel=_OPERATION)(transfer_leadership)


@app.command(rich_help_panel=_OPERATION)
def backup(
    *,
    data_dir: Annotated[
        Path, typer.Option("--data-dir", help="The folder of a node, running or not, or a backup.")
    ],
    output: Annotated[
        Path, typer.Option("--output", "-o", help="The folder to make; never overwritten.")
    ],
    as_json: JsonOption = False,
) -> None:
    """Copy the committed blocks of a node, verifying each, while it runs or when it is stopped.

    The backup holds no key and no votes: it makes new nodes (`bitnexus node init --from-backup`),
    and can be verified and exported like a data folder. Warns if the node is stopped or not ready,
    because the backup may then lack the newest transactions.
    """
    from bitnexus.node.cli.export import back_up

    back_up(data_dir, output, as_json=as_json)


@app.command(rich_help_panel=_OPERATION)
def export(
    *,
    data_dir: Annotated[
        Path | None,
        typer.Option(help="The folder of a node, running or not, or a backup."),
    ] = None,
    node: Annotated[
        str | None,
        typer.Option(
            "--node", metavar="URL", help="A running node instead; its leader must confirm it."
        ),
    ] = None,
    timeout: TimeoutOption = 10.0,
    what: Annotated[
        Literal["blocks", "transactions"], typer.Option(help="What each line is.")
    ] = "transactions",
    output: Annotated[
        Path, typer.Option("--output", "-o", help="The file to write; never overwritten.")
    ],
    resume: Annotated[
        bool, typer.Option("--resume", help="Go on where an earlier run of the same ended.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Write the committed chain as JSON lines, one for each block or each transaction, in order.

    Interrupted and resumed, or run again later, it comes to the same bytes as in one run.
    """
    from bitnexus.node.cli.export import export_chain

    if data_dir is not None and node is None:
        where: Path | str = data_dir
    elif node is not None and data_dir is None:
        (where,) = node_urls([node])
    else:
        raise CommandError("give either --data-dir or --node", ExitCode.USAGE)
    export_chain(where, output, what=what, may_resume=resume, timeout_s=timeout, as_json=as_json)


@node_app.command("init")
@with_options()
def node_init(
    *,
    options: NodeOptions,
    join: JoinOption = None,
    cluster_id: Annotated[
        str | None,
        typer.Option(metavar="HEX", help="With --join or --from-backup: refuse another cluster."),
    ] = None,
    from_backup: FromBackupOption = None,
    as_json: JsonOption = False,
) -> None:
    """Make a node's folder: its secret key, its node.toml, and member.json to hand to the others.

    Refuses to overwrite anything. Next: `bitnexus node genesis` with every node's member.json, or
    with --join, where the cluster runs already, `bitnexus member add` with this one's.
    """
    from bitnexus.node.cli.init import NewNode, make_node

    if cluster_id is not None and join is None and from_backup is None:
        raise CommandError("--cluster-id is for --join and --from-backup", ExitCode.USAGE)
    if options.client_bind is None and (options.client_keys or options.insecure_clients):
        detail = "--client-key and --insecure-clients are for --clients"
        raise CommandError(detail, ExitCode.USAGE)
    new = NewNode(**asdict(options))
    url = None if join is None else node_urls([join])[0]
    if from_backup is None:
        make_node(new, join_url=url, cluster_id=cluster_id, as_json=as_json)
        return
    from bitnexus.node.cli.restore import make_restored_node, open_backup

    source = open_backup(from_backup)
    make_restored_node(new, source, join_url=url, cluster_id=cluster_id, as_json=as_json)


@node_app.command("rejoin")
def node_rejoin(
    *,
    data_dir: Annotated[Path, typer.Option(help="The folder of a node that was away.")],
    node: Annotated[
        str,
        typer.Option("--node", metavar="URL", help="The HTTP address of a node of the cluster."),
    ],
    as_json: JsonOption = False,
) -> None:
    """Tell a node who the members are now, where so many moved meanwhile that it finds none."""
    from bitnexus.node.cli.init import rejoin

    rejoin(data_dir, node_urls([node])[0], as_json=as_json)


@node_app.command("genesis")
def node_genesis(
    *,
    members: Annotated[list[Path], typer.Argument(help="The member.json of each node.")],
    cluster: Annotated[str, typer.Option(help="The cluster's name: 1 to 63 of a-z, 0-9 and -.")],
    output: Annotated[
        Path, typer.Option("--output", "-o", help="The file to write; never overwritten.")
    ] = Path("genesis.json"),
    as_json: JsonOption = False,
) -> None:
    """Make the genesis file of a new cluster; a copy of it goes into each node's folder."""
    from bitnexus.node.cli.init import cluster_id, make_genesis
    from bitnexus.node.cli.output import tell

    genesis = make_genesis(cluster, members, output)
    names = [member.name for member in genesis.members]
    identifier = cluster_id(genesis)
    tell(
        {"cluster_id": identifier, "file": str(output.absolute()), "members": names},
        f"{output} begins the cluster {identifier} of {', '.join(names)}",
        "next: put a copy into the data folder of each node, then `bitnexus node run` there",
        as_json=as_json,
    )


@node_app.command("run")
def node_run(
    *,
    data_dir: Annotated[Path, typer.Option(help="The node's folder, with node.toml in it.")],
    as_json: JsonOption = False,
) -> None:
    """Run a node until SIGTERM or Ctrl-C. It says what happens as key=value lines on stderr.

    The exit code says why it ended; --json says it as one line of JSON on stdout, too.
    """
    from bitnexus.node.cli.output import write_json
    from bitnexus.node.cli.run import run_node

    try:
        run_node(data_dir)
    except CommandError as error:
        if as_json:
            write_json({"exit_code": int(error.exit_code), "error": str(error)})
        raise
    if as_json:
        write_json({"exit_code": int(ExitCode.OK), "error": None})


@node_app.command("recover")
def node_recover(
    *,
    data_dir: Annotated[Path, typer.Option(help="The folder of the node that goes on alone.")],
    unsafe: Annotated[
        bool, typer.Option("--unsafe", help="Needed: what only the others had recorded is lost.")
    ] = False,
    yes: Annotated[
        bool, typer.Option("--yes", help="Do it. Without, only what it would do is shown.")
    ] = False,
    from_backup: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="The chain is gone, the key is not: go on with the blocks of this backup.",
        ),
    ] = None,
    insist: Annotated[
        bool,
        typer.Option(
            "--although-they-answer", help="Do it while others still answer: two ledgers may be."
        ),
    ] = False,
    ignore_postgres: Annotated[
        bool,
        typer.Option(
            "--ignore-postgres",
            help="Do not compare with the PostgreSQL in node.toml, and discard its newer blocks.",
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Go on with one stopped node of a cluster that has lost its majority for good.

    Recorded transactions may be lost, so only when the other nodes will never run again. Of the
    nodes that are left, and of the newest incarnation, take the one whose last block has the
    highest term, and only among equals the one with the longest chain. Newer blocks in the node's
    PostgreSQL are verified and appended first. Without --yes nothing is changed.
    """
    if not unsafe:
        raise CommandError(
            "this may lose recorded transactions: say --unsafe, and see docs/operating.md, "
            '"When a majority is gone for good"',
            ExitCode.USAGE,
        )
    from bitnexus.node.cli.recover import recover_node

    recover_node(
        data_dir,
        is_meant=yes,
        is_insisted=insist,
        backup=from_backup,
        as_json=as_json,
        ignores_postgres=ignore_postgres,
    )
