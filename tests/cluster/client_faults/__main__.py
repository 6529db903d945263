"""Runs the client fault generator: `python -m tests.cluster.client_faults --seeds 0:50`."""

import argparse
import asyncio
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.cluster.client_faults.generator import PYTHON_DRIVER, ViolationError, search


def main():
    parser = argparse.ArgumentParser(description="Search for a false answer of a ledger client.")
    parser.add_argument("--seeds", type=seed_range, default=range(10), help="FIRST:END")
    parser.add_argument("driver", nargs="*", default=PYTHON_DRIVER, help="the driver's command")
    arguments = parser.parse_args()
    with TemporaryDirectory() as base:
        try:
            outcomes = asyncio.run(search(Path(base), arguments.driver, arguments.seeds))
        except ViolationError as error:
            sys.exit(str(error))
    sys.stdout.write(f"No false answer in {len(arguments.seeds)} seeds: {dict(outcomes)}\n")


def seed_range(text):
    first, end = text.split(":")
    return range(int(first), int(end))


if __name__ == "__main__":
    main()
