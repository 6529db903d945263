"""`explore`: runs a test under each combination of faults within a bound, fewest faults first.

The search is stateless, as in CHESS (Musuvathi and Qadeer, PLDI 2007). Each run starts on a new
ledger and follows a plan. A passing run yields the plans that deviate once more, at a later point.
"""

import asyncio
import gc
import heapq
import inspect
import re
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from contextvars import copy_context
from functools import partial
from itertools import count
from types import FrameType
from typing import Any, Final, NoReturn, Self

from bitnexus.node.client.errors import UsageError
from bitnexus.node.testing.choices import (
    REDELIVER,
    Choices,
    Plan,
    Point,
    count_faults,
    count_switches,
    first_difference,
    format_plan,
    parse_plan,
)
from bitnexus.node.testing.crashes import protect_test_clients, release_variables
from bitnexus.node.testing.faults import Injector, Worker
from bitnexus.node.testing.ledger import AsyncMemoryLedger, MemoryLedger
from bitnexus.node.testing.scheduler import Job, Timing
from bitnexus.node.testing.services import Services
from bitnexus.node.testing.story import CRASH_ADVICE, application_frames, describe_error
from bitnexus.node.testing.threads import ThreadCall

__tracebackhide__ = True
"""pytest omits this module's frames, so a traceback shows the application's code."""

RUN_TIMEOUT_S: Final = 30.0
_REPEAT_S: Final = 0.5
_MIN_SWITCHES: Final = 2
"""A switch between jobs counts as a fault, but a lower bound on the faults still allows two."""
_NOT_FAILURES: Final = frozenset({"KeyboardInterrupt", "SkipTest", "Skipped", "XFailed", "Exit"})
"""The exceptions with which the user, unittest and pytest end a test without a failure."""


def explore(
    test: Callable[[Any, Run], object],
    *,
    faults: int = 2,
    max_runs: int = 5_000,
    replay: str | None = None,
    redeliver: bool = False,
    retry_on: type[Exception] | tuple[type[Exception], ...] = (),
) -> int:
    """Call `test(ledger, run)` once for each combination of faults. Return the run count.

    Each run gets a new `MemoryLedger`, or an `AsyncMemoryLedger` if `test` is an `async` function.
    `explore` itself always blocks. A run has at most `faults` faults. `replay` is the text from an
    earlier failure, and repeats only that run.

    With `redeliver`, a job can also run again after it has returned, which counts as a fault.
    `retry_on` names further errors after which a job runs again.

    Raises:
        AssertionError: a run failed, returned False or did not end, no job had a step that can
            fail, the test differs between runs, or the search needs more than `max_runs` runs.
        UsageError: an argument is invalid.
    """
    if not callable(test):
        raise UsageError(f"test must be a function with the arguments (ledger, run), not {test!r}")
    for name, value, least in (("faults", faults, 0), ("max_runs", max_runs, 1)):
        if type(value) is not int or value < least:
            raise UsageError(f"{name} must be an integer of at least {least}, not {value!r}")
    if type(redeliver) is not bool:
        raise UsageError(f"redeliver must be True or False, not {redeliver!r}")
    errors: tuple[Any, ...] = retry_on if isinstance(retry_on, tuple) else (retry_on,)
    if not all(inspect.isclass(kind) and issubclass(kind, Exception) for kind in errors):
        raise UsageError(
            f"retry_on must be an Exception class or a tuple of them, not {retry_on!r}"
        )
    if inspect.iscoroutinefunction(test) and asyncio._get_running_loop():  # noqa: SLF001 - exported by asyncio
        raise UsageError("`explore` runs its own event loop: call it from a plain `def` function")
    plan = None if replay is None else parse_plan(replay)
    if plan and REDELIVER in plan.values() and not redeliver:
        raise UsageError(f'replay="{replay}" needs `redeliver=True`')
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    search = _Search(test, runner, partial(Injector, redeliver=redeliver, retry_on=errors))
    try:
        with closing(runner), protect_test_clients():
            return search.run_all(faults, max_runs) if plan is None else search.replay(plan)
    finally:
        if search.has_crashed:
            gc.collect()  # a crashed worker's connection must not keep its locks in the next test


