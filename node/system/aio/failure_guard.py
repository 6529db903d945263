"""Catches unexpected exceptions in event-loop callbacks.

Without a guard, asyncio logs the exception and continues with a half-handled message.
"""

from collections.abc import Callable
from types import TracebackType
from typing import Self


class Guard:
    """A context manager that suppresses any `Exception` and passes it to `on_failure`."""

    __slots__ = ("_on_failure",)

    def __init__(self, on_failure: Callable[[Exception], None]) -> None:
        self._on_failure = on_failure

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool:
        if not isinstance(error, Exception):
            return False
        self._on_failure(error)
        return True


class FailureGuard(Guard):
    """A guard for fatal errors. After the first exception, `run` does nothing."""

    __slots__ = ("failed",)

    def __init__(self, on_failure: Callable[[BaseException], None]) -> None:
        def fail(error: Exception) -> None:
            self.failed = True
            on_failure(error)

        super().__init__(fail)
        self.failed = False

    def run(self, function: Callable[[], None]) -> None:
        """Call `function`, unless an earlier call failed."""
        if not self.failed:
            with self:
                function()
