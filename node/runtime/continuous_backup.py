"""Runs a node's periodic backups to its repository, and reports their age.

The leader writes. Every other node only reads the end of the repository, so each node reports what
is really stored, and invalid credentials raise an alarm before that node becomes the leader. Each
run is a child process (`node.repository.process`), so slow storage never delays a commit. Runs of
an old and a new leader may overlap, which the repository allows.
"""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final, NoReturn

import structlog

from bitnexus.node.index.process_handle import child_environment
from bitnexus.node.outcomes import BackupStatus
from bitnexus.storage.errors import StorageError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from bitnexus.consensus.block import Block
    from bitnexus.node.config import NodeConfig

POLL_S: Final = 1.0
RETRY_S: Final = 30.0
"""The longest delay after a failed run."""
IDLE_S: Final = 3_600.0
"""How often a node checks the repository while it contains every block."""
STALL_S: Final = 600.0
"""A run that completes no segment within this time is killed."""
ALARM_INTERVALS: Final = 3
"""A block waits up to one interval for its backup, and another until a follower reads it."""
ALARM_MARGIN_S: Final = 60
_EXIT_S: Final = 5.0
_PROGRESS: Final = re.compile(rb"(-1|[0-9]+) ([0-9]+)\n")
_PROGRAM: Final = "bitnexus.node.repository.process"

_log = structlog.get_logger("backup")


class ContinuousBackup:
    """The backup schedule and state of one node. Use it from one asyncio loop only."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        is_leader: Callable[[], bool],
        applied_index: Callable[[], int],
        block: Callable[[int], Awaitable[Block]],
        wall_s: Callable[[], float] = time.time,
    ) -> None:
        assert config.backup_repository is not None, "backups must be configured"
        self._location = config.backup_repository
        self._config = config
        self._is_leader = is_leader
        self._applied_index = applied_index
        self._block = block
        self._wall_s = wall_s
        self._index = -1
        self._sealed_s: float | None = None
        self._waiting_since_s: float | None = wall_s()
        """The time of the oldest block without a backup. Before the first report, the startup."""
        self._started_s: float | None = None
        self._has_written = False
        """True if the last run was a leader's run."""
        self._errors = 0
        self._last_error: str | None = None

    @property
    def status(self) -> BackupStatus:
        """The state of the repository when this node last read or wrote it."""
        return BackupStatus(
            index=self._index,
            age_s=None if self._sealed_s is None else self._since(self._sealed_s),
            lag_blocks=max(0, self._applied_index() - self._index),
            lag_s=0 if self._waiting_since_s is None else self._since(self._waiting_since_s),
            last_error=self._last_error,
        )

    @property
    def metrics(self) -> dict[str, int]:
        """The counters and gauges by metric name."""
        status = self.status
        return {
            "backup_index": status.index,
            "backup_age_s": -1 if status.age_s is None else status.age_s,
            "backup_lag_s": status.lag_s,
            "backup_failing": int(status.last_error is not None),
            "backup_errors_total": self._errors,
        }

    @property
    def alarm(self) -> str | None:
        """The BACKUP alarm if the last run failed or a block has waited too long."""
        status = self.status
        newest = "No backed-up block is known"
        if status.age_s is not None:
            newest = f"The newest backed-up block, {status.index}, is {status.age_s} s old"
        if status.last_error is not None:
            return f"BACKUP: the last run failed ({status.last_error}). {newest}"
        if status.lag_s > ALARM_INTERVALS * self._config.backup_interval_s + ALARM_MARGIN_S:
            return (
                f"BACKUP: a block has waited {status.lag_s} s for its backup. {newest}. Check that "
                "the leader has the same backup_repository, and the speed of that storage"
            )
        return None

    async def run(self) -> NoReturn:
        """Start each run when it is due, until cancelled."""
        while True:
            await self.step(asyncio.get_running_loop().time())
            await asyncio.sleep(POLL_S)

    async def step(self, now_s: float) -> None:
        """Perform a run if one is due at the monotonic time `now_s`."""
        await self._note_waiting()
        if not self._is_due(now_s):
            return
        self._started_s, self._has_written = now_s, self._is_leader()
        error = await self._run_child()
        if error is not None and error != self._last_error:
            _log.warning("backup_failed", error=error)
        elif error is None and self._last_error is not None:
            _log.info("backup_resumed", index=self._index)
        self._errors += error is not None
        self._last_error = error

    def _is_due(self, now_s: float) -> bool:
        if self._started_s is None:
            return True
        pause_s: float = self._config.backup_interval_s
        if self._last_error is not None:
            pause_s = min(pause_s, RETRY_S)
        elif self._applied_index() <= self._index:
            pause_s = max(pause_s, IDLE_S)
        elif self._is_leader() and not self._has_written:
            return True  # otherwise frequent elections could postpone every backup
        return now_s - self._started_s >= pause_s

    async def _note_waiting(self) -> None:
        if self._waiting_since_s is None and self._applied_index() > self._index:
            try:
                self._waiting_since_s = (await self._block(self._index + 1)).timestamp_us / 1e6
            except StorageError:  # the node repairs the block and raises its own alarm
                self._waiting_since_s = self._wall_s()

    async def _run_child(self) -> str | None:
        """Perform one run and return its error, or None after a success."""
        program = (sys.executable, "-P", "-m", _PROGRAM, str(self._config.chain_dir))
        mode = "write" if self._has_written else "check"
        try:
            # Popen uses vfork. uvloop's own fork blocks the loop for 30 ms per 500 MB of memory.
            child = subprocess.Popen(  # noqa: ASYNC220, S603 - see above; the program is our own
                (*program, self._location, str(self._applied_index()), mode),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env=child_environment(),
                start_new_session=True,  # Ctrl-C stops the node, which then stops the child
            )
        except OSError as error:
            return f"cannot start the backup process: {error}"
        try:
            message = await self._follow(child)
            status = await asyncio.to_thread(child.wait, _EXIT_S)
        except ValueError:  # from `readline`
            return "the backup process printed a line that is too long"
        except (TimeoutError, subprocess.TimeoutExpired):
            return f"{self._location}: no progress for {STALL_S:g} s"
        finally:
            child.kill()
            # A process that is blocked on a dead network mount may not exit.
            with suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(child.wait, _EXIT_S)
        return None if status == 0 else message or f"the backup process ended with status {status}"

    async def _follow(self, child: subprocess.Popen[bytes]) -> str:
        """Process the child's progress until its output ends, and return its last other line."""
        output, message = asyncio.StreamReader(), ""
        pipe, _ = await asyncio.get_running_loop().connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(output), child.stdout
        )
        with closing(pipe):
            while line := await asyncio.wait_for(output.readline(), STALL_S):
                if (progress := _PROGRESS.fullmatch(line)) is None:
                    message = line.decode(errors="replace").strip()
                    continue
                self._index = int(progress[1])
                self._sealed_s = None if self._index < 0 else int(progress[2]) / 1e6
                self._waiting_since_s = None
                await self._note_waiting()
        return message

    def _since(self, then_s: float) -> int:
        return max(0, int(self._wall_s() - then_s))
