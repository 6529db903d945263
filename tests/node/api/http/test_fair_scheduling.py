"""Fair scheduling: each event-loop iteration does bounded work, and no source starves the others.

The fake clock advances only by the work done, so the results are the same on every machine.
"""

import asyncio
from functools import partial

import pytest

from bitnexus.node.api.decoding.decode_limiter import FIRST_GUESS_BYTES, READING, BodyDecodeLimiter
from bitnexus.node.protocol.batch_limits import MAX_BATCH_TRANSACTIONS, MAX_BODY_BYTES
from bitnexus.node.system.limits.fair_scheduling import (
    MAX_STEPS,
    FairQueue,
    FairScheduler,
    FairSemaphore,
    NoSlotError,
)
from bitnexus.node.system.limits.step_limiter import StepLimiter

pytestmark = pytest.mark.asyncio
TURN_S = 0.005
PIECE_S = 0.001
PER_TURN = 5


class Clock:
    """Advances with the work done, and records the work of each event-loop iteration."""

    def __init__(self):
        self.now_s = 0.0
        self.done = []

    def __call__(self):
        return self.now_s

    def work(self, name, seconds=PIECE_S):
        self.done.append(name)
        self.now_s += seconds

    async def longest_turn_s(self, is_over):
        longest_s = 0.0
        while not is_over():
            before_s = self.now_s
            await asyncio.sleep(0)
            longest_s = max(longest_s, self.now_s - before_s)
        return longest_s


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def turns(clock):
    return FairScheduler(turn_s=TURN_S, clock=clock)


async def test_single_job_runs_immediately(turns, clock):
    for _ in range(3):
        turns.run("a", lambda: clock.work("a"))
        assert 0 == turns.waiting
        await asyncio.sleep(0)
    assert 3 == len(clock.done)


async def test_iteration_runs_only_the_functions_that_fit_its_time_slice(turns, clock):
    for number in range(100):
        turns.run("a", lambda number=number: clock.work(number))
    assert PER_TURN == len(clock.done)
    longest_s = await clock.longest_turn_s(lambda: len(clock.done) == 100)
    assert list(range(100)) == clock.done
    assert TURN_S + PIECE_S >= longest_s


async def test_iteration_runs_only_the_coroutine_steps_that_fit_its_time_slice(turns, clock):
    async def ask():
        for _ in range(3):
            await turns.take("a")
            clock.work("a")

    tasks = [asyncio.create_task(ask()) for _ in range(50)]
    longest_s = await clock.longest_turn_s(lambda: all(task.done() for task in tasks))
    assert 150 == len(clock.done)
    assert TURN_S + PIECE_S >= longest_s


async def test_short_steps_share_an_iteration_and_a_first_long_step_is_bounded(turns, clock):
    async def ask(seconds):
        await turns.take("a")
        clock.work("a", seconds)

    await asyncio.gather(*(ask(PIECE_S / 100) for _ in range(200)))
    steps = [asyncio.create_task(ask(PIECE_S)) for _ in range(100)]
    longest_s = await clock.longest_turn_s(lambda: all(step.done() for step in steps))
    assert (MAX_STEPS + 1) * PIECE_S >= longest_s


async def test_paced_steps_need_no_extra_iteration_while_the_scheduler_is_free(turns, clock):
    committed = asyncio.Event()

    async def write():
        clock.work("decode")
        await committed.wait()
        clock.work("render")

    task = asyncio.create_task(turns.pace("a", write))
    await asyncio.sleep(0)
    assert ["decode"] == clock.done
    committed.set()
    await asyncio.sleep(0)
    assert task.done()


async def test_paced_steps_that_wake_together_stay_bounded_and_fair(turns, clock):
    committed = asyncio.Event()

    async def write(source):
        await committed.wait()
        clock.work(source)

    sources = ["busy"] * 100 + ["single"]
    tasks = [asyncio.create_task(turns.pace(one, partial(write, one))) for one in sources]
    await asyncio.sleep(0)
    committed.set()
    assert TURN_S + PIECE_S >= await clock.longest_turn_s(lambda: all(one.done() for one in tasks))
    assert PER_TURN + 2 >= clock.done.index("single")


async def test_new_source_runs_before_the_backlog_of_another_source(turns, clock):
    for _ in range(500):
        turns.run("busy", lambda: clock.work("busy"))
    turns.run("lone", lambda: clock.work("lone"))
    await clock.longest_turn_s(lambda: "lone" in clock.done)
    assert PER_TURN + 2 >= clock.done.index("lone")


async def test_sources_have_equal_time_not_equal_counts(turns, clock):
    for _ in range(400):
        turns.run("long", lambda: clock.work("long", 4 * PIECE_S))
        turns.run("short", lambda: clock.work("short"))
    await clock.longest_turn_s(lambda: len(clock.done) >= 100)
    longs = clock.done.count("long")
    assert 17 <= longs <= 23


async def test_source_is_not_starved_by_a_stream_of_new_sources(turns, clock):
    for _ in range(20):
        turns.run("old", lambda: clock.work("old"))
    for number in range(1_000):
        turns.run(f"new{number}", lambda: clock.work("new"))
        if number % 4 == 0:
            await asyncio.sleep(0)
    assert 20 == clock.done.count("old")


async def test_job_that_schedules_another_job_waits_for_it(turns, clock):
    turns.run("a", lambda: (turns.run("a", lambda: clock.work("inner")), clock.work("outer")))
    assert ["outer"] == clock.done
    await asyncio.sleep(0)
    assert ["outer", "inner"] == clock.done


