"""Starts operating-system threads and waits for threads and sockets, also under gevent.

Under gevent, `threading.Thread` starts a greenlet. asyncio stores the running loop per
operating-system thread, so a loop in a greenlet appears to run in every other greenlet too, and
Django then refuses all ORM calls. The client's loop therefore always gets a real thread.
"""

from __future__ import annotations

import sys
import threading
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, TypeVar

from bitnexus.node.client.lazy_imports import asyncio, select

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from queue import SimpleQueue

Value = TypeVar("Value")

_SIGNAL_CHECK_S: Final = 0.25
"""A signal that arrives just before a wait does not end it. Its handler runs within this time."""


class Wakeup(NamedTuple):
    """A one-time signal to the thread or greenlet that created it. Any thread can call `set`."""

    set: Callable[[], object]
    wait: Callable[[], object]


class ThreadCall(Generic[Value]):
    """Runs a function in a new daemon thread. Tasks of any event loop can wait for its result.

    An executor would refuse work after the main thread has returned, and its threads delay the
    exit. This class takes no lock, so it is safe under gevent and during a fork.
    """

    def __init__(self, function: Callable[[], Value]) -> None:
        """Start the thread. Raises RuntimeError if no thread can be started."""
        self._outcome: tuple[Value] | BaseException | None = None
        self._waiters: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}
        if _is_gevent_active():
            unpatched("_thread", "start_new_thread")(self._run, (function,))
        else:
            threading.Thread(None, self._run, "bitnexus-call", (function,), daemon=True).start()

    def is_done(self) -> bool:
        """Return True if the function has returned or raised an exception."""
        return self._outcome is not None

    def add_waiter(self, done: asyncio.Event) -> None:
        """Set `done` when the function ends. Check `is_done` afterwards, because it may have."""
        self._waiters[done] = asyncio.get_running_loop()

    def remove_waiter(self, done: asyncio.Event) -> None:
        """Undo `add_waiter`."""
        self._waiters.pop(done, None)

    async def result(self) -> Value:
        """Return the function's result, or raise its exception."""
        done = asyncio.Event()
        self.add_waiter(done)
        try:
            while self._outcome is None:
                await done.wait()
        finally:
            self.remove_waiter(done)
        if isinstance(self._outcome, BaseException):
            raise self._outcome
        return self._outcome[0]

    def _run(self, function: Callable[[], Value]) -> None:
        try:
            self._outcome = (function(),)
        except BaseException as error:  # noqa: BLE001 - `result` raises it in the waiting tasks
            self._outcome = error
        for done, loop in self._waiters.copy().items():
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(done.set)


async def to_thread(function: Callable[..., Value], *args: object) -> Value:
    """Run a function as `asyncio.to_thread` does, also after the main thread has returned."""
    call = partial(copy_context().run, function, *args)
    try:
        future = asyncio.get_running_loop().run_in_executor(None, call)
    except RuntimeError as error:
        if "shutdown" not in str(error):  # the executor may have queued the call
            raise
    else:
        return await future
    return await ThreadCall(call).result()


def unpatched(module: str, name: str) -> Any:  # noqa: ANN401 - any attribute
    """Return an attribute of a standard module, as it is without gevent's patches."""
    if _is_gevent_active():
        return import_module("gevent.monkey").get_original(module, name)
    return getattr(import_module(module), name)


def start_thread(create: Callable[[], Value], run: Callable[[Value], None]) -> Value:
    """Create an object, pass it to `run` in a new daemon thread, and return it.

    Raises RuntimeError during interpreter shutdown.
    """
    if not _is_gevent_active():
        value = create()
        threading.Thread(target=run, args=(value,), name="bitnexus-ledger", daemon=True).start()
        return value
    # gevent's sockets and selectors work only in the thread that created them.
    created: SimpleQueue[Value | OSError] = unpatched("queue", "SimpleQueue")()

    def main() -> None:
        try:
            own = create()
        except OSError as error:
            created.put(error)
        else:
            created.put(own)
            run(own)

    unpatched("_thread", "start_new_thread")(main, ())
    if isinstance(outcome := created.get(), OSError):
        raise outcome
    return outcome


def new_loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """Return the constructor of an event loop that works on this platform."""
    if not _is_gevent_active():
        return _threaded_loop_type()

    class GeventLoop(asyncio.SelectorEventLoop):
        """Runs blocking calls in greenlets, because joining an executor would hang the exit."""

        def run_in_executor(self, executor: object, func: Any, *args: Any) -> Any:  # type: ignore[override] # noqa: ANN401, ARG002 - as in asyncio
            returning_errors = import_module("gevent.util").wrap_errors(Exception, func)

            async def run() -> object:
                done = asyncio.Event()
                greenlet = import_module("gevent").spawn(returning_errors, *args)
                greenlet.link(lambda _: self.call_soon_threadsafe(done.set))
                await done.wait()
                if isinstance(outcome := greenlet.get(), Exception):
                    raise outcome
                return outcome

            return self.create_task(run())

    return GeventLoop


def _threaded_loop_type() -> Callable[[], asyncio.AbstractEventLoop]:
    # The default loop on Windows cannot watch sockets, and uvloop's clock stops while it idles.
    class ThreadedLoop(asyncio.SelectorEventLoop):
        """Runs each blocking call, such as a signer, in a thread that ends with the call.

        A process that was forked without Python's hooks would wait forever at exit for the idle
        threads of its parent's executor.
        """

        def run_in_executor(self, executor: object, func: Any, *args: Any) -> Any:  # type: ignore[override] # noqa: ANN401, ARG002 - as in asyncio
            return self.create_task(ThreadCall(lambda: func(*args)).result())

    return ThreadedLoop


@contextmanager
def wakeup(timeout_s: float | None = None) -> Iterator[Wakeup]:
    """Create a signal. Under gevent, other greenlets run while the caller waits for it."""
    if not _is_gevent_active():
        # Ctrl-C can leave the inner lock of an Event locked, and `set` would then block the loop.
        lock = threading.Lock()
        lock.acquire()

        def wait() -> None:
            handles_signals = threading.get_ident() == threading.main_thread().ident
            slice_s = timeout_s or (_SIGNAL_CHECK_S if handles_signals else -1)
            while not lock.acquire(timeout=slice_s) and not timeout_s:
                pass

        yield Wakeup(lock.release, wait)
        return
    # An async watcher is gevent's way to wake a hub from another thread.
    event = import_module("gevent.event").Event()
    watcher = import_module("gevent").get_hub().loop.async_()
    watcher.start(event.set)
    try:
        yield Wakeup(watcher.send, lambda: event.wait(timeout_s))
    finally:
        watcher.stop()


def wait_for_socket(descriptor: int, timeout_s: float, *, is_writing: bool) -> None:
    """Block this thread or greenlet until a socket is readable, or writable if `is_writing`."""
    module = import_module("gevent.select") if _is_gevent_active() else select
    if hasattr(module, "poll"):  # on Unix, `select` rejects descriptors above 1023
        poll = module.poll()
        poll.register(descriptor, module.POLLIN | (module.POLLOUT if is_writing else 0))
        poll.poll(timeout_s * 1000)
    else:
        module.select([descriptor], [descriptor] if is_writing else [], [], timeout_s)


def is_before_fork() -> bool:
    """Return True while uWSGI loads an application, from which it then forks its workers."""
    uwsgi = sys.modules.get("uwsgi")
    return (
        uwsgi is not None
        and hasattr(uwsgi, "mule_id")
        and uwsgi.worker_id() == uwsgi.mule_id() == 0
    )


def _is_gevent_active() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))
