"""Runs commands for the tests that check only how a file is read, mostly without a node."""

import re
import shlex

from bitnexus.cluster.errors import ExitCode
from tests.node import cli_stage


def run(*arguments):
    """Run a command. If it fails only for lack of a node, return its preview with the code 0."""
    result = cli_stage.run(*arguments)
    if result.code != ExitCode.UNREACHABLE:
        return result
    lines = result.stdout.splitlines(keepends=True)
    preview = "".join(line for line in lines if '"exit_code"' not in line)
    return cli_stage.Result(0, preview, result.stderr.rpartition("error: ")[0])


def run_unchecked(*arguments):
    """Run a command, and repeat it with `--balance none` if the file has no closing balance."""
    result = run(*arguments)
    is_offered = "no such balance, pass `--balance none" in result.stderr
    return run(*arguments, "--balance", "none") if is_offered else result


def with_all_columns(command, *arguments):
    """Run `submit --file`, and repeat it with the columns that it asks to list."""
    result = command(*arguments)
    offer = re.search(r"`(--metadata-columns [^`]+)`", result.stderr)
    return command(*arguments, *shlex.split(offer[1])) if offer else result
