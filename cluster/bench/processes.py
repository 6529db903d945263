"""Runs the benchmark's helper processes, and reads CPU time and memory from Linux's /proc.

A helper prints its result, or the address that it serves, as its first line on stdout. A server
exits when its stdin is closed. A process that has exited counts as zero CPU time and memory.
"""

import asyncio
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from bitnexus.cluster.bench.figures import BenchError

_PROC: Final = Path("/proc")
_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
_OWN, _CHILDREN = slice(11, 13), slice(13, 15)
"""Positions of utime and stime, and of cutime and cstime, after the comm field of a stat file."""


def with_children(pids: Iterable[int]) -> list[int]:
    return [one for pid in pids for one in _tree(pid)]


def cpu_s(pids: Iterable[int]) -> float:
    """Return the user and system CPU seconds of these processes and their exited children."""
    seconds = 0.0
    for pid in pids:
        with suppress(OSError):  # the clock of an exited process gives EINVAL
            stat = (_PROC / str(pid) / "stat").read_text(encoding="utf-8")
            clock = ~pid << 3 | 2  # as clock_getcpuclockid(3) returns it. stat rounds to 10 ms.
            seconds += time.clock_gettime(clock) + parse_cpu_ticks(stat, _CHILDREN) / _TICKS_PER_S
    return seconds


def main_thread_cpu_s(pid: int) -> float:
    """Return the CPU seconds of a process's main thread, which runs a node's event loop."""
    thread = _PROC / str(pid) / "task" / str(pid)
    with suppress(FileNotFoundError):  # a kernel without CONFIG_SCHED_INFO has only the ticks
        return int((thread / "schedstat").read_text(encoding="utf-8").split()[0]) / 1e9
    return parse_cpu_ticks((thread / "stat").read_text(encoding="utf-8"), _OWN) / _TICKS_PER_S


def is_idle(pids: Sequence[int], *, seconds: float, max_share: float) -> bool:
    """Return whether the processes use less than a share of one core in the next `seconds`."""
    before_s = cpu_s(with_children(pids))
    time.sleep(seconds)
    return cpu_s(with_children(pids)) - before_s < max_share * seconds


def own_memory_mib(pids: Iterable[int]) -> float:
    """Return the total anonymous resident memory, which excludes mapped files and page cache."""
    return sum(status_kib(pid, "RssAnon") for pid in pids) / 1024


def status_kib(pid: int, field: str) -> int:
    """Return a size from /proc/PID/status, or 0 if the process has exited."""
    with suppress(FileNotFoundError, ProcessLookupError):
        status = (_PROC / str(pid) / "status").read_text(encoding="utf-8")
        return sum(map(int, re.findall(rf"(?m)^{field}:\s+(\d+)", status)))
    return 0


def parse_cpu_ticks(stat: str, fields: slice) -> int:
    """Return the sum of these times in the contents of /proc/PID/stat, in clock ticks."""
    return sum(map(int, stat.rpartition(")")[2].split()[fields]))


def _tree(pid: int) -> Iterator[int]:
    yield pid
    with suppress(FileNotFoundError, ProcessLookupError):
        for task in (_PROC / str(pid) / "task").iterdir():
            for child in (task / "children").read_text(encoding="ascii").split():
                yield from _tree(int(child))


async def output_of(*command: str, environment: Mapping[str, str] | None = None) -> str:
    """Run a command and return its stdout. On failure, raise BenchError with its last lines."""
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=environment,
    )
    try:
        output, errors = await process.communicate()
    except BaseException:
        process.kill()
        await process.wait()
        raise
    if process.returncode != 0:
        words = " | ".join((errors or output).decode(errors="replace").splitlines()[-2:])
        raise BenchError(f"{command[0].rpartition('/')[2]}: {words}")
    return output.decode()


def find_in(output: str, pattern: str) -> tuple[str, ...]:
    """Return the groups of the first match of `pattern`, or raise BenchError if there is none."""
    found = re.search(pattern, output)
    if found is None:
        raise BenchError(
            f"the output does not match {pattern!r}: {' | '.join(output.splitlines()[-5:])}"
        )
    return found.groups()
