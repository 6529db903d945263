"""The loop of a member: it keeps the time of what gathers, and lets go of who waits no longer."""

import asyncio
import socket
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import uvloop

from bitnexus.consensus.messages import Append, AppendReply, Heartbeat, ReadRequest, encode_message
from bitnexus.consensus.ready import NEVER_US, HardState, Outgoing, Save
from bitnexus.consensus.rejections import Rejections
from bitnexus.node.member.admission import Admission
from bitnexus.node.member.driver import MAX_DEFERRED_BLOCKS
from bitnexus.node.member.effects import Effects, Load
from bitnexus.node.member.loop_timer import IDLE_US, WATCH_US
from bitnexus.node.runtime.loop import MemberLoop
from bitnexus.storage.lmdb.environment import Room

WAITS = 50
TURNS = 5
GATHER_US = 3_400
NOTHING = Effects((), None, (), (), (), has_new_members=False, more=False)


def fake_raft(has_timed_out):
    """Return the part of `Raft` that a `MemberLoop` reads."""
    roster = SimpleNamespace(latest=SimpleNamespace(members=()), format_at=lambda _index: 1)
    log = SimpleNamespace(roster=roster, commit_index=0, applied_index=0)
    return SimpleNamespace(
        leader=None,
        term=0,
        quorum_losses=0,
        role=None,
        log=log,
        rejections=Rejections(log),
        is_disk_full=False,
        wrong_clocks={},
        has_timed_out=has_timed_out,
    )


class Gathering:
    """A replica that has something to seal a while after each seal."""

    def __init__(self):
        self.applied_index = 0
        self.halt_reason = None
        self.load = Load(0, 0, 0)
        self.transactions_answered = 0
        self.raft = fake_raft(has_timed_out=lambda _now_us: self.has_timed_out)
        self.has_timed_out = False
        self.seal_us = NEVER_US
        self.pumps = self.seals = self.committed = 0
        self._now_us = 0

    def set_disk_status(self, shortage):
        """There is room."""

    def wake_us(self):
        """Nothing but seals is ever due."""
        return self.seal_us

    def advance(self, now_us, _wall_us):
        """The clock moves."""

    def tick(self, now_us, _wall_us):
        """Time passes."""
        self._now_us = now_us

    def pump(self):
        """Seals what is due, and gathers again; applies what is committed."""
        self.pumps += 1
        self.applied_index += self.committed
        self.committed = 0
        if self.seal_us == NEVER_US or self._now_us >= self.seal_us:
            self.seals += 1
            self.seal_us = self._now_us + GATHER_US + 7 * self.seals
        return NOTHING


def member_loop(replica, admission=None):
    """A loop that drives such a replica."""
    return MemberLoop(
        replica=replica,
        chain=None,
        admission=admission or Admission(wait_us=1_000_000),
        probe_space=lambda _was_full: Room(1, None),
        on_applied=lambda _: None,
        on_members=lambda: None,
        on_repaired=lambda: None,
        on_failure=lambda _: None,
        wall_us=lambda: 0,
    )


@asynccontextmanager
async def running(replica):
    """A loop that drives such a replica, from its first news to the end of the test."""
    loop = member_loop(replica)
    loop.start(lambda _member, _lane, _message: True)
    await loop._disk_space.close()  # what it finds is news, too
    for _ in range(TURNS):
        await asyncio.sleep(0)
    yield loop
    loop.stop()
    await loop.close()


class Clocked(Gathering):
    """A replica that notes when time passes."""

    def __init__(self, order):
        super().__init__()
        self._order = order

    def tick(self, _now_us, _wall_us):
        """Time passes."""
        self._order.append("time passes")


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_messages_from_a_stall_are_read_before_time_passes(run):
    """Else a follower would take its own pause for the silence of its leader."""
    order = []

    async def stall():
        loop = asyncio.get_running_loop()
        replica = Clocked(order)
        near, far = socket.socketpair()
        is_read = asyncio.Event()

        def read():
            order.append(near.recv(99).decode())
            is_read.set()

        def stand_still():
            far.send(b"a heartbeat")
            replica.has_timed_out = True
            order.clear()

        async with running(replica) as member:
            loop.add_reader(near, read)
            loop.call_soon(stand_still)
            member._driver.wake()
            await is_read.wait()
            await asyncio.sleep(0.05)
            loop.remove_reader(near)
        near.close()
        far.close()

    run(stall())
    assert ["a heartbeat", "time passes"] == order[:2]


class Sleeping(Gathering):
    """A replica with one thing to do, in its time."""

    def pump(self):
        """Nothing happens."""
        self.pumps += 1
        return NOTHING


@pytest.mark.asyncio
async def test_an_idle_loop_sleeps_until_something_is_due():
    """It looks now and then whether it is held up, and pumps nothing for that."""
    replica = Sleeping()
    async with running(replica) as loop:
        for due_us, more in ((NEVER_US, 0), (0, 1)):
            replica.seal_us = due_us
            loop._driver._pump_once()
            pumps = replica.pumps
            loop._driver.timer._call()
            assert pumps + more == replica.pumps


