"""Injects the planned faults into the steps of one run of `explore`.

A step is a ledger call, a wrapped call or a point. `Injector.begin` chooses its fault, the caller
performs it, and `Injector.end` crashes the worker or lets another job run.

A ledger call's fault replaces a whole exchange, including the client's retries. The real client
then converts it to the error that the application would get from a cluster.

A write without a response stays in flight, and can arrive before any later call of a job or after
a job. Two arrivals are omitted because other runs cover them. An arrival before the node has
received anything else equals a lost response. An arrival after an identical request has no effect.
"""

import asyncio
import sys
import threading
from contextlib import nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from math import inf
from time import monotonic
from typing import Any, Final, NoReturn, Self

import msgspec
from msgspec.structs import replace

from bitnexus.node.client.errors import BatchError, UnavailableError, UnknownOutcomeError
from bitnexus.node.client.policy.failover import Call, Failure
from bitnexus.node.client.policy.messages import Request, Response
from bitnexus.node.protocol.problem_kinds import ProblemKind, make_problem
from bitnexus.node.testing.choices import CRASHES, ERRORS, EXECUTED, LATE, REDELIVER, Choices, Fault
from bitnexus.node.testing.crashes import RunStopped, WorkerCrash
from bitnexus.node.testing.ledger import calling_thread
from bitnexus.node.testing.scheduler import Job, Scheduler, Timing
from bitnexus.node.testing.story import CallStep, Step, Story, calling_line
from bitnexus.node.testing.transport import MemoryTransport, fail_call, is_write

MAX_STEPS: Final = 1_000
"""The limit on the steps and the restarts of all jobs of a run."""
_MAX_CALLS_AFTER_CRASH: Final = 100
_BATCH_FIELDS: Final = ("operations", "transfers", "transactions")
_worker: Final[ContextVar[Worker | None]] = ContextVar("bitnexus_worker", default=None)


class Worker:
    """One attempt at a job. As a context manager, it suppresses the errors that cause a restart."""

    def __init__(self, injector: Injector, job: Job) -> None:
        self.injector = injector
        self.job = job
        self.thread_id = threading.get_ident()
        self.task: asyncio.Future[Any] | None = None
        self.has_crashed = False
        self.calls_after_crash = 0
        self.must_restart = False
        self.injected: list[tuple[type, object]] = []
        """The class and `args` of each error that was injected into a wrapped call.

        Errors are compared by value, because asyncio copies a TimeoutError between threads.
        """

    def __enter__(self) -> Self:
        self._token = _worker.set(self)
        self.injector.workers[self.job] = self
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        _worker.reset(self._token)
        if isinstance(error, KeyboardInterrupt) or self.injector.stop_reason:
            return False
        self.must_restart = self.has_crashed or self._is_retryable(error)
        if self.has_crashed:
            self.injector.story.note_crash(error)
        cause = None if self.has_crashed else error
        self.injector.story.add_ending(self.job.number, cause, must_restart=self.must_restart)
        return self.must_restart

    def crash(self) -> NoReturn:
        """Raise WorkerCrash. Also cancel the job, because `asyncio.gather` can return the error."""
        if not self.has_crashed and self.task not in {None, asyncio.current_task()}:
            assert self.task is not None
            self.task.cancel()
        self.has_crashed = True
        raise WorkerCrash

    def check_alive(self) -> None:
        """Fail a call after a crash, such as a call in `finally`, which a dead process never makes.

        A retry loop with a bare `except` would never end, so it finally continues as a new process.
        """
        if self.has_crashed:
            self.calls_after_crash += 1
            if self.calls_after_crash <= _MAX_CALLS_AFTER_CRASH:
                raise WorkerCrash
            self.has_crashed = False
            self.calls_after_crash = 0

    def calling_line(self, thread_id: int | None = None, *, depth: int = 1) -> str:
        """Return the application's line in a thread, by default this one, or else in the job's."""
        threads = thread_id or threading.get_ident(), self.thread_id
        lines = (calling_line(sys._current_frames().get(thread), depth) for thread in threads)  # noqa: SLF001 - documented
        return next(filter(None, lines), "")

    def _is_retryable(self, error: object) -> bool:
        if isinstance(error, BaseExceptionGroup):
            return all(map(self._is_retryable, error.exceptions))
        if isinstance(error, BatchError) and any(map(self._is_retryable, error.outcomes)):
            return True
        if isinstance(error, AssertionError) or not isinstance(error, Exception):
            return False
        retried = UnavailableError, UnknownOutcomeError, *self.injector.retry_on
        return isinstance(error, retried) or (type(error), error.args) in self.injected