class Run:
    """The second argument of an explored test. In an `async` test, await its jobs and points."""

    def job(self, function: Callable[..., object], /, *args: object, **kwargs: object) -> Any:  # noqa: ANN401 - the function's result, or an awaitable
        """Call `function(*args, **kwargs)` under faults, and return its result.

        The job runs again after a crash, UnavailableError, UnknownOutcomeError, the fault of a
        wrapped call or an error in `retry_on`, also within a BatchError or an ExceptionGroup.
        Any other exception propagates.
        """
        if not callable(function):
            raise UsageError(
                "`run.job` takes a function and its arguments, as in `run.job(pay, order)`, "
                f"not a value of type {type(function).__name__}"
            )
        if self._is_async:
            return self._track(self._job_async(partial(function, *args, **kwargs)))
        return self._work(*self._add([partial(function, *args, **kwargs)]))

    def concurrently(self, *functions: Callable[[], object]) -> Any:  # noqa: ANN401 - a list, or an awaitable
        """Run each function as a job, interleaved at calls and points. Return a list of results.

        The functions take no arguments. In a blocking test, each job has its own thread.
        """
        if self._is_async:
            return self._track(self._concurrently_async(functions))
        works = [partial(copy_context().run, self._work, job) for job in self._add(functions)]
        calls = [ThreadCall(work) for work in works]
        return _results(self._on_loop(_gather(call.result() for call in calls)))

    def wrap(
        self,
        fake: object,
        *,
        unknown: Callable[[str], Exception] = TimeoutError,
        refused: Callable[[str], Exception] = ConnectionRefusedError,
    ) -> Any:  # noqa: ANN401 - has the attributes of `fake`
        """Return a proxy that gives the faults of a write to `fake` and its nested methods.

        In a job, a call can raise `refused` without an effect, or `unknown` with or without its
        effect. The worker can also crash before or after the call.
        """
        return self._services.wrap(fake, unknown, refused)

    def point(self, name: str) -> Awaitable[None]:
        """Mark a place at which the worker can crash or another job can run.

        Outside a job, this does nothing. In a coroutine, await the result to let another job run.
        """
        if not isinstance(name, str):
            raise UsageError(f"`run.point` takes a name, such as 'after commit', not {name!r}")
        return self._services.point(name)

    def _attach(self, ledger: MemoryLedger | AsyncMemoryLedger, injector: Injector) -> Self:
        self._injector = injector
        self._coroutines: list[Coroutine[Any, Any, object]] = []
        self._is_async = isinstance(ledger, AsyncMemoryLedger)
        if isinstance(ledger, MemoryLedger):
            thread = ledger._thread  # noqa: SLF001 - our own
            self._on_loop = thread.call
            self._services = Services(injector, thread.loop)
            ledger = ledger._client  # noqa: SLF001 - our own
        else:
            self._services = Services(injector, asyncio.get_running_loop())
        ledger._cluster.injector = injector  # noqa: SLF001 - our own
        return self

    def _track(self, coroutine: Coroutine[Any, Any, object]) -> Awaitable[object]:
        self._coroutines.append(coroutine)
        return coroutine

    def _check_awaited(self) -> None:
        state = inspect.getcoroutinestate
        forgotten = [call for call in self._coroutines if state(call) == inspect.CORO_CREATED]
        for call in forgotten:
            call.close()
        if forgotten:
            raise UsageError("a job never ran: await each `run.job` and `run.concurrently`")

    def _add(self, functions: Sequence[Callable[[], object]]) -> list[Job]:
        scheduler, names = self._injector.scheduler, self._injector.story.job_names
        if scheduler.jobs:
            raise UsageError("a job is already running: use `run.concurrently` for several jobs")
        if not all(map(callable, functions)):
            raise UsageError("`run.concurrently` takes functions, such as `lambda: pay(order)`")
        jobs = [Job(number, function) for number, function in enumerate(functions, len(names) + 1)]
        names.extend(map(_name_of, functions))
        scheduler.jobs.extend(jobs)
        return jobs

    def _work(self, job: Job) -> object:
        try:
            self._on_loop(self._injector.scheduler.wait_for_turn(job))
            while True:
                result = None
                with Worker(self._injector, job) as worker:
                    result = _not_awaitable(job.function())
                if not self._on_loop(self._injector.restart(worker, result)):
                    return result
        finally:
            self._on_loop(self._injector.finish(job))

    async def _job_async(self, function: Callable[[], object]) -> object:
        return await self._work_async(*self._add([function]))

    async def _concurrently_async(self, functions: Sequence[Callable[[], object]]) -> list[object]:
        return _results(await _gather(map(self._work_async, self._add(functions))))

    async def _work_async(self, job: Job) -> object:
        try:
            await self._injector.scheduler.wait_for_turn(job)
            while True:
                result = None
                with Worker(self._injector, job) as worker:
                    result = job.function()
                    if inspect.isawaitable(result):
                        worker.task = asyncio.ensure_future(result)
                        result = await worker.task
                if not await self._injector.restart(worker, result):
                    return result
        finally:
            await self._injector.finish(job)