def test_a_loop_that_is_always_late_is_pumped_all_the_same():
    """Every turn is full of work that needs no pump, as reads of blocks in memory do."""
    replica = Gathering()
    replica.has_timed_out = True

    async def burst():
        loop = asyncio.get_running_loop()
        left = 20
        is_over = asyncio.Event()

        def work():
            nonlocal left
            member._driver.wake()
            left -= 1
            if left:
                loop.call_soon(work)
            else:
                is_over.set()

        async with running(replica) as member:
            replica.pumps = 0
            work()
            await is_over.wait()

    uvloop.run(burst())
    assert replica.pumps >= 5


async def gather():
    """As many seals as it takes."""
    replica = Gathering()
    async with running(replica):
        ends = time.monotonic() + 10
        while replica.seals < WAITS and time.monotonic() < ends:  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(0.01)
    return replica


def test_a_wait_takes_no_more_than_a_pump_or_two():
    """Its timers are of whole milliseconds, and what is left of a wait is less."""
    replica = uvloop.run(gather())
    assert replica.seals >= WAITS
    assert replica.pumps <= 3 * WAITS


@pytest.mark.asyncio
async def test_waiter_that_gives_up_as_a_block_is_applied_is_cancelled():
    """Both happen in one turn of the event loop, before the waiting task hears of either."""
    replica = Gathering()
    async with running(replica) as loop:
        task = asyncio.create_task(loop.wait_applied(0))
        await asyncio.sleep(0)
        task.cancel()
        replica.committed = 1
        loop._driver._pump_once()
        (outcome,) = await asyncio.gather(task, return_exceptions=True)
        assert loop._driver.is_running, "it has not failed"
        assert isinstance(outcome, asyncio.CancelledError)


@pytest.mark.asyncio
async def test_cancelled_waiter_leaves_nothing_behind():
    """Nothing may be applied for hours, and one leader may lead for months."""
    loop = member_loop(Gathering())
    tasks = [
        asyncio.create_task(wait) for wait in (loop.wait_applied(0), loop.wait_leader_change())
    ]
    await asyncio.sleep(0)
    assert (1, 1) == (len(loop._applied_waiters), len(loop._leader_waiters))
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert (0, 0) == (len(loop._applied_waiters), len(loop._leader_waiters))


class Leading(Sleeping):
    """A leader that hears of saves, and may have something to do after each."""

    awaits_others = True
    only_follows = False

    def receive(self, _source, _message):
        """Takes it."""

    def saved(self, _save):
        """Takes it."""


@pytest.mark.asyncio
@pytest.mark.parametrize("awaits_others", [True, False])
async def test_an_answer_that_changes_nothing_waits_for_the_timer(awaits_others):
    """Of a majority's three answers to a lone submit one lets its client hear."""
    replica = Leading()
    async with running(replica) as loop:
        loop._driver.timer._call()  # nothing was applied of late
        pumps, replica.awaits_others = replica.pumps, awaits_others
        loop.receive(bytes(32), encode_message(AppendReply(1, 1)))
        loop._on_saved(Save(HardState(), None, ()))
        await asyncio.sleep(0)
        assert pumps + (not awaits_others) == replica.pumps
        soon_us = time.monotonic_ns() // 1_000 + WATCH_US + 1_000
        assert not awaits_others or loop._driver.timer._due_us <= soon_us, (
            "slow followers wait for a heartbeat"
        )
        loop._driver.timer._call()  # as the timer does
        await asyncio.sleep(0)
        assert pumps + 1 == replica.pumps


@pytest.mark.asyncio
@pytest.mark.parametrize("is_in_flight", [True, False])
async def test_a_read_causes_a_pump_only_if_a_request_can_start(is_in_flight):
    replica = Leading()
    replica.has_read_in_flight = is_in_flight
    replica.read, replica.forget_read = lambda _on_applied: 7, lambda _number: is_in_flight
    async with running(replica) as loop:
        assert 7 == loop.read(print)
        assert loop._driver._pump_scheduled is not is_in_flight
        await asyncio.sleep(0)
        loop.forget_read(7)
        assert loop._driver._pump_scheduled is is_in_flight


LEADER = bytes(32)
APPEND = encode_message(Append(1, 0, 0, bytes(32), 0, ()))
HEARTBEAT = encode_message(Heartbeat(1, 0, 1, 0))
SAVE = Save(HardState(), None, ())


class Following(Leading):
    """A follower without clients, whose core has an answer and a save whenever it is asked."""

    awaits_others = False
    only_follows = True

    def __init__(self):
        super().__init__()
        self.raft.has_committed = False
        self.raft.log.commit_index = MAX_DEFERRED_BLOCKS
        self.raft.take_urgent = lambda: ((Outgoing(LEADER, AppendReply(1, 1)),), SAVE)


@asynccontextmanager
async def following():
    """The loop of such a follower, and what it has sent and begun to save."""
    replica, done = Following(), []
    async with running(replica) as loop:
        loop._send = lambda target, _channel, _raw: done.append(target)
        loop._saver.save = done.append
        replica.pumps = 0
        yield loop, replica, done


