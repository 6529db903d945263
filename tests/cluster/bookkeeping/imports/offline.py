"""Runs dry runs without a node, for the tests that check only how a file is read."""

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
