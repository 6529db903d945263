"""Random histories with reopened periods, their proofs, and an oracle for `changed_after_lock`."""

import asyncio
import json
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache, partial
from itertools import combinations_with_replacement
from random import Random
from typing import NamedTuple

from bitnexus import DeclinedError
from bitnexus.consensus.accounts.results import PeriodLock, decisions_in
from bitnexus.testing import AsyncMemoryLedger
from tests.node.proofs.bank import lines, run

NAMES = ["ada", "bob", "cleo", "dan"]
DAYS = [f"2025-03-0{day}" for day in range(1, 9)]
PERIODS = [
    *combinations_with_replacement(DAYS, 2),
    *((None, day) for day in DAYS),
    *((day, None) for day in DAYS),
    (None, None),
]


class Event(NamedTuple):
    """A lock through `date`, or a change of an account's amounts that is booked on `date`."""

    place: tuple[int, int]
    account: str | None
    date: str
    recorded_on: str


async def record_history(ledger, random, steps):
    """Close the days in order, with reopenings and with entries on open and on closed days."""
    originals = []

    async def post(*, hold_s=None):
        parties = random.sample(NAMES, 2)
        date = random.choice([None, *DAYS])
        originals.append(await ledger.transfer(*parties, 9, "EUR", date=date, hold_s=hold_s))

    async def follow_up():
        original = random.choice(originals)
        part = {"amount": 1}
        extend = partial(ledger.increase, hold_s=30 * 86_400)
        on_hold = [
            partial(ledger.capture, final=False, **part),
            partial(ledger.void, **part),
            extend,
        ]
        write = random.choice(on_hold) if original.kind == "hold" else ledger.reverse
        await write(original.id, date=random.choice(DAYS))

    async def adjust_in_group():
        async with ledger.atomic() as group:
            if random.randrange(2):
                group.lock_period(DAYS[closed])
            if random.randrange(4):
                group.lock_period(random.choice([None, *DAYS[:closed]]), reopen=True)
            terms = {"date": random.choice(DAYS), "hold_s": random.choice([None, 20 * 86_400])}
            group.transfer(*random.sample(NAMES, 2), 7, "EUR", **terms)
            group.lock_period(DAYS[closed])

    async def close():
        await ledger.lock_period(DAYS[closed])

    async def reopen():
        await ledger.lock_period(random.choice([None, *DAYS[: closed + 1]]), reopen=True)

    for name in NAMES:
        await ledger.open_account(name, currency="EUR", floor=None)
    hold = partial(post, hold_s=20 * 86_400)
    await hold()
    for step in range(steps):
        closed = step * len(DAYS) // steps
        writes = [post, post, hold, follow_up, follow_up, adjust_in_group, close, close, reopen]
        with suppress(DeclinedError):
            await random.choice(writes)()
        if isinstance(ledger, AsyncMemoryLedger):
            await ledger.advance(seconds=20_000)


def events_in(blocks):
    events = []
    held = dict.fromkeys(NAMES, 0)
    for block in blocks:
        today = datetime.fromtimestamp(block.timestamp_us // 10**6, UTC).date().isoformat()
        for position, decision in decisions_in(block.transactions):
            place = block.index, position
            locks = [result for result in decision.results if isinstance(result, PeriodLock)]
            events += [Event(place, None, lock.through, today) for lock in locks if lock.through]
            for state in decision.accounts:
                if state.amount or state.held != held[state.name]:
                    date = decision.operation.terms.date or today
                    events.append(Event(place, state.name, date, today))
                held[state.name] = state.held
    return events


def first_lock(events, account, first, last, index):
    """Apply the specification's rule to every lock and every entry up to block `index`."""
    events = [event for event in events if event.place[0] <= index]
    entries = [event for event in events if event.account == account]
    last = last or "~"
    highest = ""
    found = None
    for lock in events:
        if lock.account is None and highest < min(lock.date, last):
            highest = lock.date
            later = [entry.date for entry in entries if entry.place > lock.place]
            if lock.date >= (first or "") and any(day <= min(lock.date, last) for day in later):
                found = lock
    return found


def warning_of(lock, last, *, short):
    if lock is None:
        return None
    dates = "The period" if last and last <= lock.date else f"The period up to {lock.date}"
    return (
        f"{dates} was first closed {'on' if short else 'no later than'} {lock.recorded_on} (UTC). "
        f"Block {lock.place[0]} locked it, but it was reopened, and later entries changed it. "
        "An adjustment is a legitimate cause."
    )


async def blocks_of(node):
    return [await node.block(index) for index in range(node.applied_index + 1)]


async def sample_proofs(ledger, blocks, random, count, **options):
    """Return short and whole proofs of random periods, each with its expected warning or None."""
    events = events_in(blocks)
    samples = []
    for _ in range(count):
        name = random.choice(NAMES)
        first, last = random.choice(PERIODS)
        index = random.choice([len(blocks) - 1, random.randrange(len(blocks) // 3, len(blocks))])
        prove = partial(ledger.statement_proof, since=first, until=last)
        if random.randrange(4) == 0:
            first = last or "~"
            prove = partial(ledger.balance_proof, at=last)
        lock = first_lock(events, name, first, last, index)
        for short in (True, False):
            proved = await prove(name, by="date", short=short, at_index=index, **options)
            samples.append((proved, warning_of(lock, last, short=short)))
    return samples


@cache
def generated(seed, steps=60, count=16):
    """Return the blocks of a history in memory, and `sample_proofs` of that history."""

    async def generate():
        random = Random(seed)
        async with asyncio.timeout(600), AsyncMemoryLedger() as ledger:
            await record_history(ledger, random, steps)
            blocks = await blocks_of(ledger._cluster.node)
            return blocks, await sample_proofs(ledger, blocks, random, count)

    return run(generate())


def holders_edits(proved):
    """Return the texts that a holder can derive from a proof with `first_lock`, by name."""
    pages = [json.loads(line) for line in proved.document.splitlines()]
    booking = pages[0]["booking"]
    without = {name: value for name, value in booking.items() if name != "first_lock"}
    older = {"format": "bitnexus-statement/3" if proved.short else "bitnexus-statement/2"}
    unlocked = booking["first_lock"] | {
        "decision": booking["first_lock"]["decision"] | {"results": []}
    }
    changes = {
        "removed": {"booking": without},
        "relabelled": older,
        "removed and relabelled": {"booking": without} | older,
        "null": {"booking": booking | {"first_lock": None}},
        "without its result": {"booking": booking | {"first_lock": unlocked}},
        "undated balance": {"booking": booking | {"from_date": None, "to_date": None}}
        | {"balance_only": True},
    }
    if booking["lock"]:
        newest = booking | {"first_lock": booking["lock"]}
        changes["newest lock"] = {"booking": newest}
        changes["newest lock without an end"] = {"booking": newest | {"to_date": None}}
    return {name: lines(page | change for page in pages) for name, change in changes.items()}


def generated_documents(seed):
    """Return the cluster id in hex, and the texts of honest and of edited proofs."""
    blocks, samples = generated(seed)
    texts = [proved.document.decode() for proved, _ in samples]
    for proved in [proved for proved, warning in samples if warning][:4]:
        texts += holders_edits(proved).values()
    return blocks[0].hash.hex(), texts
