"""Runs a node's periodic backups to its repository, and reports their age.

The leader appends. Every node reads the end of the repository and checks a part of it, so each node
reports what is really stored, and invalid credentials raise an alarm before that node becomes the
leader. Each run is a child process (`node.recovery.copies.backup_process`), so slow storage
never delays a commit. Runs of an old and a new leader may overlap, which the repository allows.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextlib import aclosing
from typing import Final, NoReturn

import msgspec

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.node.config import NodeConfig
from bitnexus.node.protocol.outcomes import BackupStatus
from bitnexus.node.recovery.copies.backup_messages import (
    Checked,
    Compared,
    Damaged,
    Reached,
    Report,
    Unreachable,
)
from bitnexus.node.recovery.copies.copy import (
    Branch,
    Comparison,
    Empty,
    Unreadable,
)
from bitnexus.node.system.aio.child_process import ChildProcess
from bitnexus.node.system.log import get_logger
from bitnexus.storage.errors import ChainDamage

POLL_S: Final = 1.0
RETRY_S: Final = 30.0
"""The longest delay after a failed run, and after a check that left work for the next run."""
IDLE_S: Final = 3_600.0
"""The longest delay between two runs, even if the ledger is idle or the interval is longer."""
UNCHECKED_S: Final = 86_400.0
"""The alarm is raised if the check has been behind its schedule for this long."""
STALL_S: Final = 600.0
"""A run that completes no segment within this time is killed."""
ALARM_INTERVALS: Final = 3
"""A block waits up to one interval for its backup, and another until a follower reads it."""
ALARM_MARGIN_S: Final = 60
_REPORTS: Final[msgspec.json.Decoder[Report]] = msgspec.json.Decoder(Report)
_PROGRAM: Final = "bitnexus.node.recovery.copies.backup_process"

_log = get_logger("backup")


class ContinuousBackup:
    """The backup schedule and state of one node. Use it from one asyncio loop only."""

    setting = "backup_repository"

    def __init__(
        self,
        config: NodeConfig,
        *,
        is_leader: Callable[[], bool],
        applied_index: Callable[[], int],
        on_damage: Callable[[ChainDamage], object],
        clock_s: Callable[[], float] = time.monotonic,
        wall_s: Callable[[], float] = time.time,
    ) -> None:
        assert config.backup_repository is not None, "backups must be configured"
        self._location = config.backup_repository
        self._config = config
        self._is_leader = is_leader
        self._applied_index = applied_index
        self._on_damage = on_damage
        self._clock_s = clock_s
        self._wall_s = wall_s
        self.was_read = asyncio.Event()
        """Set when the first run has read the repository's recoveries, or cannot read them."""
        self._comparison: Comparison = Empty()
        self._compared = asyncio.Event()
        """Set if `compare` has not yet returned the result of the latest comparison."""
        self._is_comparing = False
        self._index = -1
        self._sealed_s: float | None = None
        self._startup_s: float | None = clock_s()
        """None once the node has read the end of the repository."""
        self._waiting: deque[tuple[int, float]] = deque()
        """The last index of each group of blocks without a backup, and when it was first seen."""
        self._started_s: float | None = None
        self._appended_s: float | None = None
        """The start of this leader's last appending run, or None if it may append at once."""
        self._has_due_check = False
        self._unchecked_blocks = self._rewritten_blocks = 0
        self._unchecked_since_s: float | None = None
        self._errors = 0
        self._last_error: str | None = None

    @property
    def status(self) -> BackupStatus:
        """The state of the repository when this node last read or wrote it."""
        self._note_waiting()
        now_s = self._clock_s()
        since_s = self._waiting[0][1] if self._waiting else now_s
        return BackupStatus(
            index=self._index,
            age_s=None if self._sealed_s is None else max(0, int(self._wall_s() - self._sealed_s)),
            lag_blocks=max(0, self._applied_index() - self._index),
            lag_s=int(now_s - (since_s if self._startup_s is None else self._startup_s)),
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
            "backup_unchecked_blocks": self._unchecked_blocks,
            "backup_rewritten_blocks_total": self._rewritten_blocks,
        }

    @property
    def alarm(self) -> Alarm | None:
        """The BACKUP alarm if the last run failed, or a backup or a check is overdue."""
        status = self.status
        newest = "No backed-up block is known"
        if status.age_s is not None:
            newest = f"The newest backed-up block, {status.index}, is {status.age_s} s old"
        if status.last_error is not None:
            return AlarmCode.BACKUP.alarm(f"the last run failed ({status.last_error}). {newest}")
        if status.lag_s > ALARM_INTERVALS * self._config.backup_interval_s + ALARM_MARGIN_S:
            return AlarmCode.BACKUP.alarm(
                f"a block has waited {status.lag_s} s for its backup. {newest}. Check that "
                "the leader has the same backup_repository, and the speed of that storage"
            )
        since_s = self._unchecked_since_s
        if since_s is not None and self._clock_s() - since_s > UNCHECKED_S:
            return AlarmCode.BACKUP.alarm(
                f"the check of {self._location} has been behind for a day, and "
                f"{self._unchecked_blocks} blocks are unchecked. Use faster storage, or run "
                "`bitnexus verify --backup-of` daily"
            )
        return None

    @property
    def may_diverge(self) -> bool:
        """True if a run has found a block that the chain lacks; see `compare`."""
        return self._compared.is_set() and isinstance(self._comparison, Branch)

    @property
    def may_have_changed(self) -> bool:
        """True if a run has compared the repository since the last `compare`."""
        return self._compared.is_set()

    async def compare(self) -> Comparison:
        """Return the result of a run's comparison once. Request a run if no result is new."""
        if not (self._compared.is_set() or self._is_comparing):
            self._started_s = None
        await self._compared.wait()
        self._compared.clear()
        return self._comparison

    async def run(self) -> NoReturn:
        """Start each run when it is due, until cancelled."""
        while True:
            await self.step()
            await asyncio.sleep(POLL_S)

    async def step(self) -> None:
        """Perform a run if one is due."""
        self._note_waiting()
        now_s = self._clock_s()
        if not self._is_leader():
            self._appended_s = None  # otherwise frequent elections could postpone every backup
        may_append = self._is_leader() and (
            self._appended_s is None
            or self._last_error is not None
            or now_s - self._appended_s >= self._config.backup_interval_s
        )
        pause_s = self._pause_s(may_append=may_append)
        if self._started_s is not None and now_s - self._started_s < pause_s:
            return
        self._started_s = now_s
        if may_append:
            self._appended_s = now_s
        self._is_comparing = True
        error = await self._run_child("write" if may_append else "check")
        self._note_comparison(Unreadable(error or "the backup process sent no comparison"))
        if error is not None and error != self._last_error:
            _log.warning("backup_failed", error=error)
        elif error is None and self._last_error is not None:
            _log.info("backup_resumed", index=self._index)
        self._errors += error is not None
        self._last_error = error
        self.was_read.set()

    def _pause_s(self, *, may_append: bool) -> float:
        """Return the time from the start of the last run to the next run."""
        interval_s = self._config.backup_interval_s
        if self._last_error is not None:
            if may_append and self._appended_s is None and isinstance(self._comparison, Branch):
                return 0  # a node that has just become active must publish its recovery
            return min(interval_s, RETRY_S)
        pause_s = RETRY_S if self._has_due_check else IDLE_S
        if not self._waiting and self._index <= self._applied_index():
            return pause_s
        if self._is_leader():
            return 0 if may_append else pause_s
        return min(interval_s, pause_s)

    def _note_waiting(self) -> None:
        """Record when blocks were applied. Block times are not used, because clocks can step."""
        applied, now_s, waiting = self._applied_index(), self._clock_s(), self._waiting
        while waiting and waiting[0][0] <= self._index:
            waiting.popleft()
        if applied <= (waiting[-1][0] if waiting else self._index):
            return
        # A group spans 1% of the lag, so that a long outage needs little memory.
        if waiting and now_s - waiting[-1][1] < max(POLL_S, (now_s - waiting[0][1]) / 100):
            now_s = waiting.pop()[1]
        waiting.append((applied, now_s))

    async def _run_child(self, mode: str) -> str | None:
        """Perform one run and return its error, or None after a success."""
        child = ChildProcess(_PROGRAM, _REPORTS)
        modes = (mode,) if self.was_read.is_set() else (mode, "first")
        try:
            await child.start(
                (self._config.chain_dir, self._location, self._applied_index(), *modes)
            )
        except OSError as error:
            return f"cannot start the backup process: {error}"
        async with aclosing(child):
            try:
                async with asyncio.timeout(STALL_S) as stall:
                    while report := await child.receive():
                        self._note_report(report)
                        stall.reschedule(asyncio.get_running_loop().time() + STALL_S)
                    code = await child.wait()
            except (ValueError, msgspec.DecodeError) as error:
                return f"the backup process sent an invalid message: {error}"
            except TimeoutError:
                return f"{self._location}: no progress for {STALL_S:g} s"
        return None if code == 0 else child.failure("the backup process")

    def _note_report(self, report: Report) -> None:
        match report:
            case Reached(index, timestamp_us):
                self._note_end(index, sealed_s=timestamp_us / 1e6)
            case Unreachable():  # the node starts while the run retries
                self._comparison = Unreadable(f"{self._location} accepts no connection")
                self._compared.set()
                self.was_read.set()
            case Compared(result):
                self._note_comparison(result)
            case Checked():
                self._note_check(report)
            case Damaged(damage):
                self._on_damage(damage)

    def _note_comparison(self, result: Comparison) -> None:
        """Record the first result of a run."""
        if self._is_comparing:
            self._is_comparing = False
            self._comparison = result
            self._compared.set()

    def _note_end(self, index: int, *, sealed_s: float) -> None:
        if index < self._index:
            _log.warning("backup_shortened", index=index, previous_index=self._index)
            self._appended_s = None
        self._index, self._startup_s = index, None
        self.was_read.set()
        self._sealed_s = None if index < 0 else sealed_s
        self._note_waiting()

    def _note_check(self, check: Checked) -> None:
        if check.rewritten_blocks:
            _log.warning("backup_rewritten", blocks=check.rewritten_blocks)
        self._rewritten_blocks += check.rewritten_blocks
        self._unchecked_blocks, self._has_due_check = check.unchecked_blocks, check.has_due_work
        if not check.unchecked_blocks:
            self._unchecked_since_s = None
        elif self._unchecked_since_s is None:
            self._unchecked_since_s = self._clock_s()
