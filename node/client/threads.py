"""Starts operating-system threads and waits for threads and sockets, also under gevent.

Under gevent, `threading.Thread` starts a greenlet. asyncio stores the running loop per
operating-system thread, so a loop in a greenlet appears to run in every other greenlet too, and
Django then refuses all ORM calls. The client's loop therefore always gets a real thread.
"""

from __future__ import annotations

import sys
import threading
from contextlib import contextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from bitnexus.node.client.lazy_imports import asyncio, select

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from queue import SimpleQueue

Value = TypeVar("Value")


class Wakeup(NamedTuple):
    """A one-time signal to the thread or greenlet that created it. Any thread can call `set`."""

    set: Callable[[], object]
    wait: Callable[[], object]


def start_thread(create: Callable[[], Value], run: Callable[[Value], None]) -> Value:
    """Create an object, pass it to `run` in a new daemon thread, and return it.

    Raises RuntimeError during interpreter shutdown.
    """
    if not _is_gevent_active():
        value = create()
        threading.Thread(target=run, args=(value,), name="bitnexus-ledger", daemon=True).start()
        return value
    # gevent's sockets and selectors work only in the thread that created them.
    original = import_module("gevent.monkey").get_original
    created: SimpleQueue[Value | OSError] = original("queue", "SimpleQueue")()

    def main() -> None:
        try:
            own = create()
        except OSError as error:
            created.put(error)
        else:
            created.put(own)
            run(own)

    original("_thread", "start_new_thread")(main, ())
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

        async def getaddrinfo(self, *args: Any, **kwargs: Any) -> Any:  # noqa: ANN401 - as in socket
            resolve = import_module("gevent.socket").getaddrinfo
            return await self.run_in_executor(None, lambda: resolve(*args, **kwargs))

    return GeventLoop


def _threaded_loop_type() -> Callable[[], asyncio.AbstractEventLoop]:
    import socket
    from concurrent.futures import Future, ThreadPoolExecutor

    # The default loop on Windows cannot watch sockets, and uvloop's clock stops while it idles.
    class ThreadedLoop(asyncio.SelectorEventLoop):
        """Runs each blocking call, such as a signer, in a thread that ends with the call.

        A process that was forked without Python's hooks would wait forever at exit for the idle
        threads of its parent's executor.
        """

        def run_in_executor(self, executor: object, func: Any, *args: Any) -> Any:  # type: ignore[override] # noqa: ANN401, ARG002 - as in asyncio
            own = ThreadPoolExecutor(1)
            try:
                return super().run_in_executor(own, func, *args)
            finally:
                own.shutdown(wait=False)

        async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:  # noqa: ANN401 - as in socket
            """Use no executor, because a background lookup can be in flight during a fork."""
            found: Future[object] = Future()
            found.set_running_or_notify_cancel()

            def resolve() -> None:
                try:
                    found.set_result(socket.getaddrinfo(host, port, **options))
                except (OSError, ValueError) as error:
                    found.set_exception(error)

            threading.Thread(target=resolve, name="bitnexus-lookup", daemon=True).start()
            return await asyncio.wrap_future(found, loop=self)

    return ThreadedLoop


@contextmanager
def wakeup(timeout_s: float | None = None) -> Iterator[Wakeup]:
    """Create a signal. Under gevent, other greenlets run while the caller waits for it."""
    if not _is_gevent_active():
        # Ctrl-C can leave the inner lock of an Event locked, and `set` would then block the loop.
        lock = threading.Lock()
        lock.acquire()
        yield Wakeup(lock.release, lambda: lock.acquire(timeout=timeout_s or -1))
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
