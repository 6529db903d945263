"""In emulated zones, both stores get both delays.

A write needs two round trips: from the client, and to a replica. The ledger also needs one
sync. PostgreSQL needs two, because it syncs on the primary before it replicates. A slow machine
cannot fail these lower bounds.
"""

import asyncio
import os
import subprocess
import sys
from dataclasses import replace
from itertools import repeat
from pathlib import Path

import psycopg
import pytest

from bitnexus.cluster.bench import stage, timings
from bitnexus.cluster.bench.connection import make_post
from tests.programs import require_program
from tools.bench.double_entry import DoubleEntry
from tools.check import ROOT

DELAY_MS = 40


async def ledger_latencies_s(directory):
    options = replace(stage.options_for(directory, nodes=3), election_timeout_ms=(1000, 2000))
    async with stage.running(options) as cluster:
        url = await cluster.leader_url()
        request = make_post(url + stage.SUBMIT_PATH, stage.single_body())
        return stage.exchange_for(url, repeat(request, 10))


async def sql_latencies_s(directory):
    async with DoubleEntry.running(directory) as store:
        with psycopg.connect(store.dsn, autocommit=True) as connection:
            return timings.repeat(
                lambda: connection.execute("SELECT transfer(uuidv7(), 1, 2, 3)"), 2
            )


@pytest.mark.parametrize(
    ("measure", "syncs"),
    [
        (ledger_latencies_s, 1),
        pytest.param(sql_latencies_s, 2, marks=[pytest.mark.postgres, pytest.mark.thorough]),
    ],
)
def test_a_write_waits_for_two_round_trips_and_its_syncs(measure, syncs, tmp_path):
    programs = [str(Path(require_program(name)).parent) for name in ("cc", "ip", "nft")]
    if subprocess.call(["unshare", "--net", "true"]):
        pytest.skip("creating a network namespace needs root")
    zones = sys.executable, "-m", "tools.bench.zones", f"--delay-ms={DELAY_MS}"
    command = *zones, sys.executable, "-m", "tests.tools.bench.test_zones", measure.__name__
    environment = {**os.environ, "PATH": os.pathsep.join([os.environ["PATH"], *programs])}
    fastest_s = subprocess.check_output([*command, tmp_path], cwd=ROOT, env=environment)
    assert 1_000 * float(fastest_s) >= (2 + syncs) * DELAY_MS


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "specify a command"),
        (["--delay-ms=-1", "true"], "from 0 to 1000, not -1"),
        (["--", "pyhton"], "'pyhton' was not found"),
    ],
)
def test_a_usage_error_names_its_cause(arguments, message):
    command = sys.executable, "-m", "tools.bench.zones", *arguments
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert message in result.stderr


if __name__ == "__main__":
    sys.stdout.write(str(min(asyncio.run(globals()[sys.argv[1]](Path(sys.argv[2]))))))
