"""What a simulated machine reads beside its loop, and how it repairs what turns out to be damaged.

As the threads of `node.runtime.loop` and the scrubber of the index process do: blocks for peers and
for old retries, one after the other in search of damage, and repairs, which are durable a moment
later or lost in a crash. Relies on the shipped scrubber, and on the machine for its replica and its
life.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Final, Protocol

from bitnexus.cluster.simulation.members_watch import Watched
from bitnexus.node.index.scrubber import Scrubber
from bitnexus.node.member.block_repair import LookAgain
from bitnexus.node.member.catchup import serve
from bitnexus.node.member.channel import Channel
from bitnexus.storage.chain.sealers import check_signed
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError

if TYPE_CHECKING:
    from collections.abc import Callable
    from random import Random

    from bitnexus.cluster.simulation.record import Trace
    from bitnexus.cluster.simulation.watch import Watch
    from bitnexus.consensus.block import Block
    from bitnexus.consensus.messages import AnyMessage, MemberId
    from bitnexus.node.member.effects import Recorded, Serving

REPAIR_US: Final = 2_000
SCRUB_US: Final = 50_000
"""The time between two slices of the scrubber."""
SCRUB_BYTES: Final = 4_096
CHECK_SIGNED_ONCE: Final = lru_cache(maxsize=10_000)(check_signed)
"""Every machine walks over the same few blocks again and again; a good signature stays good."""


class Reader(Watched, Protocol):
    """The machine whose disk is read."""

    @property
    def is_paused(self) -> bool: ...
    def when_awake(self, action: Callable[[], object]) -> None: ...
    def send(self, target: MemberId, channel: Channel, message: AnyMessage) -> None: ...


class DiskReads:
    def __init__(
        self,
        machine: Reader,
        watch: Watch,
        trace: Trace,
        random: Random,
        *,
        later: Callable[[int, Callable[[], object]], None],
        wake: Callable[[], None],
    ) -> None:
        """`later` does something in this life of the machine, `wake` lets it take a turn."""
        self._machine = machine
        self._watch, self._trace = watch, trace
        self._random = random
        self._later = later
        self._wake = wake

    def start(self) -> None:
        """Walk over the chain from its start, as long as the machine lives."""
        scrubber = Scrubber(
            self._machine.chain,
            faults=lambda _parent, _blocks: [],
            on_block=lambda index, what: self.damaged(DamagedBlockError(index, what)),
            on_rows=lambda _rows: None,
            check_signature=CHECK_SIGNED_ONCE,
        )
        self._later(SCRUB_US, partial(self._scrub, scrubber))

    def serve(self, serving: Serving) -> None:
        """The reader's thread has the blocks that a peer fetches."""
        machine = self._machine
        machine.running.fetching.served(serving.target)
        reply = serve(machine.chain, serving, on_damage=self.damaged)
        self._watch.serves(machine, reply)
        machine.send(serving.target, Channel.BULK, reply)

    def read_recorded(self, recorded: Recorded) -> None:
        """The reader's thread has the block of an old retry, or has found it damaged."""
        block: Block | None = None
        try:
            block = self._machine.chain.block(recorded.place.index)
        except DamagedBlockError as error:
            self._trace.coverage["retries refused: DamagedBlockError"] += 1
            self.damaged(error)
        self._machine.when_awake(partial(recorded.settle, block))

    def damaged(self, error: DamagedBlockError) -> None:
        """A read has found a damaged block: it is given to nobody, and asked of the others."""
        replica = self._machine.replica  # one that came upon another meanwhile may be down
        if replica is not None and replica.block_repair.note(error.index, error.what):
            self._machine.chain.quarantine(error.index)
            self._wake()

    def repair(self, repair: Block | LookAgain) -> None:
        """Write the good copy, or look for it here: in a moment, unless a crash comes before."""
        delay_us = self._random.randrange(1, REPAIR_US)
        if isinstance(repair, LookAgain):
            self._later(delay_us, partial(self._look_again, repair.index))
        else:
            self._later(delay_us, partial(self._repaired, repair))

    def _look_again(self, index: int) -> None:
        with suppress(DamagedBlockError, BlockNotFoundError):
            block = self._machine.chain.stored_block(index)
            self._trace.coverage["damaged blocks that read well again"] += 1
            self._machine.when_awake(partial(self._offer, block))

    def _offer(self, block: Block) -> None:
        self._machine.running.block_repair.offer(block)

    def _repaired(self, block: Block) -> None:
        is_repaired = self._machine.chain.repair(block)
        self._trace.coverage["blocks repaired"] += is_repaired
        if is_repaired:
            self._watch.repaired(self._machine, block)
        repair = self._machine.running.block_repair
        self._machine.when_awake(partial(repair.written, block.index, is_repaired=is_repaired))

    def _scrub(self, scrubber: Scrubber) -> None:
        if not self._machine.is_paused:
            scrubber.go_on(SCRUB_BYTES)
        self._later(SCRUB_US, partial(self._scrub, scrubber))
