"""Requests the switch to a newer chain format, and explains why a switch is not possible."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from bitnexus.node.protocol.outcomes import ChainFormatError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from bitnexus.consensus.membership.members import Member
    from bitnexus.node.member.replica import Replica
    from bitnexus.node.runtime.loop import MemberLoop

RETRY_S: Final = 0.1
PATIENCE_S: Final = 2.0
"""How long a refused request is repeated, because a member may not have reported yet."""


async def switch_format(
    loop: MemberLoop,
    replica: Replica,
    wanted: int,
    *,
    initial: int,
    reported: Callable[[], Mapping[Member, int]],
    may_switch: bool,
    timeout_s: float,
) -> None:
    """Request a switch until it is applied here. Raises ChainFormatError.

    `reported` returns the formats in the members' status reports. They explain the failure if the
    leader runs a version that ignores the request. If the format `initial` is newer and every
    member accepts it, the chain switches to that format, so that a new cluster's first request is
    not decided in an older format.
    """
    switch, clock = replica.format_switch, asyncio.get_running_loop().time
    started_s = clock()
    while (current := switch.applied_format) < wanted:
        problem = f"this request needs chain format {wanted}, but the chain has format {current}"
        if not may_switch:
            advice = "An administrator must first run `bitnexus cluster upgrade`"
            raise ChainFormatError(f"{problem}. {advice}")
        waited_s = clock() - started_s
        blockers = _blockers(replica, wanted, reported())
        if waited_s >= timeout_s or (waited_s >= PATIENCE_S and blockers):
            raise ChainFormatError(f"{problem}. {_obstacles(blockers)}")
        if initial > wanted:
            loop.request_format(initial)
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
        return "The leader did not confirm the switch. It may run an older version"
    reasons = [
        f"{name} accepts only format {newest}" if newest else f"{name} is not responding"
        for name, newest in sorted(blockers.items())
    ]
    return f"Every member must accept the new format, but {', '.join(reasons)}"