@dataclass(eq=False)
class _InFlight:
    transport: MemoryTransport
    step: CallStep
    received_before: int
    """The value of `Injector._received` when the request was sent."""


class Injector:
    """Receives the calls of all clients of one ledger. Its coroutines run on the ledger's loop."""

    def __init__(
        self, choices: Choices, timing: Timing, *, redeliver: bool, retry_on: tuple[type, ...]
    ) -> None:
        self.choices = choices
        self.retry_on = retry_on
        self._redeliver = redeliver
        self.story = Story()
        self.scheduler = Scheduler(choices, self.story, timing)
        self.workers: dict[Job, Worker] = {}
        self.stop_reason = ""
        self._timing = timing
        self._steps = 0
        self._in_flight: list[_InFlight] = []
        self._received = 0
        """Counts the requests that the node has received, and the jobs that have ended."""

    def stop(self, reason: str) -> NoReturn:
        """Fail the run, even if the test catches the exception."""
        self.stop_reason = self.stop_reason or reason
        raise RunStopped(self.stop_reason)

    async def restart(self, worker: Worker, result: object) -> bool:
        """Return False if the worker's job has ended. Otherwise wait until it may run again."""
        job = worker.job
        if not worker.must_restart:
            self.story.note_result(result)
            if not self._redeliver:
                return False
            await self.scheduler.wait_for_turn(job)
            if not self.choices.choose(f"the end of job {job.number}", [REDELIVER]):
                return False
            self.story.add_event(job.number, "is delivered again after a lost acknowledgement")
        self._count_step()
        await self.scheduler.step(job, "before its restart")
        return True

    async def finish(self, job: Job) -> None:
        """End a job. After the last concurrent job, the requests in flight can arrive."""
        # The signal that stops a run can interrupt a call before it releases the lock.
        async with nullcontext() if self.stop_reason else job.calls:
            self.scheduler.remove(job)
            del job.function  # its arguments can hold a lock, and the loop's timers keep the job
        if not self.scheduler.jobs:
            await self._deliver_late(before=None)
            self._received += 1

    def current_worker(self) -> Worker | None:
        """Return the worker to which the calling code belongs, or None outside a job."""
        worker = _worker.get()
        if worker is None and (running := self.scheduler.running):
            worker = self.workers.get(running)  # a job's own threads do not inherit its context
            self._timing.is_exact = False
        if worker is None or worker.injector is not self:
            return None
        return worker if worker.has_crashed or worker.job in self.scheduler.jobs else None

    async def begin(self, worker: Worker, step: Step, *, can_wait: bool = True) -> None:
        """Let other jobs run before a call, and then choose the step's fault and record it."""
        worker.check_alive()
        self._count_step()
        if can_wait and step.is_point:
            await self.scheduler.wait_for_turn(worker.job)
        elif can_wait:
            await self.scheduler.step(worker.job, f"before {step.place}")
        if isinstance(step, CallStep):
            await self._deliver_late(before=step.request)
        subject = f"the point {step.name!r}" if step.is_point else f"a call of `{step.name}`"
        choice = self.choices.choose(subject, _possible_faults(step))
        step.fault = Fault(choice) if choice else None
        self.story.steps.append(step)

    async def end(self, worker: Worker, step: Step, *, can_wait: bool = True) -> None:
        """Crash the worker if that is the step's fault. After a response, let other jobs run."""
        if step.fault in CRASHES:
            worker.crash()
        if can_wait and step.fault not in ERRORS:
            await self.scheduler.step(worker.job, f"after {step.place}")

    async def exchange(self, transport: MemoryTransport, request: Request, call: Call) -> Response:
        """Send a request, under faults if it belongs to a job."""
        if call.pause_s(monotonic()) == inf:
            raise call.error()
        self.story.requests.append(request)
        if (worker := self.current_worker()) is None:
            return await transport.send(request, call)
        line = worker.calling_line(calling_thread.get())
        name = call.traces[0].name.removesuffix("_page") if call.traces else "read"
        step = CallStep(worker.job.number, line, name, request=request)
        async with worker.job.calls:
            await self.begin(worker, step)
            await self._perform(transport, step, call)
            await self.end(worker, step)
        assert step.response is not None
        return step.response

    async def _perform(self, transport: MemoryTransport, step: CallStep, call: Call) -> None:
        fault, request = step.fault, step.request
        if fault is Fault.PARTIAL_BATCH:
            step.response = await _record_first_half(transport, request)
            call.deadline = now = monotonic()  # the client must not retry the rest
            call.finish(call.start(now), now, states_outcome=True)
        elif fault in EXECUTED:
            self._note_received(request)
            # The time for which the job was suspended does not count against the call's timeout.
            call.deadline = monotonic() + call.timeout_s
            step.response = await transport.send(request, call)
        if fault in {Fault.LOST_REQUEST, Fault.CRASH_BEFORE, Fault.PARTIAL_BATCH}:
            self._in_flight.append(_InFlight(transport, step, self._received))
        if fault is Fault.PARTIAL_BATCH:
            self._received += 1
        if fault in ERRORS:
            detail = f"`explore` injected the fault {fault}"
            fail_call(call, Failure(detail, may_be_recorded=fault is not Fault.UNAVAILABLE))

    async def _deliver_late(self, *, before: Request | None) -> None:
        for late in list(self._in_flight):
            request = late.step.request
            is_due = late in self._in_flight and late.received_before < self._received
            if not is_due or (before is not None and _is_same(request, before)):
                continue
            if self.choices.choose("a request in flight", [LATE]):
                self._note_received(request)
                self.story.add_arrival(late.step, await late.transport.send_detached(request))

    def _note_received(self, request: Request) -> None:
        self._received += 1
        self._in_flight = [
            late for late in self._in_flight if not _is_same(late.step.request, request)
        ]

    def _count_step(self) -> None:
        self._steps += 1
        if self.stop_reason or self._steps > MAX_STEPS:
            self.stop(
                f"A job did not end within {MAX_STEPS:,} calls, points and restarts. "
                "If it waits for a lock in a fake service, let that lock expire."
            )


