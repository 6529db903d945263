"""Runs the main path with the lowest version of each dependency that `pyproject.toml` allows.

The lock files pin recent versions, so no other check uses these versions. Like `tools.packages`,
this check installs the last commit.

Usage: `python -m tools.lowest_versions`.
"""

import os
import shlex
import sys
import tempfile
from pathlib import Path
from typing import Final

from tools.packages import ALL_MODULES_IMPORT, Sources, cluster, environment, run

PAYMENTS: Final = """\
import sys, psycopg
from bitnexus import Ledger, NewTransfer

with Ledger(timeout_s=60) as ledger, psycopg.connect(sys.argv[1]) as database:
    ledger.open_account("bank", currency="EUR", floor=None)
    ledger.open_account("shop", currency="EUR")
    payment = NewTransfer(source="bank", target="shop", amount="1", currency="EUR")
    for _ in range(3):  # more rows than one page of a PostgreSQL cursor
        ledger.transfers([payment] * 400)
    last = ledger.transfer("bank", "shop", "19.99", "EUR", id="order-17")
    database.execute("SELECT bitnexus.wait_for_block(%s, '60 s')", [last.index])
"""
COMMANDS: Final = """\
proof get order-17 --account shop --out payment.json
proof verify payment.json --paid shop 19.99 EUR --genesis data/genesis.json
statement shop --output statement.xlsx
export --data-dir data/node1 --output ledger.jsonl
verify --export ledger.jsonl --genesis data/genesis.json
checkpoint prepare --postgres env:DSN --search-indexes
verify --data-dir data/node1 --postgres env:DSN
checkpoint restore --postgres env:DSN --data-dir new --name new \
    --peer 127.0.0.1:1 --http 127.0.0.1:2
backup --data-dir data/node1 --repository backups
verify --repository backups --genesis data/genesis.json
cluster new secured --nodes 127.0.0.1
"""


def main() -> None:
    """Install the lowest versions and use the ledger. Exit if a command fails."""
    os.environ.pop("PYTHONPATH", None)
    with tempfile.TemporaryDirectory(prefix="bitnexus-lowest-") as name:
        directory = Path(name)
        sources, programs = Sources(directory), environment(directory / "environment")
        uv, python = (sources.tools / "uv", "pip"), ("--python", programs / "python")
        lowest = "--resolution lowest-direct --requirements pyproject.toml --extra postgres"
        run(*uv, "install", *python, *lowest.split(), directory=sources.repository)
        run(*uv, "install", *python, "--no-deps", sources.locate("git"), directory=directory)
        print(run(*uv, "freeze", *python, directory=directory), flush=True)
        run(programs / "python", "-c", ALL_MODULES_IMPORT, directory=directory)
        with cluster(programs, directory) as ready:
            os.environ["BITNEXUS_NODES"] = ",".join(node["http"] for node in ready["nodes"])
            os.environ["DSN"] = ready["postgres_dsn"]
            run(programs / "python", "-c", PAYMENTS, ready["postgres_dsn"], directory=directory)
            for command in COMMANDS.splitlines():
                run(programs / "bitnexus", *shlex.split(command), directory=directory)
    print(f"passed on Python {sys.version.split()[0]}")


if __name__ == "__main__":
    main()
