"""Simulates a node's other readers of the chain: the reader threads, the scrubber and the indexer.

A repair becomes durable after a short delay, and a crash during that delay loses it. The indexer
lags and reports each batch after a delay, so a crash can occur before or after a batch.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from random import Random
from typing import Final, Protocol

from bitnexus.cluster.simulation.disk import SimulatedIndex
from bitnexus.cluster.simulation.faults import Boundary
from bitnexus.cluster.simulation.members_watch import Watched
from bitnexus.cluster.simulation.record import Trace
from bitnexus.cluster.simulation.watch import Watch
from bitnexus.consensus.block import Block
from bitnexus.consensus.messages import AnyMessage, MemberId
from bitnexus.node.index.batches import apply_through
from bitnexus.node.index.scrubber import SLICE_BYTES, Scrubber
from bitnexus.node.member.block_repair import Reread
from bitnexus.node.member.catchup import serve
from bitnexus.node.member.channel import Channel
from bitnexus.node.member.driver import Driver
from bitnexus.node.member.effects import Effects, RecordedRetry, ServeRequest
from bitnexus.storage.chain.sealers import check_signed
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError

IO_US: Final = 2_000
"""The longest duration of a read or a repair."""
SCRUB_US: Final = 50_000
"""The interval between two steps of the scrubber while a block is damaged."""
SCRUB_REST_US: Final = 500_000
SCRUB_BYTES: Final = 4_096
BEHIND: Final = 3
"""The maximum number of blocks (exclusive) by which an index batch lags the applied index."""
REPORT_US: Final = 2_000
LATE_REPORT_US: Final = 500_000
"""The maximum delay of a late report from the indexer. `REPORT_US` is the usual maximum."""
LATE: Final = 0.1
"""The probability that a report from the indexer is late."""
CHECK_SIGNED_ONCE: Final = lru_cache(maxsize=10_000)(check_signed)
"""A cached signature check, because every machine scrubs the same few blocks repeatedly."""


class Reader(Watched, Protocol):
    """The machine whose disk is read."""

    driver: Driver
    index: SimulatedIndex

    @property
    def is_paused(self) -> bool: ...
    def call(self, action: Callable[[object], object]) -> None: ...
    def later(self, delay_us: int, action: Callable[[], object]) -> None: ...
    def crashes_at(self, boundary: Boundary) -> bool: ...
    def indexed(self, applied_index: int) -> None: ...
    def will_read(self, index: int) -> None: ...
    def when_awake(self, action: Callable[[], object]) -> None: ...
    def transmit(self, target: MemberId, channel: Channel, message: AnyMessage) -> None: ...


class DiskReads:
    def __init__(self, machine: Reader, watch: Watch, trace: Trace, random: Random) -> None:
        self._machine = machine
        self._watch, self._trace = watch, trace
        self._random = random
        self.servings = 0
        """The number of reads for peers that are in progress."""

    def start(self) -> None:
        """Start scrubbing the chain from genesis, until the machine crashes.

        An intact chain gets a single pass, because further passes would repeat the same checks on
        the same bytes. `finish_scrubbing` completes that pass.
        """
        self.servings = 0
        chain = self._machine.chain
        self._scrubber = scrubber = Scrubber(
            chain,
            faults=lambda _parent, _blocks: [],
            on_block=lambda index, what: self.damaged(DamagedBlockError(index, what)),
            on_rows=lambda _rows: None,
            check_signature=CHECK_SIGNED_ONCE,
        )

        def scrub() -> None:
            has_new_blocks = scrubber.progress.next_index <= chain.hard_state.commit_index
            if (chain.damaged or has_new_blocks) and not self._machine.is_paused:
                scrubber.step(SCRUB_BYTES if chain.damaged else SLICE_BYTES)
            self._machine.later(SCRUB_US if chain.damaged else SCRUB_REST_US, scrub)

        self._machine.later(SCRUB_US, scrub)

    def finish_scrubbing(self) -> None:
        """Scrub the rest of an intact chain and begin the next pass. Neither may report damage."""
        machine = self._machine
        if machine.chain.damaged:
            return
        while self._scrubber.step():
            pass
        self._scrubber.step(SCRUB_BYTES)
        reported = machine.running.block_repair.damaged
        assert not reported, f"the scrubber of {machine.name} reports the intact blocks {reported}"

    def begin(self, effects: Effects) -> None:
        """Start the block reads and repairs that the driver requested."""
        for recorded in effects.recorded:
            self._start(partial(self._read_recorded, recorded))
        for serving in effects.servings:
            self.servings += 1
            self._start(partial(self._serve, serving))
        for repair in effects.repairs:
            if isinstance(repair, Reread):
                self._start(partial(self._look_again, repair.index))
            else:
                self._start(partial(self._repair, repair))

    def damaged(self, error: DamagedBlockError) -> None:
        """Report a damaged block to the driver, which quarantines and repairs it."""
        machine = self._machine
        machine.chain.check_cause(error)
        machine.call(lambda _: machine.driver.quarantine(machine.chain, error))

    def catch_up(self, *, is_cut_short: bool) -> str:
        """Index the committed blocks, or half of them. Return the name of an error, or ""."""
        chain, index = self._machine.chain, self._machine.index
        target = chain.hard_state.commit_index
        through = (index.applied_index + target) // 2 if is_cut_short else target
        words: list[str] = []
        apply_through(chain, index, through, report=lambda word, *_: words.append(word))
        if "damaged" in words:
            return DamagedBlockError.__name__
        self._trace.coverage["boots with an index that is behind"] += index.applied_index < through
        return ""

    def flush_index(self) -> None:
        """Index most applied blocks. An unreadable block is indexed after its repair."""
        machine = self._machine
        if machine.is_paused:
            return
        through = machine.running.applied_index - self._random.randrange(BEHIND)
        if through > machine.index.applied_index and not machine.crashes_at(Boundary.UNINDEXED):
            apply_through(machine.chain, machine.index, through, report=self._report_batch)

    def _report_batch(self, word: str, index: int, detail: str) -> None:
        if word == "damaged":
            self._trace.coverage["index batches that met a damaged block"] += 1
            self.damaged(DamagedBlockError(index, detail))
            return
        self._trace.coverage["index batches refused: disk full"] += word == "full"
        if not self._machine.crashes_at(Boundary.UNREPORTED):
            is_late = self._random.random() < LATE
            delay_us = self._random.randrange(LATE_REPORT_US if is_late else REPORT_US)
            self._machine.later(delay_us, partial(self._machine.indexed, index))

    def _start(self, work: Callable[[], None]) -> None:
        self._machine.later(self._random.randrange(1, IO_US), work)

    def _serve(self, serving: ServeRequest) -> None:
        machine = self._machine
        self.servings -= 1
        machine.running.fetching.served(serving.target)
        reply = serve(machine.chain, serving, on_damage=self.damaged)
        self._watch.serves(machine, reply)
        machine.transmit(serving.target, Channel.BULK, reply)

    def _read_recorded(self, recorded: RecordedRetry) -> None:
        block: Block | None = None
        self._machine.will_read(recorded.place.index)
        try:
            block = self._machine.chain.block(recorded.place.index)
        except DamagedBlockError as error:
            self._trace.coverage["retries refused: DamagedBlockError"] += 1
            self.damaged(error)
        self._machine.when_awake(partial(recorded.settle, block))

    def _look_again(self, index: int) -> None:
        machine = self._machine
        with suppress(DamagedBlockError, BlockNotFoundError):
            block = machine.chain.stored_block(index)
            machine.call(lambda _: machine.running.block_repair.offer(block))

    def _repair(self, block: Block) -> None:
        is_repaired = self._machine.chain.repair(block)
        self._trace.coverage["blocks repaired"] += is_repaired
        if is_repaired:
            self._watch.repaired(self._machine, block)
        repair = self._machine.running.block_repair
        self._machine.call(lambda _: repair.written(block.index, is_repaired=is_repaired))
