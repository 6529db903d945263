"""Runs the closed-loop HTTP load generator `wrk` and parses its output."""

import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.processes import find_in, output_of
from bitnexus.cluster.bench.timings import Timings

MISSING: Final = "wrk is not installed: on Debian, run `apt-get install wrk`"
_MILLIS: Final = {"us": 0.001, "ms": 1.0, "s": 1_000.0, "m": 60_000.0}
_TIMEOUT: Final = "--timeout=30s"
"""Longer than any stall, so that slow responses are measured instead of counted as errors."""
_SCRIPT: Final = """\
wrk.method = "POST"
wrk.headers["Content-Type"] = "application/json"
wrk.body = io.open(os.getenv("BENCH_BODY")):read("*a")
"""


class Wrk:
    """Runs wrk, keeping its script and request body in a directory. Obtain one with `find_wrk`."""

    def __init__(self, program: str, directory: Path) -> None:
        self._program = program
        self._directory = directory

    async def post(self, url: str, body: bytes, *, clients: int, seconds: float) -> Timings:
        file = self._directory / "body.json"
        file.write_bytes(body)
        environment = {"BENCH_BODY": str(file)}
        return await self.run(
            url, clients=clients, seconds=seconds, script=_SCRIPT, environment=environment
        )

    async def get(self, url: str, *, clients: int, seconds: float) -> Timings:
        return await self.run(url, clients=clients, seconds=seconds)

    async def run(
        self,
        url: str,
        *,
        clients: int,
        seconds: float,
        script: str = "",
        environment: Mapping[str, str] | None = None,
    ) -> Timings:
        """Run wrk, optionally with a Lua script. Raise BenchError if any request fails."""
        duration = f"-d{max(1, round(seconds))}"
        more: tuple[str, ...] = ()
        if script:
            file = self._directory / "script.lua"
            file.write_text(script, encoding="utf-8")
            more = ("-s", str(file))
        output = await output_of(
            *(self._program, "-t1", f"-c{clients}", duration, "--latency", _TIMEOUT, *more, url),
            environment=environment or {},
        )
        return parse_output(output)


def find_wrk(directory: Path) -> Wrk | None:
    """Return a Wrk that keeps its files in the given directory, or None if wrk is not installed."""
    program = shutil.which("wrk")
    return None if program is None else Wrk(program, directory)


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
