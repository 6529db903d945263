"""`bitnexus node run`. It is separate from `run`, which a node also imports without typer."""

from pathlib import Path
from typing import Annotated

import typer

from bitnexus.cluster.cli.node_options import JsonOption
from bitnexus.cluster.errors import CommandError, ExitCode, known_errors
from bitnexus.cluster.output import write_json
from bitnexus.node.process.run import run_node


def run_command(
    *,
    data_dir: Annotated[
        Path, typer.Option(help="The node's data directory, which contains node.toml.")
    ],
    as_json: JsonOption = False,
) -> None:
    """Run a node until SIGTERM or Ctrl-C. Logs key=value lines to stderr.

    The exit code indicates why the node stopped. --json also prints the reason on stdout.
    """
    try:
        with known_errors(includes_os_errors=True):
            run_node(data_dir)
    except CommandError as error:
        if as_json:
            write_json({"exit_code": int(error.exit_code), "error": str(error)})
        raise
    if as_json:
        write_json({"exit_code": int(ExitCode.OK), "error": None})
