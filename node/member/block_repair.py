"""Repairs blocks that are damaged on this member's disk, using copies from other nodes.

The log is never truncated at a damaged block (Alagappan et al., "Protocol-Aware Recovery for
Consensus-Based Storage", FAST 2018). The block's hash is still known from the next block or from
the tip, so a matching copy from any source is correct. Every read is verified, so the damaged block
is never served. If no node has a copy, the member raises an alarm and keeps asking. After each
round it also rereads its own copy, because the disk error may have been transient. This module does
no I/O.
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from random import Random
from typing import Final, NamedTuple

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.consensus.block import (
    Block,
    InvalidBlockError,
    check_content,
    check_signature,
    decode_block,
)
from bitnexus.consensus.messages import BlocksReply, MemberId, RepairRequest
from bitnexus.consensus.ready import NEVER_US
from bitnexus.node.member.backoff import Backoff

ANSWER_TIMEOUT_US: Final = 2_000_000
"""The time after which a request counts as lost and another member is asked."""
FIRST_PAUSE_US: Final = 500_000
LONGEST_PAUSE_US: Final = 30_000_000
"""The maximum backoff between repair rounds. Each round asks every member for the block."""
MAX_ASKED: Final = 4
"""The limit on concurrent repair requests, so that repairs do not slow normal traffic."""
MAX_NAMED: Final = 8
"""The maximum number of blocks that the alarm lists."""


class Reread(NamedTuple):
    """An instruction to reread the damaged block at `index` and offer it if it now verifies."""

    index: int  # type: ignore[assignment]  # hides the unused tuple.index()


@dataclass(slots=True)
class _Damage:
    """The repair state of one damaged block."""

    what: str
    asked: set[MemberId] = field(default_factory=set)
    """The members asked in the current round."""
    target: MemberId | None = None
    sent_us: int = 0
    deadline_us: int = 0
    """When the request to `target` counts as lost."""
    backoff: Backoff = field(default_factory=Backoff)
    """The pause between two rounds."""
    is_missed: bool = False
    """True after a round in which no member supplied the block."""
    is_found: bool = False
    """True while a valid copy is being written."""

    @property
    def due_us(self) -> int:
        """The response deadline, or the earliest time of the next request if `target` is None."""
        return self.backoff.due_us if self.target is None else self.deadline_us


class BlockRepair:
    """Tracks a member's damaged blocks. The caller sends the requests and writes the repairs."""

    def __init__(
        self,
        *,
        expected_hash: Callable[[int], bytes | None],
        held: Callable[[int], Block | None],
        random: Random,
    ) -> None:
        """`expected_hash` returns the correct hash for an index. `held` returns a cached block."""
        self.found = 0
        """The number of damaged blocks detected."""
        self.repaired = 0
        """The number of damaged blocks repaired."""
        self._expected_hash = expected_hash
        self._held = held
        self._random = random
        self._damaged: OrderedDict[int, _Damage] = OrderedDict()
        """The damaged blocks in the order of their turns."""
        self._repairs: list[Block | Reread] = []
        self._supplier: MemberId | None = None
        """The member that supplied the last copy. It is asked first, unless it has a request.

        Adjacent blocks are repaired in sequence, so a member that is down could delay each block.
        """

    @property
    def is_idle(self) -> bool:
        """True if no block is damaged and no repair is queued."""
        return not (self._damaged or self._repairs)

    @property
    def damaged(self) -> list[int]:
        """The sorted indexes of the damaged blocks."""
        return sorted(self._damaged)

    @property
    def missed(self) -> list[int]:
        """The sorted indexes of the damaged blocks that no member could supply."""
        return sorted(index for index, one in self._damaged.items() if one.is_missed)

    def alarm(self, asked: Sequence[str]) -> Alarm | None:
        """Return the DAMAGED alarm, or None. `asked` names the possible sources of a copy."""
        missed = self.missed
        if missed:
            return AlarmCode.DAMAGED.alarm(
                f"no intact copy of {_names(missed)} was found on this node or any "
                f"reachable source (asked: {', '.join(asked) or 'no other member'}). The chain is "
                "not truncated and the node keeps retrying. Start any sources that are down"
            )
        if self._damaged:
            return AlarmCode.DAMAGED.alarm(
                f"this node cannot read {_names(self.damaged)}. Repair is in progress"
            )
        return None

    def note(self, index: int, what: str) -> bool:
        """Mark a block as damaged. Return False if it was already marked."""
        if index in self._damaged:
            return False
        self._damaged[index] = _Damage(what)
        self._damaged.move_to_end(index, last=False)
        self.found += 1
        return True

    def step(
        self, now_us: int, peers: AbstractSet[MemberId], *, last_index: int
    ) -> list[tuple[MemberId, RepairRequest]]:
        """Return the repair requests that are due, each with its target.

        A newly found block comes first, and a block comes last after a failed round. Blocks without
        a copy therefore cannot use all requests. Damaged blocks above `last_index` were truncated
        and need no repair.
        """
        for index, damage in list(self._damaged.items()):
            if index > last_index:
                del self._damaged[index]
            elif damage.is_found or now_us >= damage.deadline_us:
                damage.target = None
        in_flight = sum(damage.target is not None for damage in self._damaged.values())
        requests: list[tuple[MemberId, RepairRequest]] = []
        for index, damage in list(self._damaged.items()):
            if in_flight + len(requests) == MAX_ASKED:
                break
            if damage.target is None and not damage.is_found and now_us >= damage.due_us:
                wanted = self._wanted(index)
                if wanted is not None:
                    requests += self._ask(index, wanted, now_us, peers)
        return requests

    def wake_us(self, now_us: int) -> int:
        """Return the time of the next timeout or retry."""
        due_us = (one.due_us for one in self._damaged.values() if one.due_us > now_us)
        return min(due_us, default=NEVER_US)

    def arrived(self, source: MemberId, reply: BlocksReply, now_us: int) -> bool:
        """Process a reply. Return False if it does not match a pending repair request.

        The block of a late reply is used too, because every reply is late on a slow link.
        """
        damage = self._damaged.get(reply.first)
        if damage is None:
            return False
        if is_pending := damage.target == source:
            damage.target = None
        for raw in reply.blocks[:1]:
            try:
                if self.offer(decode_block(raw)) and source in damage.asked:
                    self._note_supplier(source, damage.sent_us, now_us)
            except InvalidBlockError:
                break  # the next member will be asked
        return is_pending

    def offer(self, block: Block) -> bool:
        """Queue a block as a repair if it is valid and has the expected hash. Return True if so."""
        damage = self._damaged.get(block.index)
        if damage is None or damage.is_found or self._expected_hash(block.index) != block.hash:
            return False
        try:
            check_content(block)
            check_signature(block)
        except InvalidBlockError:
            return False
        damage.is_found = True
        self._repairs.append(block)
        return True

    def take_repairs(self) -> tuple[Block | Reread, ...]:
        """Return and clear the blocks to write and the blocks to reread."""
        repairs, self._repairs = tuple(self._repairs), []
        return repairs

    def written(self, index: int, *, is_repaired: bool) -> None:
        """Finish a repair: the block was rewritten, or another block has replaced it in the log."""
        if self._damaged.pop(index, None) is not None:
            self.repaired += is_repaired
            self.reset_backoff()  # the source may have the other blocks too

    def reachable(self, peer: MemberId) -> None:
        """Ask a member again that has reconnected. Earlier requests to it may have been lost."""
        for damage in self._damaged.values():
            damage.asked.discard(peer)
            if damage.target == peer:
                damage.target = None
        self.reset_backoff()

    def reset_backoff(self) -> None:
        """End the pauses of all repairs."""
        for damage in self._damaged.values():
            damage.backoff.reset()

    def unwritten(self, index: int, now_us: int) -> None:
        """Schedule a retry for a repair that failed because the disk is full."""
        damage = self._damaged.get(index)
        if damage is not None:
            damage.is_found = False
            damage.backoff = Backoff(due_us=now_us + LONGEST_PAUSE_US)

    def _note_supplier(self, source: MemberId, sent_us: int, now_us: int) -> None:
        """Restart the timeouts of the replies that may be queued behind a copy on a slow link."""
        self._supplier = source
        for damage in self._damaged.values():
            if damage.target == source and damage.sent_us >= sent_us:
                damage.deadline_us = now_us + ANSWER_TIMEOUT_US

    def _wanted(self, index: int) -> bytes | None:
        """Return the hash to request, or None if the block is in memory or its hash is unknown."""
        held = self._held(index)
        if held is not None and self.offer(held):
            return None
        return self._expected_hash(index)

    def _ask(
        self, index: int, wanted: bytes, now_us: int, peers: AbstractSet[MemberId]
    ) -> list[tuple[MemberId, RepairRequest]]:
        """Ask a member that was not asked in this round, or end the round."""
        damage = self._damaged[index]
        others = sorted(peers - damage.asked)
        if not others:
            self._damaged.move_to_end(index)
            damage.asked.clear()
            damage.backoff.extend(now_us, FIRST_PAUSE_US, LONGEST_PAUSE_US)
            damage.is_missed = True
            self._repairs.append(Reread(index))
            return []
        idle = set(others) - {repair.target for repair in self._damaged.values()}
        damage.target = self._supplier if self._supplier in idle else self._random.choice(others)
        damage.asked.add(damage.target)
        damage.sent_us, damage.deadline_us = now_us, now_us + ANSWER_TIMEOUT_US
        return [(damage.target, RepairRequest(index, wanted))]


def _names(indexes: list[int]) -> str:
    """Format block indexes for a message: `block 5`, or `blocks 5, 9 and 3 more`."""
    named = ", ".join(map(str, indexes[:MAX_NAMED]))
    more = f" and {len(indexes) - MAX_NAMED} more" if len(indexes) > MAX_NAMED else ""
    return f"block{'s' if len(indexes) > 1 else ''} {named}{more}"
