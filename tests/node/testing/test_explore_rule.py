"""Generated jobs test the rule of the search against a model that shares no code with it.

The rule: `explore` makes every run that has at most `faults` faults and stays within the bound on
switches, and no other run. It reports a failing run with the fewest faults, and can replay it.
"""

import random
import re
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import pytest

from bitnexus import UnavailableError, UnknownOutcomeError
from bitnexus.testing import explore
from tests.node.testing import generated_jobs

ERRORS = {
    UnavailableError: "refused",
    ConnectionRefusedError: "refused",
    UnknownOutcomeError: "unknown",
    TimeoutError: "unknown",
}
CALL_FAULTS = [("refused", False)] + [
    (result, has_effect) for result in ("unknown", "crash") for has_effect in (False, True)
]
OUTCOMES_IN_0_11 = """
failed in run 7 replay="1:unavailable"
failed in run 7 replay="1:unavailable"
passed 6
failed in run 8 replay="2:unavailable"
passed 1
passed 34
passed 62
passed 1
passed 1
failed in run 3 replay="0:lost-response"
failed in run 3 replay="1:unavailable"
failed in run 3 replay="1:unavailable"
passed 14
passed 18
failed in run 16 replay="4:lost-response"
failed in run 10 replay="1:lost-request 5:late"
""".strip().splitlines()
"""The output of `generated_jobs.py` with 0.11.0."""


class ConvertedError(Exception):
    pass


@dataclass
class Case:
    programs: list
    """For each job, the kind of each step, and how the job handles that step's errors."""
    mode: str
    """In the mode "not awaited", an async test has a blocking fake and awaits no point."""
    faults: int
    redeliver: bool


def generate(seed):
    rng = random.Random(seed)
    count = 1 + seed % 2
    kinds, handlers = ["ledger", "fake", "fake", "point", "point"], ["raise", "ignore", "convert"]
    programs = [
        [(rng.choice(kinds), rng.choice(handlers)) for _ in range(rng.randint(1, 4 - count))]
        for _ in range(count)
    ]
    is_short = sum(map(len, programs)) <= 2
    faults = rng.choice([1, 2] if is_short else [1])
    return Case(programs, ("blocking", "async", "not awaited")[seed % 3], faults, seed % 4 > 1)


def model(case):
    """Return each possible history, and the fewest faults that cause it."""
    fewest = {}

    def visit(states, job, history, faults, switches):
        if faults > case.faults or faults + switches > max(case.faults, 2):
            return
        if not states:
            fewest[history] = min(faults, fewest.get(history, faults))
            return
        others = {other: state for other, state in states.items() if other != job}
        for state, events, cost, may_switch in moves(case, job, *states[job]):
            after = history + events, faults + cost
            if state is None:
                visit(others, next(iter(others), None), *after, switches)
                continue
            visit(others | {job: state}, job, *after, switches)
            for other in others if may_switch else ():
                visit(others | {job: state}, other, *after, switches + 1)

    jobs = range(len(case.programs))
    for first in jobs:
        visit(dict.fromkeys(jobs, (0, "start")), first, (), 0, 0)
    return fewest


def moves(case, job, index, phase):
    """Yield a job's next state, its events, their faults, and whether a switch can follow."""
    restart = (0, "start")
    if index == len(case.programs[job]):
        yield None, (), 0, False
        if case.redeliver:
            yield restart, (), 1, True
        return
    kind, handler = case.programs[job][index]
    may_switch = kind == "ledger" or case.mode != "not awaited"
    effect = ((job, index, "effect"),) if kind == "fake" else ()
    if phase == "start":
        yield (index, "call"), ((job, index, "start"),), 0, may_switch and kind != "point"
    elif phase == "return":
        yield (index + 1, "start"), ((job, index, "ok"),), 0, False
    else:
        yield (index, "return"), effect, 0, may_switch
        for result, has_effect in [("crash", False)] if kind == "point" else CALL_FAULTS:
            events = effect if has_effect else ()
            if result != "crash":
                events += ((job, index, result),)
            if result != "crash" and handler == "ignore":
                yield (index + 1, "start"), events, 1, False
            else:
                yield restart, events, 1, True


class Fake:
    def __init__(self):
        self.history = []

    def send(self, job, index):
        self.history.append((job, index, "effect"))

    async def send_async(self, job, index):
        self.send(job, index)

    @contextmanager
    def observe(self, job, index, handler):
        self.history.append((job, index, "start"))
        try:
            yield
        except tuple(ERRORS) as error:
            self.history.append((job, index, ERRORS[type(error)]))
            if handler == "convert":
                raise ConvertedError from error
            if handler == "raise":
                raise
        else:
            self.history.append((job, index, "ok"))


def search(case, check, **options):
    """Explore a case, and pass the history of each run to `check`."""

    def call(ledger, run, fake, kind, job, index):
        if kind == "ledger":
            return ledger.open_account(f"a{job}-{index}", currency="EUR", id=f"{job}-{index}")
        if kind == "point":
            return run.point(f"point {index}")
        service = run.wrap(fake)
        return (service.send_async if case.mode == "async" else service.send)(job, index)

    def work(ledger, run, fake, job):
        for index, (kind, handler) in enumerate(case.programs[job]):
            with fake.observe(job, index, handler):
                call(ledger, run, fake, kind, job, index)

    async def work_async(ledger, run, fake, job):
        for index, (kind, handler) in enumerate(case.programs[job]):
            with fake.observe(job, index, handler):
                result = call(ledger, run, fake, kind, job, index)
                if kind == "ledger" or case.mode == "async":
                    await result

    def start(worker, ledger, run, fake):
        jobs = [partial(worker, ledger, run, fake, job) for job in range(len(case.programs))]
        return run.concurrently(*jobs) if len(jobs) > 1 else run.job(*jobs)

    def blocking(ledger, run):
        start(work, ledger, run, fake := Fake())
        check(tuple(fake.history))

    async def asynchronous(ledger, run):
        await start(work_async, ledger, run, fake := Fake())
        check(tuple(fake.history))

    test = blocking if case.mode == "blocking" else asynchronous
    options |= {"faults": case.faults, "redeliver": case.redeliver, "retry_on": ConvertedError}
    return explore(test, **options)


@pytest.mark.parametrize(
    "seed", [*range(7), *(pytest.param(n, marks=pytest.mark.thorough) for n in range(7, 60))]
)
def test_the_search_makes_exactly_the_runs_of_the_model(seed):
    case, seen = generate(seed), set()
    fewest = model(case)
    search(case, seen.add)
    assert set(fewest) == seen

    wrong = random.Random(seed).choice(sorted(fewest))

    def check(history):
        assert history != wrong

    with pytest.raises(AssertionError) as failure:
        search(case, check)
    faults, replay = re.search(r'(?s)with (\w+) fault.*replay="(.*)"', str(failure.value)).groups()
    assert str(fewest[wrong] or "no") == faults
    replayed = []
    search(case, replayed.append, replay=replay)
    assert [wrong] == replayed


@pytest.mark.parametrize("seed", range(len(OUTCOMES_IN_0_11)))
def test_a_test_of_0_11_keeps_its_verdict_runs_and_replay(seed):
    assert OUTCOMES_IN_0_11[seed] == generated_jobs.outcome(seed)
