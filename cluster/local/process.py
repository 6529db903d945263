"""Supervises a child process: restarts it with backoff and stops it within a deadline.

The child runs in its own session, so Ctrl-C in the terminal reaches only the supervisor. The kernel
kills the child when the supervisor dies (see `cluster.local.child`). Its output goes directly to a
file, so a dead supervisor cannot cause a broken pipe.
"""

import asyncio
import contextlib
import os
import resource
import signal
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass
from enum import StrEnum, unique
from itertools import count
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Final

from bitnexus.cluster.local.child import launcher
from bitnexus.node.system.aio.hangup import on_hangup
from bitnexus.storage.paths import exists

_KEPT_LOGS: Final = 5
_MAX_LOG_BYTES: Final = 16 << 20
AMPLE_OPEN_FILES: Final = 1 << 14
"""An open-file limit that is enough for a node's maximum of HTTP and ZeroMQ connections."""


@unique
class ProcessState(StrEnum):
    STOPPED = "stopped"
    """Not started yet, or stopped on request."""
    RUNNING = "running"
    WAITING = "waiting"
    """Exited, and will be restarted after the backoff delay."""
    DEAD = "dead"
    """Exited and will not be restarted, because of `--no-restart` or a permanent exit code."""


class Backoff:
    """A restart delay that grows from `first_s` to `limit_s`. Uptime of `healthy_s` resets it."""

    def __init__(
        self, *, first_s: float = 0.2, limit_s: float = 10.0, healthy_s: float = 60.0
    ) -> None:
        assert 0 < first_s <= limit_s
        self._first_s = first_s
        self._limit_s = limit_s
        self._healthy_s = healthy_s
        self._next_s = first_s

    def delay_after(self, *, uptime_s: float) -> float:
        if uptime_s >= self._healthy_s:
            self._next_s = self._first_s
        delay_s = self._next_s
        self._next_s = min(self._next_s * 2, self._limit_s)
        return delay_s


@dataclass(frozen=True, slots=True, kw_only=True)
class Program:
    """A command to supervise, with its log file and restart policy."""

    name: str
    command: Sequence[str]
    log: Path
    restart: bool = True
    permanent_codes: Collection[int] = ()
    """Exit codes that mean a restart would fail in the same way."""


