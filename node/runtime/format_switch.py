"""Requests the switch to a newer chain format, and explains why a switch is not possible."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from bitnexus.node.outcomes import ChainFormatError

if TYPE_CHECKING:
    from bitnexus.node.member.replica import Replica
    from bitnexus.node.runtime.loop import MemberLoop

RETRY_S: Final = 0.1
PATIENCE_S: Final = 2.0
"""How long a refused request is repeated, because a member may not have reported yet."""


async def switch_format(
    loop: MemberLoop, replica: Replica, wanted: int, *, may_switch: bool, timeout_s: float
) -> None:
    """Request a switch until it is applied here. Raises ChainFormatError."""
    switch, clock = replica.format_switch, asyncio.get_running_loop().time
    started_s = clock()
    while (current := switch.applied_format) < wanted:
        problem = f"this request needs chain format {wanted}, but the chain has format {current}"
        if not may_switch:
            advice = "An administrator must first run `bitnexus cluster upgrade`"
            raise ChainFormatError(f"{problem}. {advice}")
        waited_s = clock() - started_s
        if waited_s >= timeout_s or (waited_s >= PATIENCE_S and switch.refusal is not None):
            raise ChainFormatError(f"{problem}. {_obstacles(replica)}")
        loop.request_format(wanted)
        with suppress(TimeoutError):
            async with asyncio.timeout(RETRY_S):
                while switch.applied_format < wanted:
                    await loop.wait_applied(replica.applied_index)


def _obstacles(replica: Replica) -> str:
    refusal = replica.format_switch.refusal
    if refusal is None:
        return "The leader did not confirm the switch. It may run an older version"
    names = {member.public_key: member.name for member in replica.raft.log.roster.latest.members}
    reasons = [
        f"{names.get(member, member.hex())} "
        + (f"accepts only format {newest}" if newest else "is not responding")
        for member, newest in refusal.blockers
    ]
    return f"Every member must accept the new format, but {', '.join(sorted(reasons))}"
