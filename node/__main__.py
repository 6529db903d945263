"""`python -m bitnexus.node --data-dir DIR`: like `bitnexus node run`, without importing typer."""

import argparse
import atexit
import gc
import sys
from pathlib import Path

from bitnexus.node.system.signals import end_on_sigterm
from bitnexus.node.system.standard_streams import open_missing_streams

open_missing_streams()
end_on_sigterm()
gc.set_threshold(50_000)  # the imports create many objects, but almost no garbage
atexit.register(gc.freeze)  # the collections at exit would take 0.1 s

# Block rich, which structlog imports for coloured tracebacks. This saves a tenth of the startup.
sys.modules["rich"] = None  # type: ignore[assignment] # None makes the import fail

from bitnexus.cluster.errors import CommandError, ExitCode, known_errors, print_error  # noqa: E402 - after blocking rich
from bitnexus.node.process.run import run_node  # noqa: E402 - after blocking rich


def main() -> int:
    """Run the node and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m bitnexus.node", description="Run one node.")
    parser.add_argument("--data-dir", type=Path, required=True, help="the node's data directory")
    arguments = parser.parse_args()
    try:
        with known_errors(includes_os_errors=True):
            run_node(arguments.data_dir)
    except CommandError as error:
        print_error(str(error))
        return error.exit_code
    return ExitCode.OK


if __name__ == "__main__":
    sys.exit(main())
