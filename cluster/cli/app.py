"""The complete `bitnexus` command: adds the cluster commands to those of `node.cli.app`."""

from __future__ import annotations

import asyncio
import sys
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from bitnexus.cluster.cli.bench import bench_app
from bitnexus.cluster.cli.chaos import chaos_app
from bitnexus.cluster.cli.cluster import cluster_app
from bitnexus.cluster.cli.options import SimulateOptions, UpOptions
from bitnexus.node.cli.app import app
from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.node_options import JsonOption, with_options

if TYPE_CHECKING:
    from bitnexus.cluster.local.supervisor import ClusterOptions

__all__ = ["app", "main"]

app.add_typer(bench_app, name="bench", rich_help_panel="A local cluster")
app.add_typer(chaos_app, name="chaos", rich_help_panel="A local cluster")
app.add_typer(cluster_app, name="cluster", rich_help_panel="Node setup")


@app.command(rich_help_panel="A local cluster")
@with_options()
def up(*, options: UpOptions) -> None:
    """Start a local cluster with PostgreSQL checkpoints and run it until Ctrl-C.

    Running it again with the same data directory resumes the same chain. A node that exits is
    restarted. The number of nodes and their addresses are fixed when the directory is created.
    """
    from bitnexus.cluster.local.directory import Shape
    from bitnexus.cluster.local.supervisor import ClusterOptions

    shape = Shape(nodes=options.nodes, http_host=options.http_host, http_port=options.http_port)
    cluster = ClusterOptions(
        data_dir=options.data_dir,
        shape=shape,
        postgres=_checked_postgres(options.postgres),
        restart=not options.no_restart,
        insecure_http=options.insecure_http,
        cors_origins=tuple(options.cors_origin or ()),
        heartbeat_ms=options.heartbeat_ms,
        client_port=options.client_port,
    )
    raise typer.Exit(_run(cluster, as_json=options.as_json, is_demo=options.demo))


@app.command(rich_help_panel="A local cluster")
@with_options()
def simulate(*, options: SimulateOptions) -> None:
    """Simulate clusters in virtual time with seeded faults, checking invariants after each event.

    The same seed produces the same run. If a run violates an invariant, the command minimizes the
    first failing run, writes its trace, prints a replay command and exits with code 1. KIND is a
    fault name as shown in the summary. A scenario sets the nodes, clients, duration and fault
    schedule. --profile can add random faults to it.
    """
    from bitnexus.cluster.cli.simulate import run_simulate

    raise typer.Exit(run_simulate(options))


@app.command(rich_help_panel="A local cluster")
def completion(
    shell: Annotated[Literal["bash", "zsh", "fish"], typer.Argument(help="The target shell.")],
    *,
    as_json: JsonOption = False,
) -> None:
    """Print a shell completion script, to be loaded from the shell's startup file.

    The script lists all commands and options, so completing a word does not start a process.
    """
    from bitnexus.cluster.cli.completion import completion_script
    from bitnexus.node.cli.output import write_json

    script = completion_script(shell, typer.main.get_command(app))
    if as_json:
        write_json({"shell": shell, "script": script})
    else:
        sys.stdout.write(script)


def main() -> None:
    app(prog_name="bitnexus")


def _run(options: ClusterOptions, *, as_json: bool, is_demo: bool) -> ExitCode:
    from bitnexus.cluster.cli.up import Reporter, run_up
    from bitnexus.cluster.errors import ClusterError

    try:
        return asyncio.run(run_up(options, Reporter(sys.stdout, as_json=as_json), is_demo=is_demo))
    except ClusterError as error:
        for line in error.details:
            typer.echo(line, err=True)
        raise


def _checked_postgres(value: str) -> str:
    """Return `value` if it is `embedded`, `none` or a valid libpq connection string."""
    from bitnexus.storage.postgres.connection import (
        ConnectionStringError,
        parameters_of,
    )

    if value in {"embedded", "none"}:
        return value
    try:
        parameters_of(value)
    except ConnectionStringError as error:
        raise CommandError(
            f"--postgres must be embedded, none or a connection string: {error}", ExitCode.USAGE
        ) from error
    return value


if __name__ == "__main__":
    main()
