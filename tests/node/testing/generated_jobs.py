"""Generates payment tests that use only the interface of 0.11.0, and describes their outcomes.

`python generated_jobs.py COUNT` prints one line per seed, with any installed release.
"""

import asyncio
import random
import re
import sys
from collections import Counter
from contextlib import suppress
from functools import partial

from bitnexus import (
    LedgerClientError,
    NewTransfer,
    NotFoundError,
    UnavailableError,
    UnknownOutcomeError,
)
from bitnexus.node.testing.faults import WorkerCrash
from bitnexus.testing import explore

KINDS = ("same id", "same id", "new id", "read", "lookup", "batch")
HANDLERS = ("raise", "raise", "raise", "ignore", "convert", "finally")


def calls(ledger, job, program, attempts):
    """Yield the calls of one attempt at a job. The caller sends their results back."""
    attempts[job] += 1
    for index, (kind, handler) in enumerate(program):
        name = f"{job}-{index}"
        if kind in {"new id", "lookup"}:
            name += f"-{attempts[job]}"
        try:
            if kind == "read":
                yield partial(ledger.account, "shop")
            elif kind == "batch":
                transfer = {"source": "ada", "target": "shop", "amount": 1, "currency": "EUR"}
                halves = [NewTransfer(**transfer, id=name + half) for half in "ab"]
                yield partial(ledger.transfers, halves)
            else:
                if kind == "lookup":
                    with suppress(NotFoundError):
                        yield partial(ledger.get_transfer, f"{job}-{index}-1")
                        continue
                yield partial(ledger.transfer, "ada", "shop", 2, "EUR", id=name)
        except (UnavailableError, UnknownOutcomeError) as error:
            if handler == "convert":
                raise RuntimeError("try again") from error
            if handler != "ignore":
                raise
        finally:
            if handler == "finally":
                yield partial(ledger.account, "ada")


def work(steps):
    with suppress(StopIteration):
        call = next(steps)
        while True:
            try:
                result = call()
            except (LedgerClientError, WorkerCrash) as error:
                call = steps.throw(error)
            else:
                call = steps.send(result)


async def work_async(steps):
    with suppress(StopIteration):
        call = next(steps)
        while True:
            try:
                result = await call()
            except (LedgerClientError, WorkerCrash) as error:
                call = steps.throw(error)
            else:
                call = steps.send(result)


def outcome(seed):
    """Return the verdict, the number of runs and the replay text of a generated test."""
    rng = random.Random(seed)
    count = rng.choice([1, 1, 2])
    programs = [
        [(rng.choice(KINDS), rng.choice(HANDLERS)) for _ in range(rng.randint(1, 4 - count))]
        for _ in range(count)
    ]
    total = sum(2 for program in programs for kind, _ in program if kind != "read")
    is_concurrent = count > 1 and rng.random() < 0.7

    def jobs(ledger, worker):
        attempts = Counter()
        return [
            lambda job=job, program=program: worker(calls(ledger, job, program, attempts))
            for job, program in enumerate(programs)
        ]

    def blocking(ledger, run):
        for name in ("ada", "shop"):
            ledger.open_account(name, currency="EUR", floor=None)
        if is_concurrent:
            run.concurrently(*jobs(ledger, work))
        else:
            for job in jobs(ledger, work):
                run.job(job)
        assert total == ledger.account("shop").balance

    async def asynchronous(ledger, run):
        opened = (ledger.open_account(name, currency="EUR", floor=None) for name in ("ada", "shop"))
        await asyncio.gather(*opened)
        if is_concurrent:
            await run.concurrently(*jobs(ledger, work_async))
        else:
            for job in jobs(ledger, work_async):
                await run.job(job)
        assert total == (await ledger.account("shop")).balance

    test = rng.choice([blocking, asynchronous])
    try:
        return f"passed {explore(test, faults=rng.choice([0, 1, 1, 1, 2]), max_runs=300)}"
    except AssertionError as error:
        found = re.findall(r'failed in run \d+|replay=".*"|incomplete.* remain', str(error))
        return " ".join(found) or str(error)


if __name__ == "__main__":
    for number in range(int(sys.argv[1])):
        sys.stdout.write(f"{outcome(number)}\n")
