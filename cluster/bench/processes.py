"""The benchmarks' own programs, and what the kernel has counted for processes.

Each program is a process of its own, so that nobody shares its time. Its first line on its standard
output is its result, or the address it serves at; one that serves ends when its standard input
does. CPU time and memory are from Linux's /proc, where a process that has ended counts as nothing.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
import threading
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

import msgspec

from bitnexus.cluster.bench.figures import BenchError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
    from typing import TypeVar

    Shape = TypeVar("Shape")

IDLE_LOADS: Final = 4
"""Idle servers are watched for as long as so many loads take: the kernel counts in 10 ms."""
_PROC: Final = Path("/proc")
_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
_TIMES: Final = slice(11, 15)
"""In /proc/PID/stat after the name in brackets, which may hold anything: user and system time, and
those of children that have ended (proc(5))."""
_ANON: Final = "RssAnon:"


def with_children(pids: Iterable[int]) -> list[int]:
    return [one for pid in pids for one in _tree(pid)]


def cpu_s(pids: Iterable[int]) -> float:
    """Seconds of user and system time of these processes, and of their children that have ended."""
    ticks = 0
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            ticks += parse_cpu_ticks((_PROC / str(pid) / "stat").read_text(encoding="utf-8"))
    return ticks / _TICKS_PER_S


async def idle_percent(pids: Sequence[int], load_s: float) -> float:
    """The share of one core that processes use while nobody asks them for anything."""
    seconds = IDLE_LOADS * load_s
    before_s = cpu_s(pids)
    await asyncio.sleep(seconds)
    return 100 * (cpu_s(pids) - before_s) / seconds


def own_memory_mib(pids: Iterable[int]) -> float:
    """Anonymous resident memory: their own, without mapped files and the page cache."""
    kib = 0
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            kib += parse_anonymous_kib((_PROC / str(pid) / "status").read_text(encoding="utf-8"))
    return kib / 1024


def parse_cpu_ticks(stat: str) -> int:
    """User and system time in a text of /proc/PID/stat, in clock ticks."""
    return sum(map(int, stat.rpartition(")")[2].split()[_TIMES]))


def parse_anonymous_kib(status: str) -> int:
    """RssAnon in a text of /proc/PID/status; 0 where a process that has ended has none."""
    for line in status.splitlines():
        if line.startswith(_ANON):
            return int(line.removeprefix(_ANON).split()[0])
    return 0


def _tree(pid: int) -> Iterator[int]:
    yield pid
    with suppress(FileNotFoundError, ProcessLookupError):
        for task in (_PROC / str(pid) / "task").iterdir():
            for child in (task / "children").read_text(encoding="ascii").split():
                yield from _tree(int(child))


async def run_program(module: str, arguments: Sequence[str], shape: type[Shape]) -> Shape:
    """Run `python -m module` to its end and return what it printed; raises BenchError."""
    output = await output_of(sys.executable, "-m", module, *arguments)
    return msgspec.json.decode(output, type=shape)


async def output_of(*command: str, environment: Mapping[str, str] | None = None) -> str:
    """What a program prints. Raises BenchError, with its last lines, where it fails."""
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
    """The groups of a pattern in what a program printed; raises BenchError without a match."""
    found = re.search(pattern, output)
    if found is None:
        raise BenchError(f"it printed no {pattern!r}: {' | '.join(output.splitlines()[-5:])}")
    return found.groups()


@asynccontextmanager
async def serving(module: str, arguments: Sequence[str] = ()) -> AsyncIterator[str]:
    """Run `python -m module` within the block; yields the line in which it says where it serves."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", module, *arguments),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    assert process.stdout is not None
    assert process.stdin is not None
    try:
        line = (await process.stdout.readline()).decode().strip()
        if not line:
            raise BenchError(f"{module} ended before it served")
        yield line
    finally:
        process.stdin.close()
        await process.wait()


def end_with_standard_input() -> None:
    """End this process, at once, when nobody holds its standard input any more."""
    threading.Thread(target=_wait_for_end, daemon=True, name="standard input").start()


def tell(document: object) -> None:
    """Print a result on one line."""
    sys.stdout.write(msgspec.json.encode(document).decode() + "\n")
    sys.stdout.flush()


def _wait_for_end() -> NoReturn:
    sys.stdin.read()
    os._exit(0)
