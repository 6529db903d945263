"""Lets a read wait until a leader has confirmed it, or until a given block is applied here.

Relies on the member's loop.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from bitnexus.node.aio.futures import resolver
from bitnexus.node.outcomes import BehindError, NoLeaderError

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.node.member.replica import Replica
    from bitnexus.node.runtime.loop import MemberLoop


async def wait_confirmed(
    loop: MemberLoop, replica: Replica, *, timeout_s: float, cause: Callable[[], str]
) -> int:
    """An index that covers all that was committed before this call, once it is applied here.

    Raises NoLeaderError if no leader confirmed the index within `timeout_s`, and BehindError if
    this node did not apply it in time. `cause` returns the reason for the message, if it is known.
    """
    running = asyncio.get_running_loop()
    done: asyncio.Future[int | None] = running.create_future()
    confirm = resolver(done)
    timer = running.call_later(timeout_s, confirm, None)
    number = loop.read(confirm)
    try:
        index = await done
        if index is not None:
            return index
        suffix = f": {reason}" if (reason := cause()) else ""
        if number is None or (read_index := replica.confirmed_index(number)) is None:
            raise NoLeaderError(f"no leader confirmed the read within {timeout_s:g} s{suffix}")
        raise BehindError(
            f"the read needs block {read_index}, but after {timeout_s:g} s this node has only "
            f"applied block {loop.applied_index}{suffix}"
        )
    finally:
        timer.cancel()
        if number is not None:
            loop.forget_read(number)


async def wait_applied(loop: MemberLoop, index: int, *, timeout_s: float) -> int:
    """How far is applied here, once that is `index` or more.

    Raises BehindError where it is not within `timeout_s`.
    """
    try:
        async with asyncio.timeout(timeout_s):
            return await loop.wait_applied(index - 1)
    except TimeoutError as error:
        here = f"block {index} is not applied here within {timeout_s:g} s"
        raise BehindError(f"{here}, but {loop.applied_index}") from error