class _Outcome:
    """The choices and the story of a run. As a context manager, it stores the run's error."""

    def __init__(self, injector: Injector) -> None:
        self.choices = injector.choices
        self.injector = injector
        self.error: BaseException | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        self.error = error
        return type(error).__name__ not in _NOT_FAILURES

    @property
    def has_failed(self) -> bool:
        return self.error is not None or bool(self.injector.stop_reason)


class _Search:
    """The runs of one test. They share an event loop, to which the application may bind objects."""

    def __init__(
        self,
        test: Callable[[Any, Run], Any],
        runner: asyncio.Runner,
        new_injector: Callable[[Choices, Timing], Injector],
    ) -> None:
        self.has_crashed = False
        self._new_injector = new_injector
        self._test = test
        self._name = _name_of(test)
        self._runner = runner
        self._timing = Timing()

    def run_all(self, faults: int, max_runs: int) -> int:
        """Run every plan within the bounds, and return their number. Raises AssertionError."""
        first = outcome = self._run({})
        self._check(first, 1)
        queue: list[tuple[int, int, int, Plan, list[Point]]] = []
        order, runs = count(), 1
        while True:
            for plan in outcome.choices.longer_plans():
                injected, switches = count_faults(plan), count_switches(plan)
                if injected <= faults and injected + switches <= max(faults, _MIN_SWITCHES):
                    entry = injected, switches, next(order), plan, outcome.choices.points
                    heapq.heappush(queue, entry)
            if not queue:
                self._check_repeats(first)
                return runs
            injected, _, _, plan, expected = heapq.heappop(queue)
            if runs == max_runs:
                raise AssertionError(
                    f"The search of {self._name} is incomplete. {runs:,} runs passed, but at least "
                    f"{len(queue) + 1:,} runs with {injected} or more faults remain. Raise "
                    "`max_runs`, lower `faults`, or split the test."
                )
            outcome = self._run(plan)
            runs += 1
            if outcome.has_failed and not outcome.injector.stop_reason:
                self._check_repeats(first)
            if not outcome.has_failed:
                self._compare(expected[: max(plan) + 1], outcome.choices.points[: max(plan) + 1])
            self._check(outcome, runs)

    def replay(self, plan: Plan) -> int:
        """Run one plan without a timeout, so that a debugger can pause it. Return 1."""
        outcome = self._run(plan, timeout_s=0)
        self._check(outcome, 1)
        if not outcome.choices.has_followed_plan():
            raise AssertionError(
                f'{self._name} no longer makes the calls of replay="{format_plan(plan)}". '
                "Remove `replay` to search again."
            )
        return 1

    def _run(self, plan: Plan, timeout_s: float | None = None) -> _Outcome:
        outcome = _Outcome(self._new_injector(Choices(plan), self._timing))
        timeout_s = RUN_TIMEOUT_S if timeout_s is None else timeout_s
        stop = partial(outcome.injector.stop, f"The run did not end within {timeout_s:g} s.")
        with outcome, _alarm(timeout_s, stop):
            if inspect.iscoroutinefunction(self._test):
                try:
                    self._runner.run(self._run_async(outcome.injector))
                finally:
                    # A job can ignore its cancellation, so cancel it while the alarm is set.
                    if outcome.injector.stop_reason:
                        self._runner.close()
            else:
                with MemoryLedger() as ledger:
                    run = Run()._attach(ledger, outcome.injector)  # noqa: SLF001 - our own
                    _check_result(_not_awaitable(self._test(ledger, run)))
        self.has_crashed |= outcome.injector.story.has_crashed
        was_interrupted = outcome.injector.story.has_crashed or outcome.injector.stop_reason
        if outcome.error is not None and was_interrupted and timeout_s:
            release_variables(outcome.error)  # a replay keeps them for the debugger
        return outcome

    async def _run_async(self, injector: Injector) -> None:
        async with AsyncMemoryLedger() as ledger:
            run = Run()._attach(ledger, injector)  # noqa: SLF001 - our own
            try:
                _check_result(await self._test(ledger, run))
            finally:
                run._check_awaited()  # noqa: SLF001 - our own

    def _check(self, outcome: _Outcome, number: int) -> None:
        """Raise AssertionError with the story of a run that has failed or has tested nothing."""
        injector, plan = outcome.injector, outcome.choices.plan
        if outcome.has_failed:
            injected = count_faults(plan)
            faults = {0: "no fault", 1: "1 fault"}.get(injected, f"{injected} faults")
            paragraphs = [
                f"{self._name} failed in run {number}, with {faults}:",
                injector.story.format(),
                describe_error(outcome.error, injector.stop_reason),
                injector.story.retry_advice(),
                self._crash_advice(outcome),
                f'To repeat only this run, pass replay="{format_plan(plan)}" to `explore`.',
            ]
            raise AssertionError("\n\n".join(filter(None, paragraphs))) from outcome.error
        if not plan and not injector.story.has_calls():
            raise AssertionError(
                f"{self._name} tests nothing, because no job made a call that can fail. Pass your "
                "code to `run.job`, let the code use the test's `ledger` or a fake from "
                "`run.wrap`, and await each async call. If a job only reads events, which have no "
                "faults, give it a `run.point`."
            )

    def _crash_advice(self, outcome: _Outcome) -> str:
        """Return the next step if the run may have met a crashed worker's transaction or lock."""
        is_blocked = outcome.injector.stop_reason or re.search(r"\block", str(outcome.error))
        applies = outcome.injector.story.may_skip_rollback or (self.has_crashed and is_blocked)
        return CRASH_ADVICE if applies else ""

    def _check_repeats(self, first: _Outcome) -> None:
        """Repeat the first run. State that leaks between runs could cause or hide a failure."""
        again = self._run({})
        if again.has_failed:
            error = self._differs("the first run passed, but failed when it was repeated")
            if self.has_crashed:
                error = AssertionError(f"{error}\n\n{CRASH_ADVICE}")
            raise error from again.error
        self._compare(first.choices.points, again.choices.points)

    def _compare(self, expected: list[Point], found: list[Point]) -> None:
        if self._timing.is_exact and (difference := first_difference(expected, found)):
            raise self._differs(difference)

    def _differs(self, difference: str) -> AssertionError:
        return AssertionError(
            f"{self._name} differs between runs with the same faults: {difference}. Create or "
            "reset all state inside the test, and do not let chance or time choose its calls."
        )


