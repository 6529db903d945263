"""Direct calls: a coroutine starts in the caller's thread, and moves to the event loop if needed.

`Ledger` runs the first step of a `LedgerClient` coroutine in the caller's thread. The socket blocks
there instead of suspending, so a call that gets a prompt response finishes within that step. If the
coroutine suspends, `Ledger` continues it as a task on the loop. A request in flight moves with its
coroutine and is not sent again. Retries, hedging and pinning therefore have one implementation.

Code that a direct call can reach must await `move_to_loop` before it uses a future, a task or a
timer, and before it changes the pin or the current node. Only an interrupted call, which cannot
suspend, leaves its node in the caller's thread.
"""

from __future__ import annotations

from types import coroutine
from typing import TYPE_CHECKING, Any, Final, TypeVar

from bitnexus.node.client.lazy_imports import asyncio

if TYPE_CHECKING:
    from collections.abc import Coroutine, Generator

Value = TypeVar("Value")

MAX_BLOCKING_S: Final = 0.25
"""How long a request can block the caller's thread before it continues on the loop."""


class Interruption(BaseException):
    """Carries the exception of a signal handler past the client's handlers to the caller.

    An application's TimeoutError would otherwise count as a broken connection, and cause a retry.
    """


def is_outside(loop: asyncio.AbstractEventLoop | None) -> bool:
    """Return True if `loop` is set and is not running the calling code."""
    return loop is not None and asyncio._get_running_loop() is not loop  # noqa: SLF001 - exported by asyncio


@coroutine
def move_to_loop() -> Generator[None, None, None]:
    """Suspend once. A direct call resumes on the loop, and a task resumes in the next iteration."""
    yield


async def start_directly(work: Coroutine[Any, Any, Value]) -> Value | asyncio.Task[Value]:
    """Return the result of `work`. If `work` suspends, move to the loop and return its task."""
    try:
        work.send(None)
        await move_to_loop()
    except StopIteration as done:
        result: Value = done.value
        return result
    except BaseException:
        work.close()
        raise
    return asyncio.create_task(work)
