"""Confines a simulated crash to its worker, although the worker shares the test's process."""

from __future__ import annotations

import gc
import traceback
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from typing import TYPE_CHECKING

from bitnexus.node.testing.faults import RunStopped, WorkerCrash

if TYPE_CHECKING:
    from collections.abc import Iterator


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


def release_variables(error: BaseException) -> None:
    """Free the variables in a traceback, because a connection among them can hold a lock."""
    traceback.clear_frames(error.__traceback__)
    for frame, _ in traceback.walk_tb(error.__traceback__):
        _ = frame.f_locals  # before Python 3.13, this updates the copy that `locals()` has made
    gc.collect()