class SupervisedProcess:
    """Keeps one `Program` running between `start` and `stop`."""

    def __init__(
        self,
        program: Program,
        *,
        report: Callable[[str], None],
        backoff: Backoff | None = None,
        on_end: Callable[[int], None] = lambda _: None,
    ) -> None:
        """Create a supervisor for `program`.

        After each unexpected exit, `report` receives a message and `on_end` receives the exit code.
        `on_end` also receives the code of a program that fails while it is being stopped.
        """
        self.program = program
        self.state = ProcessState.STOPPED
        self.exit_code: int | None = None
        """Exit code of the last run, or the negated signal number."""
        self.starts = 0
        self._report = report
        self._backoff = backoff or Backoff()
        self._on_end = on_end
        self._process: asyncio.subprocess.Process | None = None
        self._stop_requested = asyncio.Event()
        self._watch: asyncio.Task[None] | None = None

    @property
    def pid(self) -> int | None:
        return self._process.pid if self._process is not None else None

    async def start(self) -> None:
        """Start the program and keep it running. `program.command[0]` must be a path.

        Raises:
            OSError: the log cannot be written, or the process cannot be created.
        """
        assert self._watch is None or self._watch.done(), "the program is already supervised"
        self._stop_requested = asyncio.Event()
        started = asyncio.get_running_loop().time()
        process = await self._spawn()
        self._watch = asyncio.create_task(
            self._keep_running(process, started), name=f"watch {self.program.name}"
        )

    async def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit. The restart policy still applies."""
        process = self._process
        if process is not None:
            signal_child(process, signal.SIGKILL)
            await process.wait()
            if not self.program.restart:
                await self.wait_dead()

    async def stop(self, *, deadline_s: float) -> None:
        """Send SIGTERM, then SIGKILL after `deadline_s`, and wait for the exit. Do not restart."""
        self._stop_requested.set()
        watch = self._watch
        if watch is None:
            return
        if self._process is not None:
            signal_child(self._process, signal.SIGTERM)
        _, late = await asyncio.wait({watch}, timeout=deadline_s)
        if late:
            self._report(f"{self.program.name} did not stop within {deadline_s:g} s: killing it")
            await self.kill()
        await watch
        if self._watch is watch:  # a concurrent stop may have finished first
            self._watch = None
            self.state = ProcessState.STOPPED

    def kill_now(self) -> None:
        """Send SIGKILL without waiting, and do not restart the program."""
        self._stop_requested.set()
        if self._process is not None:
            signal_child(self._process, signal.SIGKILL)

    async def wait_dead(self) -> None:
        """Wait until the program has exited and will not be restarted."""
        assert self._watch is not None, "the program was never started"
        await asyncio.wait({self._watch})

    async def _keep_running(self, first: asyncio.subprocess.Process, started: float) -> None:
        clock = asyncio.get_running_loop().time
        process: asyncio.subprocess.Process | None = first
        failure = ""
        while True:
            if process is not None:
                self.exit_code = await process.wait()
                self._process = None
                if not self._should_restart():
                    return
                failure = describe_exit(self.exit_code)
            if await self._is_stopped_before_start(failure, uptime_s=clock() - started):
                return
            started = clock()
            try:
                process = await self._spawn()
            except OSError as error:  # a full process table or disk may be temporary
                process, failure = None, f"could not be started: {error.strerror}"

    async def _is_stopped_before_start(self, failure: str, *, uptime_s: float) -> bool:
        delay_s = self._backoff.delay_after(uptime_s=uptime_s)
        self.state = ProcessState.WAITING
        self._report(
            f"{self.program.name} {failure}: restarting in {delay_s:g} s (log: {self.program.log})"
        )
        return await wait_for_event(self._stop_requested, delay_s)

    def _should_restart(self) -> bool:
        """Return True if the exited program should be restarted. Report a permanent failure."""
        assert self.exit_code is not None
        if self._stop_requested.is_set():
            if self.exit_code not in {0, -signal.SIGTERM, -signal.SIGKILL}:
                self._on_end(self.exit_code)
            return False
        self._on_end(self.exit_code)
        is_permanent = self.exit_code in self.program.permanent_codes
        if self.program.restart and not is_permanent:
            return True
        self.state = ProcessState.DEAD
        reason = (
            "a restart would fail in the same way"
            if is_permanent
            else "not restarting (--no-restart)"
        )
        self._report(
            f"{self.program.name} {describe_exit(self.exit_code)}: {reason} "
            f"(log: {self.program.log})"
        )
        return False

    async def _spawn(self) -> asyncio.subprocess.Process:
        rotate_log(self.program.log, only_above_bytes=_MAX_LOG_BYTES)
        with self.program.log.open("ab") as output:
            process = await asyncio.create_subprocess_exec(
                *launcher(),
                *self.program.command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        self._process = process
        self.starts += 1
        self.state = ProcessState.RUNNING
        if self._stop_requested.is_set():  # stop was requested during the spawn
            signal_child(process, signal.SIGTERM)
        return process


async def wait_for_event(event: asyncio.Event, seconds: float) -> bool:
    """Wait up to `seconds` for the event, and return whether it is set."""
    await ends_within(event.wait(), seconds)
    return event.is_set()


async def ends_within(wait: Coroutine[None, None, object], timeout_s: float | None) -> bool:
    """Run a wait that cannot fail for up to `timeout_s`, and return whether it has ended."""
    try:
        await asyncio.wait_for(wait, timeout_s)
    except TimeoutError:
        return False
    return True


def describe_exit(code: int) -> str:
    if code >= 0:
        return f"exited with code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"


def rotate_log(log: Path, *, only_above_bytes: int = 0) -> None:
    """Rotate a log to `log.1` if it exceeds `only_above_bytes`. The oldest log is deleted."""
    if exists(log) and log.stat().st_size > only_above_bytes:
        RotatingFileHandler(log, backupCount=_KEPT_LOGS, delay=True).doRollover()


def last_lines(log: Path, count: int) -> tuple[str, ...]:
    """Return the last `count` lines of a log without line endings, or () if it does not exist."""
    try:
        with log.open(encoding="utf-8", errors="replace") as stream:
            return tuple(line.rstrip() for line in deque(stream, maxlen=count))
    except FileNotFoundError:
        return ()


def send_signal(pid: int | None, number: signal.Signals, *, to_group: bool = False) -> None:
    """Send a signal to a process or its process group, unless it has already exited."""
    if pid is not None:
        with contextlib.suppress(ProcessLookupError):
            (os.killpg if to_group else os.kill)(pid, number)


def catch_signals(on_signal: Callable[[int], None]) -> list[signal.Signals]:
    """Call `on_signal` with 1 for the first SIGINT or SIGTERM, 2 for the second, and so on.

    SIGHUP always counts as a first signal. A signal that was ignored when the process started stays
    ignored. Return a list that collects the signals as they arrive.
    """
    loop, numbers = asyncio.get_running_loop(), count(1)
    received: list[signal.Signals] = []

    def receive(number: signal.Signals) -> None:
        received.append(number)
        on_signal(1 if number is signal.SIGHUP else next(numbers))

    for number in (signal.SIGINT, signal.SIGTERM):
        if signal.getsignal(number) is not signal.SIG_IGN:
            loop.add_signal_handler(number, receive, number)
    on_hangup(lambda: receive(signal.SIGHUP))
    return received


def signal_child(process: asyncio.subprocess.Process, number: signal.Signals) -> None:
    """Signal a running child. `process.send_signal` could reap it, and lose its exit code."""
    if process.returncode is None:
        send_signal(process.pid, number)


def raise_file_limit(needed: int = AMPLE_OPEN_FILES) -> None:
    """Raise the soft open-file limit to `needed` or AMPLE_OPEN_FILES, up to the hard limit."""
    soft, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(most, max(needed, AMPLE_OPEN_FILES))
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, wanted), most))
