"""Runs the commands of corpus cases in this process, each case on its own in-memory ledger.

As a script, it reads cases as JSON and prints their outcomes. Earlier releases run the script, so
it imports no other test module, and only names that all recorded releases have.
"""

import asyncio
import json
import sys
from collections import Counter
from contextlib import nullcontext
from functools import cache
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import typer.testing

import bitnexus
from bitnexus.cluster.bookkeeping.imports import transfer_recording
from bitnexus.cluster.cli.app import app
from bitnexus.node import VERSION
from bitnexus.testing import AsyncMemoryLedger

RIGHT, ASKED, WARNED, WRONG = "right", "asked", "warned", "silently wrong"
_QUESTION_CODES = {16, 21, 22}
_CALLS = "bitnexus.cluster.cli.calls" if VERSION == "0.9.0" else "bitnexus.cluster.calls"


def run_case(steps, account, totals, warning):
    """Return the outcome of a case, and the output of its commands."""
    ledger, output = AsyncMemoryLedger(), ""
    with (
        TemporaryDirectory() as directory,
        patch.object(import_module(_CALLS), "open_client", lambda *_, **__: ledger.client()),
    ):
        file = Path(directory, "statement")
        for text, options, is_from_0_9 in steps:
            file.write_bytes(text.encode())
            before = asyncio.run(_daily_totals(ledger, account)) if output else {}
            old_key = patch.object(transfer_recording, "STATEMENT_KEY", "unknown", create=True)
            with old_key if is_from_0_9 else nullcontext():
                words = ["import", str(file), "--open-accounts", "--floor", "none", *options]
                result = typer.testing.CliRunner().invoke(app, words, catch_exceptions=False)
            output += result.output
            if result.exit_code:
                break
    found = asyncio.run(_daily_totals(ledger, account))
    if result.exit_code:
        assert result.exit_code in _QUESTION_CODES, output
        assert before == found, f"a command that stopped has changed the account:\n{output}"
        return ASKED, output
    if found == totals:
        return RIGHT, output
    outcome = WARNED if warning in result.output else WRONG
    return outcome, f"{output}daily totals of {account}: {found}\n"


async def _daily_totals(ledger, account):
    totals = Counter()
    async with ledger.client() as client:
        try:
            async for page in client.statement(account):
                for row in page.rows:
                    totals[row.date] += row.amount
        except bitnexus.NotFoundError:
            return {}
    return {day: f"{total:.2f}" for day, total in totals.items() if total}


if __name__ == "__main__":
    assert Path(bitnexus.__file__).is_relative_to(sys.argv[1]), "this is not the unpacked release"
    # Typer's runner rebuilds all commands on each call, which takes longer than most cases.
    typer.testing._get_command = cache(typer.testing._get_command)
    json.dump([run_case(*case)[0] for case in json.load(sys.stdin)], sys.stdout)
