"""Runs a client's read in fairly scheduled steps, and cancels it at its deadline."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, TypeVar

from bitnexus.node.api.messages.problems import ProblemError, ProblemKind, back_off_s, make_problem

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from bitnexus.node.system.limits.fair_scheduling import FairScheduler

GRACE_S: Final = 0.2
"""How long a request may exceed `timeout_ms`, so that a wait that times out reports its cause."""

_Result = TypeVar("_Result")


async def run_read(
    fair: FairScheduler,
    source: str,
    read: Callable[[], Awaitable[_Result]],
    *,
    timeout_ms: int | None,
    began_s: float,
) -> _Result:
    """Return the result of `read`. Raises ProblemError after the timeout, if there is one.

    `began_s` is the event loop's time at which the request arrived.
    """
    ends_s = None if timeout_ms is None else began_s + timeout_ms / 1000 + GRACE_S
    deadline = asyncio.timeout_at(ends_s)
    try:
        async with deadline:
            return await fair.pace(source, read)
    except TimeoutError:
        if not deadline.expired():
            raise
    detail = f"the read did not finish within {timeout_ms} ms; retry, or raise timeout_ms"
    raise ProblemError(
        make_problem(ProblemKind.UNAVAILABLE, detail, reason="timeout", retry_after_s=back_off_s())
    )
