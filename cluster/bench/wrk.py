"""Runs the closed-loop HTTP load generator `wrk` and parses its output."""

import re
import shutil
from collections.abc import Mapping
from tempfile import NamedTemporaryFile
from typing import Final

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.processes import find_in, output_of
from bitnexus.cluster.bench.timings import Timings

_MILLIS: Final = {"us": 0.001, "ms": 1.0, "s": 1_000.0, "m": 60_000.0}
_TIMEOUT: Final = "--timeout=30s"
"""Longer than any stall, so that slow responses are measured instead of counted as errors."""
_SCRIPT: Final = """\
wrk.method = "POST"
wrk.headers["Content-Type"] = "application/json"
wrk.body = os.getenv("BENCH_BODY")
"""


async def post(url: str, body: bytes, *, clients: int, seconds: float) -> Timings:
    environment = {"BENCH_BODY": body.decode()}
    return await run(url, clients=clients, seconds=seconds, script=_SCRIPT, environment=environment)


async def run(
    url: str,
    *,
    clients: int,
    seconds: float,
    script: str = "",
    environment: Mapping[str, str] | None = None,
) -> Timings:
    """Run wrk, optionally with a Lua script. Raise BenchError if any request fails."""
    if (program := shutil.which("wrk")) is None:
        raise BenchError("wrk is not installed: on Debian, run `apt-get install wrk`")
    options = ["-t1", f"-c{clients}", f"-d{max(1, round(seconds))}", "--latency", _TIMEOUT]
    with NamedTemporaryFile("w", suffix=".lua") as file:
        if script:
            file.write(script)
            file.flush()
            options += ["-s", file.name]
        return parse_output(await output_of(program, *options, url, environment=environment or {}))


def parse_output(output: str) -> Timings:
    """Parse the output of `wrk --latency`. Raise BenchError if any request failed."""
    for trouble in ("Non-2xx or 3xx responses", "Socket errors"):
        found = re.search(rf"{trouble}: (.*)", output)
        if found is not None:
            raise BenchError(f"wrk: {trouble.lower()}: {found[1]}")
    return Timings(
        count=int(find_in(output, r"(\d+) requests in ")[0]),
        per_s=float(find_in(output, r"Requests/sec:\s+([\d.]+)")[0]),
        p50_ms=_latency_ms("50", output),
        p99_ms=_latency_ms("99", output),
    )


def _latency_ms(percent: str, output: str) -> float:
    number, unit = find_in(output, rf"\s{percent}%\s+([\d.]+)(us|ms|s|m)\b")
    return float(number) * _MILLIS[unit]
