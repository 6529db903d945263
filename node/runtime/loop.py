"""The loop of one member: it carries everything between peers, disk, clock and `Replica`.

Order of travel: call or message → `Replica` (pure) → `Effects` → writer thread (LMDB, fsync) →
`Replica` → receipts. One save is under way at a time, in a thread of its own; while it runs the
loop goes on, and what comes meanwhile joins the next save. Everything else runs on the asyncio
loop, in short turns. An exception in here is a broken invariant or a failed disk: the node stops.

A *pump* lets the replica do all that it can, and carries out what it returns. Nothing runs until
something comes or is due (`node.runtime.loop_timer`). Each input is followed by a pump (`_wake`),
but for the traffic of replication in two states in which no client would gain by one:

    `_only_follows`  a follower without clients: it answers and saves at once, without a pump
    `_only_waits`    a leader that can do nothing until its next answer comes

There a heartbeat or its answer needs no pump at all. A block, its acknowledgement or its save needs
one, to apply blocks or to tell of a commit: the timer brings it within 10 ms, once for all of them.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

import structlog

from bitnexus.consensus.membership.changes import ChangeError
from bitnexus.consensus.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InvalidMessageError,
    decode_message,
    encode_message,
)
from bitnexus.node.member.block_repair import LookAgain
from bitnexus.node.member.channel import Channel, channel_of
from bitnexus.node.outcomes import NodeFailedError
from bitnexus.node.runtime.chain_reads import ChainReads
from bitnexus.node.runtime.clock_alarm import ClockLog
from bitnexus.node.runtime.commit_news import CommitNews
from bitnexus.node.runtime.disk_space import DiskSpaceMonitor
from bitnexus.node.runtime.election_log import ElectionLog
from bitnexus.node.runtime.failure_guard import FailureGuard
from bitnexus.node.runtime.futures import Waiters
from bitnexus.node.runtime.loop_timer import (  # noqa: F401 - programs import the constants here
    IDLE_US,
    MICROS_PER_MILLI,
    MILLIS_PER_SECOND,
    WATCH_US,
    LoopTimer,
)
from bitnexus.node.runtime.submit_queue import SubmitQueue
from bitnexus.node.runtime.writer import SavingThread

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.consensus.block import Block
    from bitnexus.consensus.membership.changes import Change
    from bitnexus.consensus.messages import MemberId
    from bitnexus.consensus.ready import Save
    from bitnexus.node.member.admission import Admission
    from bitnexus.node.member.effects import Effects
    from bitnexus.node.member.pending_submissions import Submission
    from bitnexus.node.member.replica import Replica
    from bitnexus.storage.chain.contract import Chain
    from bitnexus.storage.errors import ChainMistakenError, DamagedBlockError, NoSpaceError
    from bitnexus.storage.lmdb.environment import Room

Value = TypeVar("Value")
_log = structlog.get_logger("loop")

SUBMITTED_PER_PUMP: Final = 2_000
"""Transactions taken in one turn of the loop, some 2 µs each; a larger call is taken whole."""
PUT_OFF_BLOCKS: Final = 4
"""Committed blocks that a follower may leave to its timer: far fewer than make it unready."""
NANOS_PER_MICRO: Final = 1_000


class MemberLoop:
    """Drives a replica. Lives on the asyncio loop on which it is started."""

    free_bytes = 0
    """The free space on the disk at the last check."""

    def __init__(
        self,
        *,
        replica: Replica,
        chain: Chain,
        look_for_room: Callable[[bool], Room],
        on_applied: Callable[[int], None],
        on_members: Callable[[], None],
        on_repaired: Callable[[], None],
        on_failure: Callable[[BaseException], None],
        admission: Admission,
    ) -> None:
        """Nothing runs before `start`.

        Args:
            replica: the member's state.
            chain: where saves go; only this object writes to it.
            look_for_room: told whether there was none, it says whether there is room for more.
            on_applied: takes the index up to which blocks are applied, each time it rises.
            on_members: called when `Fetching.peers` may have changed.
            on_repaired: called when a block that was damaged can be read again.
            on_failure: takes the exception that must stop the node.
            admission: says when a call's transactions would wait too long.
        """
        self.dropped: Counter[str] = Counter()
        self._replica = replica
        self._chain = chain
        self._ask_for_room = look_for_room
        self._on_applied = on_applied
        self._on_members = on_members
        self._on_repaired = on_repaired
        self._on_failure = on_failure
        self._guard = FailureGuard(self._fail)
        self._reads = ChainReads(chain, on_damage=self.damaged, on_failure=self._fail)
        self._saver = SavingThread(
            chain,
            on_saved=self._on_saved,
            on_refused=self._on_refused,
            on_repaired=self._on_block_repaired,
            on_unrepaired=self._on_unrepaired,
            on_failure=self._fail,
        )
        self.save_durations = self._saver.durations
        self._news = CommitNews(self._tell_commit)
        self._disk_space = DiskSpaceMonitor(
            self._look_for_room, on_room=self._on_room, on_failure=self._fail
        )
        self._clocks = ClockLog(replica.raft)
        self._elections = ElectionLog(replica.raft)
        self._submitted = SubmitQueue(replica, admission)
        self._timer = LoopTimer(self._on_due, clock_us=_now_us)
        self._applied_waiters = Waiters()
        self._leader_waiters = Waiters()
        self._leader_seen: tuple[int, MemberId | None] = (replica.raft.term, None)
        self._obstacle_seen: str | None = None
        self._pump_scheduled = self._running = False

    @property
    def applied_index(self) -> int:
        """The last index whose transactions this member answers for."""
        return self._replica.applied_index

    def take_worst_stall_us(self) -> int:
        """By how much this loop was late at worst since the last call, in microseconds.

        So much of a stall is seen as outlasts the time for which the loop meant to sleep.
        """
        return self._timer.take_worst_stall_us()

    def start(self, send: Callable[[MemberId, Channel, bytes], bool]) -> None:
        """Begins to take part; `send` never waits, and False from it is a lost message."""
        self._loop = asyncio.get_running_loop()
        self._send = send
        self._running = True
        self._saver.start()
        self._disk_space.start()
        self._wake()

    def change_membership(self, change: Change, on_settled: Callable[[bool], None]) -> Block:
        """Seals a change of the membership; see `Replica.change_membership`.

        Raises:
            ChangeError: it is not made.
        """
        return self._call(lambda: self._replica.change_membership(change, on_settled))

    def transfer_leadership(self, target: MemberId | None) -> None:
        """Begins to transfer the leadership; see `Raft.transfer_leadership`. Raises ChangeError."""
        self._call(lambda: self._replica.raft.transfer_leadership(target))

    async def wait_leader_news(self) -> None:
        """Waits until the term or the leader changes."""
        await self._leader_waiters.wait()

    def forget_read(self, number: int) -> None:
        """Nobody waits for that read any more."""
        self._replica.forget_read(number)
        self._wake()  # others may have waited behind it

    def stop(self) -> None:
        """Takes no further part. A save under way still ends."""
        self._running = False
        self._news.close()
        self._timer.cancel()

    async def close(self) -> None:
        """Waits for the save and the read under way, so that the chain can be closed."""
        await self._disk_space.close()
        await asyncio.to_thread(self._reads.close)
        await self._saver.close()

    @property
    def is_overloaded(self) -> bool:
        """Whether a transaction submitted now would wait too long."""
        return self._submitted.is_overloaded

    is_crowded = is_overloaded  # its former name

    @property
    def wait_us(self) -> int:
        """How long a transaction submitted now would wait, where more wait than fit a block."""
        return self._submitted.wait_us

    def submit(self, submission: Submission) -> None:
        """Takes a client's transactions, at the next pump; once it has stopped, nothing.

        Whether they would wait too long was to be asked before they were read: see `is_overloaded`.
        """
        if self._running:
            self._submitted.add(submission)
            self._wake()

    def read(self, on_applied: Callable[[int], None]) -> int | None:
        """Takes a client's linearizable read; see `Replica.read`. None where nothing runs."""
        number = None
        if self._running:
            with self._guard:
                number = self._replica.read(on_applied)
            self._wake()
        return number

    def receive(self, source: MemberId, raw: bytes) -> None:
        """Takes a peer's message; what cannot be decoded is dropped and counted.

        Any exception is a fault of our own, after which the caller must stop the node.
        """
        try:
            message = decode_message(raw)
        except InvalidMessageError:
            self.dropped["undecodable"] += 1
            return
        if not self._running:
            return
        now_us, wall_us = _clocks()
        self._replica.advance(now_us, wall_us)
        self._replica.receive(source, message)
        match message:
            case Append() | AppendReply():
                self._after_blocks()
            case Heartbeat() if self._only_follows and not self._replica.raft.has_committed:
                self._answer_and_save()
                self._timer.note_stall(now_us)
                self._timer.set(now_us, work_us=self._replica.wake_us())  # the election is later
            case HeartbeatReply() if self._only_waits:
                pass
            case _:
                self._news.received(source, message)
                self._wake()

    def unreachable(self, peer: MemberId) -> None:
        """The connection to a peer broke."""
        self._run(lambda: self._replica.unreachable(peer))

    def reachable(self, peer: MemberId) -> None:
        """The connection to a peer is there."""
        self._run(lambda: self._replica.reachable(peer))

    def flushed(self, index: int) -> None:
        """The index store answers for everything through `index`: it is forgotten in slices."""
        if self._running:
            with self._guard:
                if not self._replica.flushed(index):
                    self._loop.call_soon(self.flushed, index)
                    return
            self._wake()

    def damaged(self, error: DamagedBlockError) -> None:
        """A read has come upon a damaged block: it is repaired from here on."""
        self._run(lambda: self._note_damage(error))

    def distrust(self, error: ChainMistakenError) -> None:
        """The chain breaks a rule: this member takes no further part, and stays up for reads."""
        if self._replica.raft.alarm is None:
            self._replica.raft.raise_alarm(str(error))
            self._run(lambda: None)

    def write(self, work: Callable[[], None]) -> None:
        """Has something else written to the chain's files, between two saves."""
        if self._running:
            self._saver.run(work)

    def offer(self, block: Block) -> None:
        """A block that may be the sound copy of a damaged one, wherever it comes from."""
        self._run(lambda: self._replica.block_repair.offer(block))

    async def wait_applied(self, beyond: int) -> int:
        """Waits until more than `beyond` is applied; how far that is."""
        while self._replica.applied_index <= beyond:
            if self._timer.has_deferred_work:
                self._wake()  # it may be here already
            await self._applied_waiters.wait()
        return self._replica.applied_index

    def _call(self, work: Callable[[], Value]) -> Value:
        """One call that may be refused, and a pump to follow."""
        if not self._running:
            raise NodeFailedError("the node is not running")
        try:
            self._replica.advance(*_clocks())
            value = work()
        except ChangeError:
            raise
        except Exception as error:
            self._fail(error)
            raise
        self._wake()
        return value

    def _run(self, work: Callable[[], object]) -> None:
        """One input to the replica, and a pump to follow; nothing once the member has stopped."""
        if self._running:
            with self._guard:
                self._replica.advance(*_clocks())  # it may have slept for long
                work()
            self._wake()

    def _fail(self, error: BaseException) -> None:
        """Falls silent at once, before anyone else hears of it."""
        self.stop()
        self._on_failure(error)

    def _wake(self) -> None:
        """One pump serves all that comes in within one turn of the loop."""
        if self._running and not self._pump_scheduled:
            self._pump_scheduled = True
            self._loop.call_soon(self._pump_once)

    def _on_due(self) -> None:
        if not self._pump_scheduled:
            self._pump_once()

    @property
    def _only_follows(self) -> bool:
        """Not while a client waits for applied blocks, or many are committed and not applied."""
        if self._applied_waiters or not self._replica.only_follows:
            return False
        log = self._replica.raft.log
        return log.commit_index - log.applied_index <= PUT_OFF_BLOCKS

    @property
    def _only_waits(self) -> bool:
        """Not while a follower has clients: it must hear of each commit at once."""
        return self._replica.awaits_others and not self._news.is_awaited

    def _after_blocks(self) -> None:
        """Blocks have come, were acknowledged, or are saved: a pump follows, now or soon."""
        if self._only_follows:
            self._answer_and_save()
            self._timer.defer()
        elif self._only_waits:
            self._timer.defer()
        else:
            self._wake()

    def _answer_and_save(self) -> None:
        """The part of a follower's pump for which its leader waits."""
        messages, save = self._replica.raft.take_urgent()
        for target, message in messages:
            self._send(target, channel_of(message), encode_message(message))
        if save is not None:
            self._saver.save(save)

    def _pump_once(self, *, has_read_sockets: bool = False) -> None:
        """Before a timeout runs out, what waits in the sockets is read.

        Else a member that was held up would take its own pause for the silence of others, whose
        messages lie unread. They are read once only, for where every turn of the loop is that long
        nothing would ever be pumped.
        """
        self._pump_scheduled = False
        if not self._running:
            return
        now_us, wall_us = _clocks()
        self._timer.note_stall(now_us)
        if has_read_sockets or not self._replica.raft.has_timed_out(now_us):
            self._pump(now_us, wall_us)
        else:
            self._pump_scheduled = True
            again = partial(self._pump_once, has_read_sockets=True)
            self._loop.call_soon(self._loop.call_soon, again)  # a whole turn lies in between

    def _pump(self, now_us: int, wall_us: int) -> None:
        replica = self._replica
        with self._guard:
            applied_before = replica.applied_index
            replica.tick(now_us, wall_us)
            has_more = self._submitted.hand_over(SUBMITTED_PER_PUMP)
            effects = replica.pump()
            for target, channel, message in effects.envelopes:
                if not self._news.holds(target, message):
                    self._send(target, channel, encode_message(message))
            self._begin_disk_work(effects)
            self._submitted.measure(now_us)
            has_applied = replica.applied_index > applied_before
            self._tell_changes(has_applied=has_applied, has_new_members=effects.has_new_members)
            if has_more or effects.more:
                self._wake()
            self._timer.pumped(now_us, work_us=replica.wake_us(), has_applied=has_applied)

    def _tell_changes(self, *, has_applied: bool, has_new_members: bool) -> None:
        """Tells the rest of the node what a pump has changed."""
        replica = self._replica
        if has_new_members:
            self._on_members()
        if has_applied:
            self._on_applied(replica.applied_index)
            self._applied_waiters.release()
        if (leader := (replica.raft.term, replica.raft.leader)) != self._leader_seen:
            self._leader_seen = leader
            self._elections.update()
            self._leader_waiters.release()
        if (obstacle := replica.obstacle) != self._obstacle_seen:
            self._obstacle_seen = obstacle
            if obstacle is not None:  # removed or CORRUPT, it goes on running
                _log.error("takes_no_part", reason=obstacle)

    def _begin_disk_work(self, effects: Effects) -> None:
        """All of it in threads; a save first."""
        if effects.save is not None:
            self._saver.save(effects.save)
        for repair in effects.repairs:
            if isinstance(repair, LookAgain):
                self._reads.look_again(repair.index, self.offer)
            else:
                self._saver.repair(repair)
        if effects.recorded:
            self._reads.answer(effects.recorded)
        for serving in effects.servings:
            self._reads.serve(serving, partial(self._on_served, serving.target))

    def _on_served(self, target: MemberId, reply: bytes | None) -> None:
        self._replica.fetching.served(target)
        if reply is not None and self._running:
            self._send(target, Channel.BULK, reply)

    def _tell_commit(self, target: MemberId, news: Heartbeat) -> None:
        self._send(target, channel_of(news), encode_message(news))

    def _on_saved(self, save: Save) -> None:
        if self._running:
            with self._guard:
                self._replica.advance(*_clocks())
                self._replica.saved(save)
                self._after_blocks()
        self._disk_space.note_saved(sum(block.size_bytes for block in save.blocks))

    def _on_refused(self, save: Save, shortage: NoSpaceError) -> None:
        self._run(lambda: self._replica.refused(save, shortage))

    def _look_for_room(self) -> Room:
        return self._ask_for_room(self._replica.raft.is_disk_full)

    def _on_room(self, room: Room) -> None:
        self.free_bytes = room.free_bytes
        if self._running and (room.shortage is not None) != self._replica.raft.is_disk_full:
            if room.shortage is not None:
                _log.error("disk_full", shortage=str(room.shortage))
            else:
                _log.info("disk_has_room", free_bytes=room.free_bytes)
        self._run(lambda: self._replica.note_room(room.shortage))
        self._clocks.look()

    def _note_damage(self, error: DamagedBlockError) -> None:
        index, what = error.index, error.what
        while True:
            if self._replica.block_repair.note(index, what):
                self._chain.quarantine(index)
                _log.error("block_damaged", index=index, what=what)
            # The header after it tells which block belongs here, unless that is damaged as well.
            if index >= self._chain.last_index or self._chain.expected_hash(index):
                return
            index, what = index + 1, "its header cannot be read"

    def _on_block_repaired(self, index: int, is_repaired: bool) -> None:  # noqa: FBT001 - a callback
        self._run(lambda: self._replica.block_repair.written(index, is_repaired=is_repaired))
        if self._running:
            _log.warning("block_repaired" if is_repaired else "block_superseded", index=index)
            self._on_repaired()

    def _on_unrepaired(self, index: int, shortage: NoSpaceError) -> None:
        self._run(lambda: self._replica.block_repair.unwritten(index, _now_us()))
        _log.error("no_room_for_repair", index=index, shortage=str(shortage))


def _now_us() -> int:
    """The monotonic clock."""
    return time.monotonic_ns() // NANOS_PER_MICRO


def _clocks() -> tuple[int, int]:
    """The monotonic clock and the wall clock, in microseconds."""
    return time.monotonic_ns() // NANOS_PER_MICRO, time.time_ns() // NANOS_PER_MICRO