async def test_disconnected_client_uses_no_time_slice(turns, clock):
    async def ask(name):
        await turns.take("a")
        clock.work(name)

    tasks = [asyncio.create_task(ask(name)) for name in range(4)]
    await asyncio.sleep(0)
    tasks[1].cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert [0, 2, 3] == clock.done


async def test_failing_job_does_not_stop_other_jobs(turns, clock):
    faults = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: faults.append(context))
    turns.run("a", lambda: clock.work("first", TURN_S))
    turns.run("a", lambda: 1 // 0)
    turns.run("a", lambda: clock.work("last"))
    await clock.longest_turn_s(lambda: "last" in clock.done)
    assert 1 == len(faults)


async def test_state_kept_about_sources_is_bounded():
    queue = FairQueue()
    queue.put("old", 0)
    queue.put("old", 0)
    for number in range(10_000):
        queue.put(f"new{number}", number)
        source, _ = queue.pop()
        queue.charge(source, PIECE_S)
        queue.put("old", 0)
    assert 3_000 > len(queue._sources)


async def test_slots_are_assigned_to_sources_round_robin(clock):
    slots = FairSemaphore(2, clock=clock)
    most = 0
    held = 0

    async def read(source):
        nonlocal held, most
        async with slots.take(source, timeout_s=10):
            held += 1
            most = max(most, held)
            await asyncio.sleep(0)
            clock.work(source)
            held -= 1

    tasks = [asyncio.create_task(read("busy")) for _ in range(100)]
    await asyncio.sleep(0)
    tasks.append(asyncio.create_task(read("lone")))
    await asyncio.gather(*tasks)
    assert 2 == most
    assert 5 >= clock.done.index("lone")
    assert 0 == slots.waiting


async def test_slot_timeout_is_refused_and_counted():
    slots = FairSemaphore(1)
    async with slots.take("a", timeout_s=10):
        with pytest.raises(NoSlotError):
            async with slots.take("a", timeout_s=0):
                pytest.fail("it was taken")
    assert 1 == slots.refused
    async with slots.take("a", timeout_s=10):
        pass


async def test_waiter_cancelled_as_it_gets_a_slot_releases_it():
    slots = FairSemaphore(1)

    async def read():
        async with slots.take("a", timeout_s=10):
            await asyncio.sleep(0)

    async with slots.take("a", timeout_s=10):
        leaving = asyncio.create_task(read())
        await asyncio.sleep(0)
    leaving.cancel()  # it has the slot, but has not resumed yet
    await asyncio.gather(leaving, return_exceptions=True)
    await read()


async def work(turns, name, done):
    await turns.take()
    done.append(name)


async def test_burst_is_spread_over_iterations_in_arrival_order():
    turns = StepLimiter(per_turn=3)
    done = []
    tasks = [asyncio.create_task(work(turns, name, done)) for name in range(10)]
    before, most = 0, 0
    while len(done) < len(tasks):
        await asyncio.sleep(0)
        most = max(most, len(done) - before)
        before = len(done)
    assert list(range(10)) == done
    assert 3 == most


async def test_one_request_per_iteration_does_not_wait():
    turns = StepLimiter(per_turn=1)
    for _ in range(3):
        taking = turns.take()
        with pytest.raises(StopIteration):
            taking.send(None)
        await asyncio.sleep(0)


async def test_disconnected_client_does_not_count_toward_the_iteration_limit():
    turns = StepLimiter(per_turn=1)
    done = []
    tasks = [asyncio.create_task(work(turns, name, done)) for name in range(4)]
    await asyncio.sleep(0)
    tasks[1].cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert [0, 2, 3] == done


async def read(turns, size_bytes, gate):
    """Decode one body once the gate is open."""
    async with turns.to_read(size_bytes):
        await gate.wait()


async def announced(turns, sizes_bytes):
    """Return how many transactions are announced to the node while these bodies are queued."""
    gate = asyncio.Event()
    sizes_bytes = [1] * READING + sizes_bytes
    tasks = [asyncio.create_task(read(turns, size, gate)) for size in sizes_bytes]
    await asyncio.sleep(0)
    arriving = turns.arriving
    gate.set()
    await asyncio.gather(*tasks)
    assert 0 == turns.arriving == turns.decoding
    return arriving


async def test_queued_bodies_are_announced_to_the_node():
    """The estimate follows recent bodies, and excludes bodies that are being decoded."""
    turns = BodyDecodeLimiter()
    assert 0 == await announced(turns, [])
    assert 11 == await announced(turns, [10 * FIRST_GUESS_BYTES, 1])
    for _ in range(100):
        turns.note_read(30_000, 100)
    assert 100 == await announced(turns, [30_100])


async def test_estimate_for_a_body_is_at_most_one_batch():
    """A client that sends a long invalid body must not block other clients."""
    assert MAX_BATCH_TRANSACTIONS == await announced(BodyDecodeLimiter(), [MAX_BODY_BYTES])


async def test_queued_body_of_a_disconnected_client_is_withdrawn():
    turns, gate = BodyDecodeLimiter(), asyncio.Event()
    tasks = [asyncio.create_task(read(turns, 1, gate)) for _ in range(READING + 2)]
    await asyncio.sleep(0)
    tasks[READING].cancel()
    await asyncio.sleep(0)
    assert (1, READING + 1) == (turns.arriving, turns.decoding)
    gate.set()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert 0 == turns.arriving == turns.decoding
