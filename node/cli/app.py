"""Defines the commands of `bitnexus`, except for the local-cluster ones in `cluster.cli.app`.

Each command imports its implementation lazily, to keep startup fast.
"""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Literal

import typer

from bitnexus.node import VERSION
from bitnexus.node.cli.accounts import account_app, balance, trial_balance
from bitnexus.node.cli.checkpoint import checkpoint_app
from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.group import IndexCommand, NamesCommand, OneLineGroup
from bitnexus.node.cli.import_command import import_file
from bitnexus.node.cli.journal import journal
from bitnexus.node.cli.ledger import block, receipt, submit, transaction, transactions
from bitnexus.node.cli.member import member_app, transfer_leadership
from bitnexus.node.cli.node_options import (
    ClientOptions,
    JoinOption,
    JsonOption,
    NodeOption,
    NodeOptions,
    TimeoutOption,
    node_urls,
    with_options,
)
from bitnexus.node.cli.proof import head_app, known_cluster, proof_app
from bitnexus.node.cli.repository import (
    LOCATION,
    BackupOfOption,
    FromBackupOption,
    UntilOption,
    VerifiedRepositoryOption,
)
from bitnexus.node.cli.signing import key_app, prepared_app
from bitnexus.node.cli.statement import statement, totals, users
from bitnexus.node.cli.token import client_key_app, token_app
from bitnexus.node.cli.transfers import capture, reverse, transfer, void
from bitnexus.node.cli.witness import witness_app

app = typer.Typer(
    cls=OneLineGroup,
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)
node_app = typer.Typer(
    cls=OneLineGroup, no_args_is_help=True, help="Set up and run one node of a cluster."
)
app.add_typer(node_app, name="node", rich_help_panel="Node setup")


InsistOption = Annotated[
    bool,
    typer.Option(
        "--although-they-answer",
        help="Recover even if other members respond. This can cause split brain.",
    ),
]
IgnorePostgresOption = Annotated[
    bool,
    typer.Option(
        "--ignore-postgres",
        help="Skip the comparison with the PostgreSQL database, and discard its newer blocks.",
    ),
]
_ACCOUNTS = "Accounts"
_LEDGER = "Ledger"
_OPERATION = "Operations"


def _show_version(asked: bool) -> None:  # noqa: FBT001 - typer's callback signature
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
    """BitNexus Ledger: a replicated double-entry ledger. Every command accepts --json."""
    assert not version, "--version must be handled before this callback runs"


app.add_typer(account_app, name="account", rich_help_panel=_ACCOUNTS)
for account_command in (transfer, capture, void, reverse, balance, statement, trial_balance):
    app.command(rich_help_panel=_ACCOUNTS, cls=NamesCommand)(account_command)
app.command(rich_help_panel=_ACCOUNTS)(journal)
app.command("import", rich_help_panel=_ACCOUNTS)(import_file)
app.add_typer(key_app, name="key", rich_help_panel=_ACCOUNTS)
app.add_typer(prepared_app, name="prepared", rich_help_panel=_ACCOUNTS)
for ledger_command in (submit, transaction, transactions, totals, users, receipt):
    app.command(rich_help_panel=_LEDGER)(ledger_command)
app.command(rich_help_panel=_LEDGER, cls=IndexCommand)(block)


@app.command(rich_help_panel=_OPERATION)
@with_options(timeout=2.0)
def status(
    *,
    watch: Annotated[
        bool, typer.Option("--watch", help="Refresh every second until Ctrl-C.")
    ] = False,
    nodes: ClientOptions,
) -> None:
    """Show the role, replication progress and alarms of every node."""
    from bitnexus.node.cli.status import show_status

    raise typer.Exit(show_status(nodes, watch=watch))


@app.command(rich_help_panel=_OPERATION)
def doctor(
    data_dir: Annotated[Path, typer.Argument(help="The node's data directory.")] = Path(),
    *,
    timeout: TimeoutOption = 5.0,
    as_json: JsonOption = False,
) -> None:
    """Diagnose a node, its host and its cluster. Exits with 0 if it finds no problem.

    Checks the configuration, file permissions, certificate, disk, ports, limits, versions and the
    cluster health that the node reports. Changes nothing.
    """
    from bitnexus.node.cli.doctor import examine, show_findings

    raise typer.Exit(show_findings(examine(data_dir, timeout_s=timeout), as_json=as_json))