@contextmanager
def _alarm(seconds: float, stop: Callable[[], NoReturn]) -> Iterator[None]:
    """Call `stop` in the main thread after `seconds`. A signal also interrupts a blocked job."""
    is_main = threading.current_thread() is threading.main_thread()
    if not seconds or not is_main or not hasattr(signal, "setitimer"):
        yield
        return
    began_s, outer_trace, signals = time.monotonic(), sys.gettrace(), count()

    def interrupt(_number: int, current: FrameType | None) -> None:
        if next(signals):
            # A loop with a bare `except` catches every signal, so also raise inside that clause.
            for frame in application_frames(current):
                frame.f_trace = lambda _frame, event, _: stop() if event == "line" else None
                sys.settrace(lambda *_: None)
        stop()

    outer_handler = signal.signal(signal.SIGALRM, interrupt)
    # The signal repeats, because the application may catch the exception.
    outer_s, outer_interval_s = signal.setitimer(signal.ITIMER_REAL, seconds, _REPEAT_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, outer_handler)
        if next(signals):
            sys.settrace(outer_trace)
        if outer_s:  # pytest-timeout uses the same timer
            outer_s = max(_REPEAT_S, outer_s - (time.monotonic() - began_s))
            signal.setitimer(signal.ITIMER_REAL, outer_s, outer_interval_s)


async def _gather(works: Iterable[Awaitable[object]]) -> Sequence[asyncio.Future[object]]:
    """Wait until all jobs have ended, even if a job fails."""
    tasks = [asyncio.ensure_future(work) for work in works]
    await asyncio.gather(*tasks, return_exceptions=True)
    return tasks


def _results(tasks: Sequence[asyncio.Future[object]]) -> list[object]:
    return [task.result() for task in tasks]


def _check_result(result: object) -> None:
    if result is False:
        raise AssertionError("the test returned False. Use `assert`, which shows the values.")


def _not_awaitable(result: object) -> object:
    if inspect.iscoroutine(result):
        result.close()
        raise UsageError(f"{result.__name__} is async, so the test must be an `async def` function")
    return result


def _name_of(function: object) -> str:
    while isinstance(function, partial):
        function = function.func
    return getattr(function, "__name__", type(function).__name__)
