"""Requests the switch to a newer chain format, and explains why a switch is not possible.

A genesis block has format 1, so a new chain reaches its initial format by a switch too. Its
founders request that switch automatically. Every other switch needs `bitnexus cluster upgrade`.
"""

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from bitnexus.consensus.membership.members import Member
from bitnexus.node.config import NodeConfig
from bitnexus.node.member.replica import Replica
from bitnexus.node.protocol.outcomes import ChainFormatError
from bitnexus.node.runtime.loop import MemberLoop
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError

NEW_CHAIN_FILE: Final = "new-chain"
"""The time of a founder's first start, so that a restart does not cancel the first switch."""
LATE_FOUNDER_US: Final = 3_600_000_000
"""A founder that first starts this long after the first block joins an existing chain."""
RETRY_S: Final = 0.1
PATIENCE_S: Final = 2.0
"""How long a refused request is repeated, because a member may not have reported yet."""


class NewChain:
    """Determines whether this node is founding its chain, and in which format."""

    def __init__(self, config: NodeConfig, chain: ChainStore, *, is_founder: bool) -> None:
        """Call this before the node's first vote. A founder is a member of the genesis.

        Raises OSError.
        """
        self._chain = chain
        self._file = config.data_dir / NEW_CHAIN_FILE
        self._wanted = min(config.initial_chain_format, config.max_chain_format)
        is_first_start = chain.hard_state.term == 0 and chain.last_index == 0
        if is_founder and is_first_start and self._wanted > 1:
            write_atomically(self._file, f"{time.time_ns() // 1_000}\n")
        self._started_us: int | None = None
        with suppress(FileNotFoundError, ValueError):
            self._started_us = int(self._file.read_bytes())

    @property
    def is_open(self) -> bool:
        """True if this node may still have to switch a new chain."""
        return self._started_us is not None

    def initial_format(self, reported: Mapping[Member, int]) -> int:
        """Return the newest format that a new chain's members accept, or 1 for any other chain.

        The first block must be applied. `reported` is 0 for a member that has not reported yet.
        """
        if self._started_us is None:
            return 1
        try:
            begun_us = self._chain.header(1).header.timestamp_us
        except DamagedBlockError:
            return 1
        if self._started_us - begun_us > LATE_FOUNDER_US:
            return 1
        return min([self._wanted, *filter(None, reported.values())])

    def close(self) -> None:
        """Leave every later switch to `bitnexus cluster upgrade`."""
        self._started_us = None
        with suppress(OSError):  # the next start retries
            self._file.unlink()


async def switch_format(
    loop: MemberLoop,
    replica: Replica,
    wanted: int,
    *,
    reported: Callable[[], Mapping[Member, int]],
    timeout_s: float,
) -> None:
    """Request a switch until it is applied here. Raises ChainFormatError.

    `reported` returns the formats in the members' status reports. They explain the failure if the
    leader's refusal is lost.
    """
    switch, clock = replica.format_switch, asyncio.get_running_loop().time
    started_s = clock()
    while (current := switch.applied_format) < wanted:
        problem = f"this request needs chain format {wanted}, but the chain has format {current}"
        waited_s = clock() - started_s
        blockers = _blockers(replica, wanted, reported())
        if waited_s >= timeout_s or (waited_s >= PATIENCE_S and blockers):
            raise ChainFormatError(f"{problem}. {_obstacles(blockers)}")
        loop.request_format(wanted)
        with suppress(TimeoutError):
            async with asyncio.timeout(RETRY_S):
                while switch.applied_format < wanted:
                    await loop.wait_applied(replica.applied_index)


def _blockers(replica: Replica, wanted: int, reported: Mapping[Member, int]) -> dict[str, int]:
    """Return the members that prevent the switch, each with its newest format or 0 if silent."""
    refusal = replica.format_switch.refusal
    if refusal is None or refusal.chain_format != wanted:
        return {member.name: newest for member, newest in reported.items() if 0 < newest < wanted}
    names = {member.public_key: member.name for member in replica.raft.log.roster.latest.members}
    return {names.get(member, member.hex()): newest for member, newest in refusal.blockers}


def _obstacles(blockers: Mapping[str, int]) -> str:
    if not blockers:
        return "The leader did not confirm the switch"
    reasons = [
        f"{name} accepts only format {newest}" if newest else f"{name} is not responding"
        for name, newest in sorted(blockers.items())
    ]
    return f"Every member must accept the new format, but {', '.join(reasons)}"