@pytest.mark.asyncio
@pytest.mark.parametrize("raw", [APPEND, None, HEARTBEAT], ids=["append", "saved", "heartbeat"])
async def test_a_follower_without_clients_answers_before_any_pump(raw):
    """Blocks are applied when the timer calls, soon; a heartbeat leaves nothing to do."""
    async with following() as (loop, replica, done):
        loop._on_saved(SAVE) if raw is None else loop.receive(LEADER, raw)
        assert ([LEADER, SAVE], 0, False) == (done, replica.pumps, loop._driver._pump_scheduled)
        if raw is not HEARTBEAT:
            assert loop._driver.timer._due_us <= time.monotonic_ns() // 1_000 + WATCH_US + 1_000
        loop._driver.timer._call()
        assert (raw is not HEARTBEAT) == replica.pumps


@pytest.mark.asyncio
async def test_a_heartbeat_puts_the_timer_off_and_shows_a_stall():
    """The loop would else wake up, and pump, when the former timeout ends."""
    async with following() as (loop, replica, _):
        replica.seal_us = 0
        loop._driver._pump_once()
        replica.seal_us = NEVER_US
        loop._driver.timer._due_us -= 500_000
        timer = loop._driver.timer._handle
        loop.receive(LEADER, HEARTBEAT)
        assert timer.cancelled()
        assert loop.take_worst_stall_us() >= 400_000
        loop._driver.timer._call()
        assert 1 == replica.pumps


@pytest.mark.asyncio
@pytest.mark.parametrize("raw", [APPEND, None], ids=["append", "saved"])
@pytest.mark.parametrize("why", ["a client", "a stream of blocks", "many blocks"])
async def test_a_follower_for_whom_somebody_waits_pumps_at_once(why, raw):
    """So does one that would soon be too far behind to count as ready."""
    async with following() as (loop, replica, done):
        replica.only_follows = why != "a client"
        replica.raft.log.commit_index += why == "many blocks"
        waiting = asyncio.create_task(loop.wait_applied(-(why != "a stream of blocks")))
        await asyncio.sleep(0)
        loop._on_saved(SAVE) if raw is None else loop.receive(LEADER, raw)
        assert ([], True) == (done, loop._driver._pump_scheduled)
        waiting.cancel()


@pytest.mark.asyncio
async def test_the_heartbeat_that_tells_of_a_commit_is_pumped_for():
    """It may be the last news for a while."""
    async with following() as (loop, replica, done):
        replica.raft.has_committed = True
        loop.receive(LEADER, HEARTBEAT)
        assert ([], True) == (done, loop._driver._pump_scheduled)


@pytest.mark.asyncio
async def test_a_client_that_begins_to_wait_ends_the_delay():
    """Its block may be committed and saved here; the timer never calls."""
    async with following() as (loop, replica, _):
        loop.receive(LEADER, APPEND)
        loop._driver.timer.cancel()
        waiting = asyncio.create_task(loop.wait_applied(0))
        for _ in range(TURNS):
            await asyncio.sleep(0)
        assert 1 == replica.pumps
        waiting.cancel()


@pytest.mark.asyncio
async def test_the_loop_watches_closely_after_a_block_and_then_rests(monkeypatch):
    """Stalls are seen while it is busy, and an idle node does not wake up for that."""
    stopped = SimpleNamespace(monotonic_ns=lambda: 0)
    monkeypatch.setattr("bitnexus.node.runtime.loop.time", stopped)
    replica = Gathering()
    async with running(replica) as loop:
        replica.wake_us = lambda: NEVER_US
        replica.committed, loop._driver.timer._due_us = 1, NEVER_US
        loop._driver._pump_once()
        assert WATCH_US == loop._driver.timer._due_us
        loop._driver.timer._call()
        assert IDLE_US == loop._driver.timer._due_us


@pytest.mark.asyncio
async def test_the_timer_lets_no_timeout_run_out_before_sockets_are_read():
    """It is the timer that calls first after a pause."""
    async with following() as (loop, replica, _):
        loop._driver.timer._work_us, replica.has_timed_out = 0, True
        loop._driver.timer._call()
        assert (0, True) == (replica.pumps, loop._driver._pump_scheduled)


@pytest.mark.asyncio
async def test_a_follower_that_asks_for_a_read_hears_of_commits_at_once():
    """It has a client who waits."""
    async with running(Leading()) as loop:
        assert not loop._driver._news.is_awaited(loop.now_us())
        loop.receive(bytes(32), encode_message(ReadRequest(1, 1)))
        assert loop._driver._news.is_awaited(loop.now_us())


@pytest.mark.asyncio
async def test_what_is_saved_counts_towards_the_next_look_at_the_disk():
    """A second may be too long to wait for that."""
    async with following() as (loop, _, _):
        loop._on_saved(Save(HardState(), None, (SimpleNamespace(size_bytes=300),) * 2))
        assert 600 == loop._disk_space._saved_bytes
