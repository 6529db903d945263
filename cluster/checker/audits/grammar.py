"""Draws inputs from docs/reference/spec/formats.md, without using the node's rules.

Each choice lists values at the limits that the format allows, and values just beyond them. A draft
has at most one invalid choice, its *flaw*, so no other check can hide a missing check. A node must
accept exactly the drafts without a flaw.
"""

# ruff: noqa: ANN401 - an invalid value can have any type

from collections import Counter
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, ClassVar, Final

from msgspec import msgpack

FLAW_RATE: Final = 0.2
YEAR_10000_US: Final = 253_402_300_800_000_000

encode: Final = msgpack.Encoder(order="sorted").encode


class Grammar:
    """The choices of a series of drafts."""

    rejection: ClassVar[type[Exception] | tuple[type[Exception], ...]] = ()
    """The exceptions with which the node's code may reject a draft."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.flaw: str | None = None
        self._flaws: Counter[str] = Counter()

    def begin(self) -> None:
        """Begin the next draft."""
        self.flaw = None

    def pick(self, name: str, valid: Sequence[Any], invalid: Sequence[Any]) -> Any:
        """Return a valid value, or the draft's flaw. A frequent choice soon stops being flawed."""
        is_due = self.flaw is None and self._flaws[name] < len(invalid)
        if not is_due or self.random.random() >= FLAW_RATE:
            return self.random.choice(valid)
        self._flaws[name] += 1
        value = self.random.choice(invalid)
        self.flaw = f"{name}: {value!a:.80}"
        return value

    def has_flaw(self, name: str) -> bool:
        return bool(self.pick(name, (False,), (True,)))

    def maybe(self, draw: Callable[[], Any]) -> Any:
        return None if self.random.randrange(3) else draw()

    def expect[T](self, name: str, accept: Callable[[], T]) -> T | None:
        """Return the result of `accept`, which must be true exactly if the draft has no flaw."""
        try:
            result = accept()
        except self.rejection as error:
            if self.flaw:
                return None
            raise AssertionError(f"{name} is valid, but is rejected: {error}") from error
        assert self.flaw or result, f"{name} is valid, but is rejected"
        assert not (self.flaw and result), f"{name} is accepted despite its flaw ({self.flaw})"
        return result
