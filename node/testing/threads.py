"""The thread whose event loop runs the nodes of all `MemoryLedger`s, also under gevent.

Under gevent, `threading.Thread` starts a greenlet. asyncio stores the running loop per
operating-system thread, so a loop in a greenlet appears to run in every other greenlet too, and
Django then refuses all ORM calls. This loop therefore always gets a real thread.
"""

import _thread
import asyncio
import atexit
import os
import queue
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import CancelledError
from contextlib import contextmanager, suppress
from functools import cache
from importlib import import_module
from queue import SimpleQueue
from typing import Any, Final, NamedTuple

from bitnexus.node.client.errors import UsageError
from bitnexus.node.client.transport.connector import unpatched

_SIGNAL_CHECK_S: Final = 0.25
"""A signal that arrives just before a wait does not end it. Its handler runs within this time."""


_STOP_S: Final = 2.0
"""How long to wait at exit for connections to close."""


class LoopThread:
    """An event loop in a background thread that stops when the program exits."""

    def __init__(self) -> None:
        self._on_closed: Callable[[], object] = lambda: None
        self._pid = os.getpid()
        try:
            self.loop = start_thread(new_loop_factory(), self._run)
        except RuntimeError as error:
            raise UsageError(f"the interpreter is shutting down: {error}") from error

    def call[Value](self, work: Coroutine[Any, Any, Value]) -> Value:
        """Run `work` in the loop and return its result. An interruption cancels it."""
        if asyncio._get_running_loop() is self.loop:  # noqa: SLF001 - exported by asyncio
            work.close()
            raise UsageError(
                "a MemoryLedger cannot be called from its own event loop: use AsyncMemoryLedger"
            )
        if self.loop.is_closed():
            work.close()
            raise UsageError("the interpreter is shutting down")
        tasks: list[asyncio.Task[Value]] = []
        with wakeup() as done:

            def begin() -> None:
                tasks.append(self.loop.create_task(work))
                tasks[0].add_done_callback(lambda _: done.set())

            try:
                self.loop.call_soon_threadsafe(begin)
                done.wait()
            except BaseException:
                self._call_soon(lambda: [task.cancel() for task in tasks])
                raise
        if tasks[0].cancelled():
            # asyncio's own CancelledError would bypass the caller's `except Exception`.
            raise CancelledError
        return tasks[0].result()

    def close_soon(self, resource: Any) -> None:  # noqa: ANN401 - anything with `aclose`
        """Close a resource in the background. The garbage collector can safely call this."""
        self._call_soon(lambda: asyncio.ensure_future(resource.aclose()))

    def stop(self) -> None:
        """End the loop and its tasks."""
        if self._pid != os.getpid():  # a forked process inherits the exit handler, but no thread
            return
        with wakeup(_STOP_S) as closed:
            self._on_closed = closed.set
            self._call_soon(self.loop.stop)
            closed.wait()

    def _call_soon(self, callback: Callable[[], object]) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self.loop.call_soon_threadsafe(callback)

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        try:
            loop.run_forever()
            loop.run_until_complete(self._end())
        finally:
            loop.close()
            self._on_closed()

    async def _end(self) -> None:
        # Callers have already received their errors. Silence asyncio's warnings about the async
        # generators that end with the loop.
        self.loop.set_exception_handler(lambda _loop, _context: None)
        pending = asyncio.all_tasks() - {asyncio.current_task()}
        for task in pending:
            task.cancel()
        await asyncio.gather(*pending, return_exceptions=True)


@cache
def loop_thread(_pid: int) -> LoopThread:
    """Return the loop thread of the process with this id."""
    thread = LoopThread()
    atexit.register(thread.stop)
    return thread


class Wakeup(NamedTuple):
    """A one-time signal to the thread or greenlet that created it. Any thread can call `set`."""

    set: Callable[[], object]
    wait: Callable[[], object]


class ThreadCall[Value]:
    """Runs a function in a new daemon thread. Tasks of any event loop can wait for its result.

    An executor would refuse work after the main thread has returned, and its threads delay the
    exit. This class takes no lock, so it is safe under gevent and during a fork.
    """

    def __init__(self, function: Callable[[], Value]) -> None:
        """Start the thread. Raises RuntimeError if no thread can be started."""
        self._outcome: tuple[Value] | BaseException | None = None
        self._waiters: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}
        if _is_gevent_active():
            unpatched(_thread, "start_new_thread")(self._run, (function,))
        else:
            threading.Thread(None, self._run, "bitnexus-call", (function,), daemon=True).start()

    async def result(self) -> Value:
        """Return the function's result, or raise its exception."""
        done = asyncio.Event()
        self._waiters[done] = asyncio.get_running_loop()
        try:
            while self._outcome is None:
                await done.wait()
        finally:
            del self._waiters[done]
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


def start_thread[Value](create: Callable[[], Value], run: Callable[[Value], None]) -> Value:
    """Create an object, pass it to `run` in a new daemon thread, and return it.

    Raises RuntimeError during interpreter shutdown.
    """
    if not _is_gevent_active():
        value = create()
        threading.Thread(target=run, args=(value,), name="bitnexus-ledger", daemon=True).start()
        return value
    # gevent's sockets and selectors work only in the thread that created them.
    created: SimpleQueue[Value | OSError] = unpatched(queue, "SimpleQueue")()

    def main() -> None:
        try:
            own = create()
        except OSError as error:
            created.put(error)
        else:
            created.put(own)
            run(own)

    unpatched(_thread, "start_new_thread")(main, ())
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


def _is_gevent_active() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))
