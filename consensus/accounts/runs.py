"""Validates the requests of a block, and divides them into the runs that are decided together.

Validation needs no state, so it works ahead of the decisions, on one slice of requests at a time.
Two short loops take less time than one long loop, because the processor predicts the interpreter's
branches better. The objects of a slice stay in the processor's cache, unlike those of a block.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

import msgspec
from msgspec.structs import replace

from bitnexus.consensus.accounts.groups import check_group
from bitnexus.consensus.accounts.operations import (
    PAYMENTS_FORMAT,
    Expire,
    Operation,
    required_format,
)
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.consensus.transaction import MAX_CHAIN_FORMAT

AHEAD_BYTES: Final = 8 << 10
"""The size of a slice, unless it has only one request. This bounds the work that is done early."""

type Check = Callable[[bytes], Operation]
"""Decodes a request. Raises InvalidTransactionError."""


class Run(msgspec.Struct, frozen=True, gc=False):
    """One operation or all members of a group, at the positions from `start` to before `end`.

    An invalid run has an `error` and no operations. The next run then starts at its second request.
    `end` exceeds the number of requests if they lack the end of a group.
    """

    start: int
    end: int
    size_bytes: int
    operations: Sequence[Operation]
    error: str | None = None


def runs_in(requests: Iterable[bytes], chain_format: int, check: Check) -> Iterator[Run]:
    """Yield the runs of consecutive requests, in order. Each request is validated exactly once."""
    slices = _checked_slices(requests, check)
    ahead: deque[Run] = deque()
    for singles in slices:
        ahead += singles
        runs: list[Run] = []
        while ahead:
            run = ahead.popleft()
            if run.operations and (slot := run.operations[0].terms.options.group) is not None:
                size = 1 if slot.position else slot.size
                if len(ahead) < size - 1:  # the next slice must wait for the earlier runs
                    yield from runs
                    runs = []
                while len(ahead) < size - 1 and (more := next(slices, None)):
                    ahead += more
                run = _group([run, *islice(ahead, size - 1)], size)
            if run.operations and (error := _format_error(run.operations, chain_format)):
                run = replace(run, operations=(), error=str(error))
            if len(run.operations) > 1:
                for _ in run.operations[1:]:
                    ahead.popleft()
            runs.append(run)
        yield from runs


def _checked_slices(requests: Iterable[bytes], check: Check) -> Iterator[list[Run]]:
    """Validate a slice at a time, and yield each of its requests as a run of one."""
    position = 0
    for part in _slices(requests):
        singles = []
        for request in part:
            try:
                singles.append(Run(position, position + 1, len(request), (check(request),)))
            except InvalidTransactionError as error:
                singles.append(Run(position, position + 1, len(request), (), str(error)))
            position += 1
        yield singles


def _slices(requests: Iterable[bytes]) -> Iterator[list[bytes]]:
    part: list[bytes] = []
    size_bytes = 0
    for request in requests:
        size_bytes += len(request)
        if size_bytes > AHEAD_BYTES and part:
            yield part
            part = []
            size_bytes = len(request)
        part.append(request)
    yield part


def _group(singles: Sequence[Run], size: int) -> Run:
    """Join the requests that must be the members of a group of this size."""
    start = singles[0].start
    size_bytes = 0
    members: list[Operation] = []
    error = None
    for single in singles:
        size_bytes += single.size_bytes
        members += single.operations
        error = error or single.error
    if error is None:
        try:
            check_group(members, size_bytes)
        except InvalidTransactionError as invalid:
            error = str(invalid)
    return Run(start, start + size, size_bytes, () if error else members, error)


def _format_error(
    operations: Sequence[Operation], chain_format: int
) -> InvalidTransactionError | None:
    """Return the reason why a chain format cannot hold a run, or None."""
    if chain_format < MAX_CHAIN_FORMAT:
        for operation in operations:
            if required_format(operation) > chain_format:
                detail = f"needs a newer chain format than {chain_format}"
                return InvalidTransactionError("operation", detail)
    terms = operations[0].terms
    if type(terms) is Expire and terms.date and chain_format >= PAYMENTS_FORMAT:
        return InvalidTransactionError("date", "an expiry has no booking date of its own")
    return None
