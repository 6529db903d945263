"""Confines a simulated crash to its worker, although the worker shares the test's process."""

import gc
import traceback
from contextlib import AbstractContextManager, nullcontext, suppress
from importlib import import_module
from unittest.mock import patch


class WorkerCrash(BaseException):
    """The worker's process dies. `except Exception` does not catch this."""


class RunStopped(BaseException):
    """Interrupts a run that does not end."""


def protect_test_clients() -> AbstractContextManager[object]:
    """Return a context in which a crash does not end an open `TestClient`.

    Starlette's `TestClient` runs requests in an AnyIO portal. The portal passes a BaseException to
    the caller, but then raises it again and ends. AnyIO has no public way to prevent that.
    """
    try:
        portal = import_module("anyio.from_thread").BlockingPortal
        call = portal._call_func  # noqa: SLF001 - see above
    except ImportError, AttributeError:
        return nullcontext()

    async def call_and_survive(*args: object, **kwargs: object) -> None:
        try:
            await call(*args, **kwargs)
        except BaseException as error:
            # A middleware can group the crash with its own errors.
            if BaseExceptionGroup("", [error]).subgroup((WorkerCrash, RunStopped)):
                return
            raise

    return patch.object(portal, "_call_func", call_and_survive)


def release_variables(error: BaseException) -> None:
    """Free the variables in a traceback. This closes their connections, and so releases locks."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if gc.is_tracked(frame):  # it has ended; `clear` would close a suspended coroutine
            with suppress(RuntimeError):
                frame.clear()
    gc.collect()
