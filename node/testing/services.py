"""The steps of a job outside the ledger: the calls of a wrapped fake, and the points.

They pass through `Injector.begin` and `Injector.end`, as ledger calls do. A fake's method runs
between the two, in the caller's thread.
"""

import asyncio
import inspect
import sys
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import nullcontext, suppress
from enum import Enum
from functools import partial, update_wrapper
from types import ModuleType, SimpleNamespace
from typing import Any, Final

from bitnexus.node.client.errors import UsageError
from bitnexus.node.testing.choices import EXECUTED, Fault
from bitnexus.node.testing.faults import Injector, Worker
from bitnexus.node.testing.story import Step, format_arguments, format_value

__tracebackhide__ = True
type ErrorFactory = Callable[[str], Exception]
_MESSAGE: Final = "`explore` injected this fault"
_FORWARDED: Final = (
    *("__exit__", "__aexit__", "__eq__", "__hash__", "__repr__", "__str__", "__bool__"),
    *("__len__", "__iter__", "__contains__", "__getitem__", "__setitem__", "__delitem__"),
)
"""The special methods that a proxy passes to its fake, without faults."""


class Services:
    """Passes steps from any thread or event loop to the injector on the ledger's loop."""

    def __init__(self, injector: Injector, loop: asyncio.AbstractEventLoop) -> None:
        self._injector = injector
        self._loop = loop

    def point(self, name: str) -> Awaitable[None]:
        """Let the worker crash or be suspended. On the ledger's loop, only `await` can suspend."""
        if (worker := self._injector.current_worker()) is None:
            return _Suspension(None)
        step = Step(worker.job.number, worker.calling_line(depth=2), name, is_point=True)
        _complete(self._run_on_loop(self._injector.begin, worker, step, is_async=False))
        _complete(self._run_on_loop(self._injector.end, worker, step, is_async=False))
        if not self._is_on_loop():
            return _Suspension(None)
        return _Suspension(
            lambda: self._run_on_loop(self._injector.end, worker, step, is_async=True)
        )

    def wrap(self, fake: object, unknown: ErrorFactory, refused: ErrorFactory) -> object:
        """Return a proxy whose methods have faults. Raises UsageError."""
        for kind in (unknown, refused):
            _make_error(kind)
        name = getattr(fake, "__name__", type(fake).__name__)
        return _proxy(fake, name, partial(self._wrap_method, unknown, refused))

    def _wrap_method(
        self, unknown: ErrorFactory, refused: ErrorFactory, name: str, method: Callable[..., Any]
    ) -> Callable[..., Any]:
        is_async = any(map(inspect.iscoroutinefunction, (method, type(method).__call__)))

        async def end(worker: Worker, step: Step) -> None:
            await self._run_on_loop(self._injector.end, worker, step, is_async=is_async)
            if step.fault is not None:
                error = _make_error(refused if step.fault is Fault.UNAVAILABLE else unknown)
                worker.injected.append((type(error), error.args))
                raise error from None

        async def call(*args: object, **kwargs: object) -> object:
            execute = partial(_execute, partial(method, *args, **kwargs), is_async=is_async)
            if (worker := self._injector.current_worker()) is None:
                return await execute()
            step = Step(worker.job.number, worker.calling_line(), name)
            step.arguments = format_arguments(args, kwargs)
            await self._run_on_loop(self._injector.begin, worker, step, is_async=is_async)
            result = None
            try:
                if step.fault in EXECUTED:
                    result = await execute()
                    step.result = "ok" if result is None else format_value(result)
            except Exception as error:
                step.result = f"raises {type(error).__name__}"
                await end(worker, step)  # the fake's own error is a response, which can be lost
                raise
            await end(worker, step)
            return result

        wrapper = call if is_async else lambda *args, **kwargs: _complete(call(*args, **kwargs))
        return update_wrapper(wrapper, method, updated=())

    async def _run_on_loop(
        self,
        phase: Callable[..., Coroutine[Any, Any, None]],
        worker: Worker,
        step: Step,
        *,
        is_async: bool,
    ) -> None:
        """Run `Injector.begin` or `end` on the loop. Without `is_async`, this never yields."""
        can_wait = is_async or not self._is_on_loop()

        async def work() -> None:
            async with worker.job.calls if can_wait else nullcontext():
                await phase(worker, step, can_wait=can_wait)

        if self._is_on_loop():
            await work()
        elif is_async:
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work(), self._loop))
        else:
            asyncio.run_coroutine_threadsafe(work(), self._loop).result()

    def _is_on_loop(self) -> bool:
        return asyncio._get_running_loop() is self._loop  # noqa: SLF001 - exported by asyncio


class _Suspension:
    """An awaitable that, unlike a coroutine, causes no warning if it is not awaited."""

    def __init__(self, suspend: Callable[[], Awaitable[None]] | None) -> None:
        self._suspend = suspend

    def __await__(self) -> Generator[Any]:
        if self._suspend is not None:
            yield from self._suspend().__await__()


def _proxy(fake: Any, name: str, wrap_method: Callable[[str, Any], Any]) -> object:  # noqa: ANN401 - any object
    """Return a proxy that passes each call of `fake` or of its attributes to `wrap_method`."""

    def nested(value: object, path: str) -> object:
        return value if _is_data(value) else _proxy(value, path, wrap_method)

    class Proxy:
        def __getattribute__(self, attribute: str) -> object:
            value = getattr(fake, attribute)
            return value if attribute.startswith("__") else nested(value, f"{name}.{attribute}")

        def __setattr__(self, attribute: str, value: object) -> None:
            setattr(fake, attribute, value)

        def __call__(self, /, *args: object, **kwargs: object) -> object:
            return wrap_method(name, fake)(*args, **kwargs)

        def __enter__(self) -> object:
            return nested(fake.__enter__(), name)

        async def __aenter__(self) -> object:
            return nested(await fake.__aenter__(), name)

    for special in _FORWARDED:
        if not inspect.isclass(fake) and hasattr(fake, special):
            setattr(Proxy, special, staticmethod(getattr(fake, special)))
    return wrap_method(name, fake) if inspect.isroutine(fake) else Proxy()


def _is_data(value: object) -> bool:
    """Return True for an exception class, an enum member or a value of the standard library."""
    if inspect.isclass(value):
        return issubclass(value, BaseException)
    if callable(value) or isinstance(value, ModuleType | SimpleNamespace):
        return False
    package = type(value).__module__.partition(".")[0]
    return package in sys.stdlib_module_names or isinstance(value, Enum)


async def _execute(method: partial[Any], *, is_async: bool) -> object:
    result = await method() if is_async else method()
    if inspect.iscoroutine(result):
        result.close()
        raise UsageError(
            f"a wrapped `def` returned the coroutine {result.__name__}: use `async def`"
        )
    return result


def _complete(work: Coroutine[Any, Any, object]) -> object:
    """Return the result of a coroutine that never yields."""
    try:
        work.send(None)
    except StopIteration as done:
        return done.value
    raise AssertionError("a blocking step yielded to the event loop")


def _make_error(kind: ErrorFactory) -> Exception:
    with suppress(TypeError):
        if isinstance(error := kind(_MESSAGE), Exception):
            return error
    raise UsageError(
        f"`unknown` and `refused` must be exception classes that accept a message, not {kind!r}. "
        "For another class, pass a function, as in `lambda message: BankError(503)`."
    )
