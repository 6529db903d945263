"""Validates the requests of a block, and divides them into the runs that are decided together.

Validation needs no state, so it works ahead of the decisions, on one slice of requests at a time.
Three short loops over a slice take a third less time than one long loop, because the processor
predicts the interpreter's branches better.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import Final

import msgspec

from bitnexus.consensus.accounts.groups import check_group, size_of
from bitnexus.consensus.accounts.operations import (
    PAYMENTS_FORMAT,
    Expire,
    Operation,
    required_format,
)
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.consensus.transaction import MAX_CHAIN_FORMAT

AHEAD_BYTES: Final = 8 << 10
"""The size of a slice, unless its first run is larger. This bounds the work that is done early."""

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


def runs_in(requests: Sequence[bytes], chain_format: int, check: Check) -> Iterator[Run]:
    """Yield the runs of consecutive requests, in order."""
    offsets = [0, *accumulate(map(len, requests))]
    checked = _Checked(requests, check)
    operations = checked.operations
    start = 0
    while start < len(requests):
        limit = max(start + 1, bisect_right(offsets, offsets[start] + AHEAD_BYTES) - 1)
        checked.extend_to(limit)
        runs: list[Run] = []
        while start < limit:
            first = operations[start]
            end = start + (1 if first is None else size_of(first))
            if end > limit:
                if runs:
                    break
                checked.extend_to(end)
            size_bytes = offsets[min(end, len(requests))] - offsets[start]
            try:
                members = checked.valid(start, end)
                _check_run(members, size_bytes, chain_format)
            except InvalidTransactionError as error:
                runs.append(Run(start, end, size_bytes, (), str(error)))
                start += 1
            else:
                runs.append(Run(start, end, size_bytes, members))
                start = end
        yield from runs


class _Checked:
    """The leading requests that have been validated, each exactly once."""

    def __init__(self, requests: Sequence[bytes], check: Check) -> None:
        self.operations: list[Operation | None] = []
        """None stands for an invalid request."""
        self._errors: dict[int, tuple[str, str]] = {}
        self._requests = requests
        self._check = check

    def extend_to(self, end: int) -> None:
        operations = self.operations
        for request in self._requests[len(operations) : end]:
            try:
                operations.append(self._check(request))
            except InvalidTransactionError as error:
                self._errors[len(operations)] = error.field, error.detail
                operations.append(None)

    def valid(self, start: int, end: int) -> list[Operation]:
        """Return the operations in a range, or raise the error of its first invalid request."""
        if self._errors:
            for position in range(start, end):
                if position in self._errors:
                    raise InvalidTransactionError(*self._errors[position])
        return self.operations[start:end]  # type: ignore[return-value]  # none is None


def _check_run(operations: Sequence[Operation], size_bytes: int, chain_format: int) -> None:
    """Raise InvalidTransactionError unless these valid operations can be decided together."""
    check_group(operations, size_bytes)
    if chain_format < MAX_CHAIN_FORMAT:
        for operation in operations:
            if required_format(operation) > chain_format:
                detail = f"needs a newer chain format than {chain_format}"
                raise InvalidTransactionError("operation", detail)
    terms = operations[0].terms
    if type(terms) is Expire and terms.date and chain_format >= PAYMENTS_FORMAT:
        raise InvalidTransactionError("date", "an expiry has no booking date of its own")
