"""The next steps that a report offers, if the run may have failed although the code is correct."""

from __future__ import annotations

import traceback
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bitnexus.node.testing.faults import Injector

_ASYNC_ROUTE: Final = (
    "An `async def` route that awaits the ledger needs an `async def` test. Instead of "
    "`TestClient`, use `httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url=...)`."
)
_CRASH: Final = (
    "A crash skips `except Exception`. If your code rolls back or releases a lock only there, use "
    "`with` or `finally`, because the crashed worker's connection can outlive the crash here."
)


def next_steps(injector: Injector, error: BaseException | None, *, is_async: bool) -> Iterator[str]:
    """Yield the advice for a failed run."""
    frames = traceback.walk_tb(error.__traceback__ if error else None)
    if any(frame.f_globals.get("__name__") == "starlette.testclient" for frame, _ in frames) and (
        is_async or (isinstance(error, TypeError) and "await" in str(error))
    ):
        yield _ASYNC_ROUTE
    for job, kind in injector.unretried.items():
        if kind is None:
            yield (
                f"Job {job} returned after a failed call, so it did not run again. If its caller "
                "retries, as after a 503, let the job raise an error that `retry_on` names."
            )
        else:
            yield (
                f"Job {job} raised {kind} after a failed call. If your queue or client retries "
                f"after that error, pass `retry_on=({kind},)` to `explore`."
            )
    if injector.has_crashed:
        yield _CRASH
