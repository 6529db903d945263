"""The steps of a job outside the ledger: the calls of a wrapped fake, and the points.

They pass through `Injector.begin` and `Injector.end`, as ledger calls do. A fake's method runs
between the two, in the caller's thread.
"""

from __future__ import annotations

import asyncio
import inspect
from contextlib import nullcontext, suppress
from functools import partial, update_wrapper
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from bitnexus.node.client.errors import UsageError
from bitnexus.node.testing.choices import EXECUTED, Fault
from bitnexus.node.testing.faults import is_in_fake
from bitnexus.node.testing.story import Step, format_arguments, format_value

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Generator

    from bitnexus.node.testing.faults import Injector, Worker

__tracebackhide__ = True
ErrorFactory: TypeAlias = "Callable[..., Exception]"
_MESSAGE: Final = "`explore` injected this fault"


class Services:
    """Passes steps from any thread or event loop to the injector on the ledger's loop."""

    def __init__(
        self,
        injector: Injector,
        loop: asyncio.AbstractEventLoop,
        block: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        """`block` runs a coroutine on `loop`, and blocks the calling thread until it ends."""
        self._injector = injector
        self._loop = loop
        self._block = block

    def point(self, name: str) -> Awaitable[None]:
        """Let the worker crash or be suspended. On the ledger's loop, only `await` can suspend."""
        if (worker := self._injector.current_worker()) is None:
            return _Suspension(None)
        step = Step(worker.job.number, worker.calling_line(depth=2), name, is_point=True)
        _complete(self._pass(self._injector.begin, worker, step, is_async=False))
        _complete(self._pass(self._injector.end, worker, step, is_async=False))
        if not self._is_on_loop():
            return _Suspension(None)
        return _Suspension(lambda: self._pass(self._injector.end, worker, step, is_async=True))

    def wrap(self, fake: object, unknown: ErrorFactory, refused: ErrorFactory) -> object:
        """Return a proxy whose methods have faults. Raises UsageError."""
        for kind in (unknown, refused):
            _make_error(kind)

        owner = getattr(fake, "__name__", type(fake).__name__)
        wrap_method = partial(self._wrap_method, unknown, refused)

        class Proxy:
            def __getattr__(self, name: str) -> object:
                value = getattr(fake, name)
                is_method = callable(value) and not inspect.isclass(value)
                return wrap_method(f"{owner}.{name}", value) if is_method else value

            def __setattr__(self, name: str, value: object) -> None:
                setattr(fake, name, value)

        return wrap_method(owner, fake) if inspect.isroutine(fake) else Proxy()

    def _wrap_method(
        self, unknown: ErrorFactory, refused: ErrorFactory, name: str, method: Callable[..., Any]
    ) -> Callable[..., Any]:
        is_async = inspect.iscoroutinefunction(method)

        async def end(worker: Worker, step: Step) -> None:
            await self._pass(self._injector.end, worker, step, is_async=is_async)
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
            await self._pass(self._injector.begin, worker, step, is_async=is_async)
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

    async def _pass(
        self,
        half: Callable[..., Coroutine[Any, Any, None]],
        worker: Worker,
        step: Step,
        *,
        is_async: bool,
    ) -> None:
        """Run one half of a step on the loop. Without `is_async`, this coroutine never yields."""
        can_wait = is_async or not self._is_on_loop()

        async def work() -> None:
            async with worker.job.calls if can_wait else nullcontext():
                await half(worker, step, can_wait=can_wait)

        if self._is_on_loop():
            await work()
        elif is_async:
            await asyncio.to_thread(self._block, work())
        else:
            self._block(work())

    def _is_on_loop(self) -> bool:
        return asyncio._get_running_loop() is self._loop  # noqa: SLF001 - exported by asyncio


class _Suspension:
    """An awaitable that, unlike a coroutine, causes no warning if it is not awaited."""

    def __init__(self, suspend: Callable[[], Awaitable[None]] | None) -> None:
        self._suspend = suspend

    def __await__(self) -> Generator[Any, None, None]:
        if self._suspend is not None:
            yield from self._suspend().__await__()


async def _execute(method: partial[Any], *, is_async: bool) -> object:
    token = is_in_fake.set(True)
    try:
        result = await method() if is_async else method()
    finally:
        is_in_fake.reset(token)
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
    for arguments in ([_MESSAGE], []):
        with suppress(TypeError):
            if isinstance(error := kind(*arguments), Exception):
                return error
    raise UsageError(
        "`unknown` and `refused` must be exception classes, or functions that return an "
        f"exception, and must accept a message or no argument, unlike {kind!r}"
    )
