"""Runs the concurrent jobs of `explore` one at a time, and switches between them as planned.

Only the job that has the turn runs. It can lose the turn before a call, after a call or a point,
and before it runs again. All methods run on the ledger's event loop.

A job can also block on the application's own lock, which a suspended job holds. The scheduler
cannot observe that lock, so a suspended job takes the turn back if the running job makes no
progress. A wrong guess only lets both jobs run at once, as they do in production.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from bitnexus.node.testing.choices import START, SWITCH, Choices
from bitnexus.node.testing.story import Story

_BLOCKED_S: Final = 1.0
_BLOCKED_AGAIN_S: Final = 0.05
"""The shorter wait at positions where a job has already blocked in an earlier run."""
_LONGEST_TURN: Final = 20
"""A job passes the turn after this many steps, because it may be polling for another job."""


@dataclass(eq=False)
class Job:
    """A function that runs until it ends without a crash or a retryable error."""

    number: int
    function: Callable[[], object]
    position: str = "at its start"
    is_blocked: bool = False
    calls: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Sends the job's concurrent calls one at a time, in the order in which they began."""


@dataclass
class Timing:
    """What the runs of one search have revealed about the application's locks and threads."""

    blocked_at: set[str] = field(default_factory=set)
    """The positions of two jobs at which one job has blocked."""
    is_exact: bool = True
    """False if the order of the calls also depends on the operating system."""


class Scheduler:
    """The jobs that have not ended, and the job that has the turn."""

    def __init__(self, choices: Choices, story: Story, timing: Timing) -> None:
        self.jobs: list[Job] = []
        self.running: Job | None = None
        self._choices = choices
        self._story = story
        self._timing = timing
        self._steps_in_turn = 0
        self._progress = asyncio.Event()

    async def wait_for_turn(self, job: Job) -> None:
        """Return when `job` has the turn or has ended."""
        if self.running is None:
            self._start_next()
        while (running := self.running) is not None and running is not job and job in self.jobs:
            progress = self._progress
            positions = f"{running.number} {running.position}, {job.number} {job.position}"
            wait_s = _BLOCKED_AGAIN_S if positions in self._timing.blocked_at else _BLOCKED_S
            try:
                async with asyncio.timeout(wait_s):
                    await progress.wait()
            except TimeoutError:
                if not progress.is_set():
                    self._timing.blocked_at.add(positions)
                    self._timing.is_exact = False
                    self._story.add_event(running.number, f"waits, and job {job.number} continues")
                    running.is_blocked = True
                    self._give_turn(job)

    async def step(self, job: Job, position: str) -> None:
        """Let the plan suspend `job` at `position`, and return when `job` has the turn again."""
        job.position = position
        await self.wait_for_turn(job)
        if job not in self.jobs:
            return
        self._steps_in_turn += 1
        self._report_progress()
        if self._steps_in_turn > _LONGEST_TURN:
            self._give_turn(self.jobs[(self.jobs.index(job) + 1) % len(self.jobs)])
        else:
            others = [other for other in self.jobs if other is not job and not other.is_blocked]
            options = {f"{SWITCH}{other.number}": other for other in others}
            if choice := self._choices.choose(f"a step of job {job.number}", options):
                event = f"is suspended {position}, and job {options[choice].number} runs"
                self._story.add_event(job.number, event)
                self._give_turn(options[choice])
        await self.wait_for_turn(job)

    def remove(self, job: Job) -> None:
        """Pass on the turn of a job that has ended."""
        self.jobs.remove(job)
        if self.running is job:
            self.running = None
            self._start_next()

    def _start_next(self) -> None:
        if not self.jobs:
            return
        first = self.jobs[0]
        # The order of two jobs with the same function makes no difference.
        others = [job for job in self.jobs if job.function != first.function]
        options = {f"{START}{job.number}": job for job in others}
        choice = self._choices.choose("the start of concurrent jobs", options)
        self._give_turn(options[choice] if choice else first)

    def _give_turn(self, job: Job) -> None:
        self.running = job
        self._steps_in_turn = 0
        job.is_blocked = False
        self._report_progress()

    def _report_progress(self) -> None:
        self._progress.set()
        self._progress = asyncio.Event()
