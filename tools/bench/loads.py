"""Runs external load generators and parses their output: h2load for gRPC, pgbench for SQL.

A Python client would use more CPU than the servers being measured. Any failed request fails the
load.
"""

import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.processes import find_in, output_of
from bitnexus.cluster.bench.timings import Timings
from bitnexus.cluster.local.postgres import find_programs

_LOG_FIELDS: Final = 3
_CONNECTED_IN_A_SECOND: Final = 100


async def h2load(url: str, frame: Path, *, clients: int, seconds: int, log: Path) -> Timings:
    """POST a gRPC frame repeatedly. The trailers of the responses are not checked."""
    output = await output_of(
        *("h2load", "-D", str(seconds), "-c", str(clients), "-m", "1", "-d", str(frame)),
        *("-H", "content-type: application/grpc", "-H", "te: trailers"),
        *("--log-file", str(log), url),
    )
    return parse_h2load(output, _text_of(log), seconds=seconds)


def parse_h2load(output: str, log: str, *, seconds: int) -> Timings:
    """Parse h2load's output and log. Raise BenchError if any request failed."""
    failed, errored = find_in(output, r"requests: .* (\d+) failed, (\d+) errored")
    if (failed, errored) != ("0", "0"):
        raise BenchError(f"h2load: {failed} requests failed, {errored} of them without a response")
    rows = [line.split("\t") for line in log.splitlines()]
    return _timings([int(row[2]) for row in rows if row[1] == "200"], elapsed_s=seconds)


async def pgbench(sql: str, *, clients: int, seconds: int, directory: Path, dsn: str) -> Timings:
    """Run an SQL script in a loop, with one connection per client.

    pgbench counts connection time toward `-T` but not toward the rate, so `-T` is extended to cover
    it.
    """
    program, script = find_programs() / "pgbench", directory / "script.sql"
    script.write_text(sql, encoding="utf-8")
    length_s = seconds + math.ceil(clients / _CONNECTED_IN_A_SECOND)
    prefix = directory / f"pgbench-{os.urandom(4).hex()}"
    output = await output_of(
        *(str(program), "-n", "-M", "prepared", "-c", str(clients), "-T", str(length_s)),
        *("-f", str(script), "-l", f"--log-prefix={prefix}", dsn),
    )
    logs = prefix.parent.glob(f"{prefix.name}.*")  # one per pgbench thread
    return parse_pgbench(output, "".join(map(_text_of, logs)))


def parse_pgbench(output: str, log: str) -> Timings:
    """Parse pgbench's output and log. Raise BenchError if any transaction failed."""
    if int(find_in(output, r"number of failed transactions: (\d+)")[0]):
        raise BenchError(f"pgbench: {' | '.join(output.splitlines()[-5:])}")
    rows = [line.split() for line in log.splitlines()]
    times_us = [int(row[2]) for row in rows if len(row) >= _LOG_FIELDS]
    per_s = float(find_in(output, r"tps = ([\d.]+)")[0])
    return _timings(times_us, elapsed_s=len(times_us) / per_s)


def _timings(times_us: Sequence[int], *, elapsed_s: float) -> Timings:
    if not times_us:
        raise BenchError("no request completed")
    return Timings.of((time_us / 1_000_000 for time_us in times_us), elapsed_s=elapsed_s)


def _text_of(path: Path) -> str:
    return path.read_text(encoding="ascii")
