"""Counts the bytes that a read decodes and returns, to pace the read and to end its page.

The count of decoded bytes belongs to the running task. A page is therefore charged for every
decision that is read on its behalf, such as the original of a follow-up.
"""

import asyncio
from contextvars import ContextVar
from math import inf
from time import monotonic
from typing import Any, Final

import msgspec

from bitnexus.node.protocol.account_types import encode_exact

STEP_BYTES: Final = 16 << 10
"""The bytes to decode per event-loop iteration, which takes about a millisecond."""
STEP_S: Final = 0.005
"""A step also ends after this time, because each index lookup can wait for the disk."""
RETURNED_BYTES: Final = 4 << 20
"""A page ends with the item that brings its JSON above this size."""
SEARCHED_BYTES: Final = 2 << 20
"""A search for transfers or holds ends its page after reading about this much."""
ENTRY_BYTES: Final = 300
"""The charge for the fixed cost of reading one entry."""

type Encoded = list[Any]
"""Items as `msgspec.Raw` JSON, which take the place of their structs in a response."""

_READ_BYTES: Final = ContextVar("read_bytes", default=0)
_STEP_END_S: Final[ContextVar[float | None]] = ContextVar("step_end_s", default=None)


async def charge(size_bytes: int) -> None:
    """Count bytes that the task is about to decode. Yield to the event loop after each step."""
    before, end_s = _READ_BYTES.get(), _STEP_END_S.get()
    _READ_BYTES.set(before + size_bytes)
    is_late = end_s is not None and monotonic() > end_s
    if has_ended := is_late or before % STEP_BYTES + size_bytes >= STEP_BYTES:
        await asyncio.sleep(0)
    if has_ended or end_s is None:
        _STEP_END_S.set(monotonic() + STEP_S)


def charge_decoded(size_bytes: int) -> None:
    """Count bytes that the task has decoded. If they end a step, the next `charge` yields."""
    before = _READ_BYTES.get()
    _READ_BYTES.set(before + size_bytes)
    if before % STEP_BYTES + size_bytes >= STEP_BYTES:
        _STEP_END_S.set(-inf)


def charged_bytes() -> int:
    """Return the sum of the running task's charges."""
    return _READ_BYTES.get()


def refund_to(earlier_bytes: int) -> None:
    """Return to an earlier `charged_bytes`, after reading ahead what a page may not use."""
    _READ_BYTES.set(earlier_bytes)


def encoded(item: object) -> msgspec.Raw:
    """Encode a list item immediately, because 64 kB of JSON can take 4.5 MB as objects."""
    return msgspec.Raw(encode_exact(item))


class ReadBudget:
    """The bytes that the running task may read from now on, and may return in one response."""

    def __init__(self, read_bytes: int) -> None:
        self._end = _READ_BYTES.get() + read_bytes
        self._returned_bytes = 0

    @property
    def is_spent(self) -> bool:
        """True if the response must not get another item."""
        return self.is_spent_after(0)

    def is_spent_after(self, size_bytes: int) -> bool:
        """Return the value that `is_spent` will have after a charge of `size_bytes`."""
        return _READ_BYTES.get() + size_bytes > self._end or self._returned_bytes > RETURNED_BYTES

    @property
    def excess_bytes(self) -> int:
        """The bytes that the task has read beyond the budget. Negative if some are left."""
        return _READ_BYTES.get() - self._end

    def encode(self, item: object) -> Any:  # noqa: ANN401 - takes the item's place in a response
        """Return an item of the response as `msgspec.Raw` JSON, and count its size."""
        json = encode_exact(item)
        self._returned_bytes += len(json)
        return msgspec.Raw(json)


def search_budget() -> ReadBudget:
    """Return the budget for one page of a search."""
    return ReadBudget(SEARCHED_BYTES)