@app.command(rich_help_panel=_OPERATION)
def verify(  # noqa: PLR0913 - one argument per option
    *,
    data_dir: Annotated[
        Path | None,
        typer.Option(help="Verify the chain in this data directory. The node may be running."),
    ] = None,
    node: NodeOption = None,
    postgres: Annotated[
        str | None,
        typer.Option(metavar="DSN", help="With --data-dir: compare PostgreSQL with that chain."),
    ] = None,
    genesis: Annotated[
        Path | None, typer.Option(help="The genesis file to trust. (default: the node's own)")
    ] = None,
    export_file: Annotated[
        Path | None,
        typer.Option(
            "--export", metavar="FILE", help="Verify an export offline against FILE.proof."
        ),
    ] = None,
    cluster_id: Annotated[
        str | None,
        typer.Option(metavar="HEX", help="The expected cluster id of an export or a repository."),
    ] = None,
    repository: VerifiedRepositoryOption = None,
    backup_of: BackupOfOption = None,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Verify a chain block by block: every hash, Merkle root and signature.

    --data-dir checks a chain on disk and its index. Without any source, the chains that the nodes
    serve over HTTP are checked. Stops at the first invalid block and exits with code 19.
    """
    from bitnexus.node.cli.verify import show_verdicts, verify_all

    if (export_file, repository, backup_of) != (None, None, None):
        if data_dir is not None or node or postgres is not None:
            option = "--export" if export_file else "--backup-of" if backup_of else "--repository"
            detail = f"{option} cannot be combined with --data-dir, --node or --postgres"
            raise CommandError(detail, ExitCode.USAGE)
        known = known_cluster(genesis, cluster_id)
        _verify_copy(export_file, repository, backup_of, cluster_id=known, as_json=as_json)
        return
    if cluster_id is not None:
        raise CommandError("--cluster-id requires --export or --repository", ExitCode.USAGE)
    if data_dir is None and postgres is not None:
        raise CommandError("--postgres requires --data-dir", ExitCode.USAGE)
    verdicts = verify_all(
        data_dir=data_dir,
        urls=node_urls(node) if node or data_dir is None else [],
        postgres_dsn=postgres,
        genesis_file=genesis,
        timeout_s=timeout,
    )
    show_verdicts(verdicts, as_json=as_json)


def _verify_copy(
    export_file: Path | None,
    repository: str | None,
    backup_of: Path | None,
    *,
    cluster_id: bytes | None,
    as_json: bool,
) -> None:
    """Verify an export or a backup repository, and print the result."""
    from bitnexus.node.cli.verify import show_verdicts
    from bitnexus.node.cli.verify_export import verify_export
    from bitnexus.node.cli.verify_repository import verify_repository

    if export_file is None:
        verdict = verify_repository(repository, data_dir=backup_of, cluster_id=cluster_id)
    elif repository is None and backup_of is None:
        verdict = verify_export(export_file, cluster_id=cluster_id)
    else:
        detail = "--export cannot be combined with --repository or --backup-of"
        raise CommandError(detail, ExitCode.USAGE)
    show_verdicts([verdict], as_json=as_json)


app.add_typer(member_app, name="member", rich_help_panel=_OPERATION)
app.add_typer(proof_app, name="proof", rich_help_panel=_LEDGER)
app.add_typer(head_app, name="head", rich_help_panel=_LEDGER)
app.add_typer(witness_app, name="witness", rich_help_panel=_LEDGER)
app.add_typer(checkpoint_app, name="checkpoint", rich_help_panel=_OPERATION)
app.add_typer(client_key_app, name="client-key", rich_help_panel=_OPERATION)
app.add_typer(token_app, name="token", rich_help_panel=_OPERATION)
app.command("transfer-leadership", rich_help_panel=_OPERATION)(transfer_leadership)


@app.command(rich_help_panel=_OPERATION)
def backup(
    *,
    data_dir: Annotated[
        Path, typer.Option("--data-dir", help="A node's data directory, or a backup.")
    ],
    repository: Annotated[
        str | None,
        typer.Option(metavar=LOCATION, help="Add the new blocks to this backup repository."),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="Create a full backup here. Never overwritten."),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Back up and verify the committed blocks of a running or stopped node.

    A backup contains no key and no votes. Restore it with --from-backup in `bitnexus cluster add`,
    `node init` or `node recover`. Warns if the node is stopped or not ready, because the backup
    may then lack the newest transactions. S3 settings come from the AWS_* environment variables.
    """
    from bitnexus.node.cli.export import back_up
    from bitnexus.node.cli.repository import back_up_to_repository

    if repository is not None and output is None:
        back_up_to_repository(data_dir, repository, as_json=as_json)
    elif output is not None and repository is None:
        back_up(data_dir, output, as_json=as_json)
    else:
        raise CommandError("specify exactly one of --repository and --output", ExitCode.USAGE)


@app.command(rich_help_panel=_OPERATION)
def export(
    *,
    data_dir: Annotated[
        Path | None,
        typer.Option(help="A node's data directory, or a backup. The node may be running."),
    ] = None,
    node: Annotated[
        str | None,
        typer.Option(
            "--node",
            metavar="URL",
            help="Export from a running node instead. The cluster must have a leader.",
        ),
    ] = None,
    timeout: TimeoutOption = 10.0,
    what: Annotated[
        Literal["blocks", "transactions"], typer.Option(help="The record type to export.")
    ] = "transactions",
    output: Annotated[
        Path, typer.Option("--output", "-o", help="The file to write. Never overwritten.")
    ],
    resume: Annotated[
        bool, typer.Option("--resume", help="Continue an earlier export to the same file.")
    ] = False,
    uncommitted: Annotated[
        bool,
        typer.Option(
            "--uncommitted",
            help="Also export the last blocks of --data-dir, whose commit it has not recorded.",
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Export the committed chain as JSON Lines, one line per block or transaction.

    A resumed export produces the same bytes as an uninterrupted one.
    """
    from bitnexus.node.cli.export import export_chain

    if data_dir is not None and node is None:
        where: Path | str = data_dir
    elif node is not None and data_dir is None:
        (where,) = node_urls([node])
    else:
        raise CommandError("specify exactly one of --data-dir and --node", ExitCode.USAGE)
    if uncommitted and (node is not None or resume):
        raise CommandError("--uncommitted cannot be used with --node or --resume", ExitCode.USAGE)
    export_chain(
        where,
        output,
        what=what,
        may_resume=resume,
        has_uncommitted=uncommitted,
        timeout_s=timeout,
        as_json=as_json,
    )


@node_app.command("wait")
def node_wait(
    *,
    data_dir: Annotated[Path, typer.Option(help="The node's data directory.")] = Path(),
    live: Annotated[
        bool, typer.Option("--live", help="Wait only until the node responds (/livez).")
    ] = False,
    stall_timeout: Annotated[
        float,
        typer.Option(metavar="SECONDS", min=0.001, help="Fail after this time without progress."),
    ] = 120.0,
    as_json: JsonOption = False,
) -> None:
    """Wait until a node on this machine is ready, for as long as it makes progress.

    Rebuilding the index or catching up can take hours. Every write to the chain or the index counts
    as progress.
    """
    from bitnexus.node.cli.output import print_result
    from bitnexus.node.cli.wait import wait_for_node
    from bitnexus.node.config import load_config

    config, state = load_config(data_dir), "live" if live else "ready"
    wait_for_node(config, f"/{state}z", stall_s=stall_timeout)
    print_result({"node": config.name, state: True}, f"{config.name} is {state}", as_json=as_json)


@node_app.command("init")
@with_options()
def node_init(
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
    from bitnexus.node.cli.init import NewNode, make_node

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
        make_node(new, join_url=url, cluster_id=cluster_id, as_json=as_json)
        return
    from bitnexus.node.cli.restore import make_restored_node, open_source

    source = open_source(from_backup, until)
    make_restored_node(new, source, join_url=url, cluster_id=cluster_id, as_json=as_json)


@node_app.command("rejoin")
def node_rejoin(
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
    from bitnexus.node.cli.init import rejoin

    rejoin(data_dir, node_urls([node])[0], as_json=as_json)


@node_app.command("genesis")
def node_genesis(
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
    from bitnexus.node.cli.init import cluster_id, make_genesis
    from bitnexus.node.cli.output import print_result

    genesis = make_genesis(cluster, members, output)
    names = [member.name for member in genesis.members]
    identifier = cluster_id(genesis)
    print_result(
        {"cluster_id": identifier, "file": str(output.absolute()), "members": names},
        f"created {output} for cluster {identifier} with members {', '.join(names)}",
        "next: copy it into the data directory of each node, then run `bitnexus node run` there",
        as_json=as_json,
    )


@node_app.command("run")
def node_run(
    *,
    data_dir: Annotated[
        Path, typer.Option(help="The node's data directory, which contains node.toml.")
    ],
    as_json: JsonOption = False,
) -> None:
    """Run a node until SIGTERM or Ctrl-C. Logs key=value lines to stderr.

    The exit code indicates why the node stopped. --json also prints the reason on stdout.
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
    data_dir: Annotated[Path, typer.Option(help="The data directory of the surviving node.")],
    unsafe: Annotated[
        bool,
        typer.Option(
            "--unsafe",
            help="Required. Accept that transactions stored only on other nodes are lost.",
        ),
    ] = False,
    yes: Annotated[
        bool, typer.Option("--yes", help="Perform the recovery. Without it, only show the plan.")
    ] = False,
    from_backup: Annotated[
        str | None,
        typer.Option(metavar=LOCATION, help="Replace the node's lost chain with this backup."),
    ] = None,
    until: UntilOption = None,
    recovery_key: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Recover as a new node, with the recovery key."),
    ] = None,
    insist: InsistOption = False,
    ignore_postgres: IgnorePostgresOption = False,
    as_json: JsonOption = False,
) -> None:
    """Force a single-node cluster from a stopped node after permanent quorum loss.

    Committed transactions may be lost, so use this only if the other nodes will never run again.
    Among the surviving nodes of the newest incarnation, choose the node whose last block has the
    highest term. Break a tie by the longest chain. Newer blocks in the node's PostgreSQL are
    verified and appended first. Without --yes, nothing is changed.
    """
    if not unsafe:
        detail = "recovery may lose committed transactions. Read docs/operating.md"
        raise CommandError(f"{detail}, then pass --unsafe", ExitCode.USAGE)
    if until is not None and from_backup is None:
        raise CommandError("--until requires --from-backup", ExitCode.USAGE)
    from bitnexus.node.cli.recover import RecoveryRequest, recover_node

    request = RecoveryRequest(
        is_confirmed=yes,
        ignores_responding=insist,
        backup=from_backup,
        ignores_postgres=ignore_postgres,
        until=until,
        recovery_key=recovery_key,
    )
    recover_node(data_dir, request, as_json=as_json)