def _is_same(request: Request, other: Request) -> bool:
    return request.path == other.path and request.body == other.body


def _possible_faults(step: Step) -> list[Fault]:
    if step.is_point:
        return [Fault.CRASH_AFTER]
    is_batch = False
    if isinstance(step, CallStep):
        if not is_write(step.request):
            return [Fault.UNAVAILABLE]
        is_batch = _batch_field(msgspec.json.decode(step.request.body or b"{}")) is not None
    return [fault for fault in Fault if is_batch or fault is not Fault.PARTIAL_BATCH]


def _batch_field(body: dict[str, Any]) -> str | None:
    """Return the field that lists several independent writes, if the request has such a list."""
    fields = (field for field in _BATCH_FIELDS if len(body.get(field, ())) > 1)
    return None if body.get("atomic") else next(fields, None)


async def _record_first_half(transport: MemoryTransport, request: Request) -> Response:
    """Respond as a node does if a batch spans two blocks and only the first block commits."""
    body = msgspec.json.decode(request.body or b"{}")
    field = _batch_field(body)
    count = len(body[field]) // 2
    first_half = msgspec.json.encode(body | {field: body[field][:count]})
    response = await transport.send_detached(replace(request, body=first_half))
    content = msgspec.json.decode(response.content)
    problem = make_problem(ProblemKind.UNKNOWN, "`explore` injected the fault partial-batch")
    if "receipts" in content:
        content["receipts"] += [problem for _ in body[field][count:]]
    elif "results" in content:
        failed = {"status": "failed", "problem": problem}
        unrecorded = request.subjects[len(content["results"]) :]
        content["results"] += [{"id": rest} | failed for rest in unrecorded]
    return replace(response, content=msgspec.json.encode(content))
