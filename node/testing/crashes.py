"""Confines a simulated crash to its worker, although the worker shares the test's process."""

from __future__ import annotations

import gc
import traceback
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


class WorkerCrash(BaseException):
    """The worker's process dies. `except Exception` does not catch this."""


class RunStopped(BaseException):
    """Interrupts a run that does not end."""


@contextmanager
def confined_crashes() -> Iterator[None]:
    """Keep an open `TestClient` alive, and make the garbage collection after a crash cheap.

    Starlette's `TestClient` runs requests in an AnyIO portal. The portal passes a BaseException to
    the caller, but then raises it again and ends. AnyIO has no public way to prevent that.
    """

    async def call_and_survive(*args: object, **kwargs: object) -> None:
        try:
            await call(*args, **kwargs)
        except BaseException as error:
            # A middleware can group the crash with its own errors.
            if BaseExceptionGroup("", [error]).subgroup((WorkerCrash, RunStopped)):
                return
            raise

    with ExitStack() as stack:
        with suppress(ImportError, AttributeError):
            portal = import_module("anyio.from_thread").BlockingPortal
            call = portal._call_func  # noqa: SLF001 - see above
            portal._call_func = call_and_survive  # noqa: SLF001 - see above
            stack.callback(setattr, portal, "_call_func", call)
        gc.freeze()  # a collection then visits only the objects that the search has created
        stack.callback(gc.unfreeze)
        yield


def release_variables(*errors: BaseException | None) -> None:
    """Free the variables in tracebacks. This closes their connections, and so releases locks."""
    for error in errors:
        for frame, _ in traceback.walk_tb(error.__traceback__ if error else None):
            if gc.is_tracked(frame):  # it has ended; `clear` would close a suspended coroutine
                with suppress(RuntimeError):
                    frame.clear()
                    _ = frame.f_locals  # before Python 3.13, this empties the copy of `locals()`
    gc.collect()
