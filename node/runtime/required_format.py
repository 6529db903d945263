"""Switches the chain to the format that a request needs, and to no newer format."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Protocol

from bitnexus.consensus.accounts.operations import (
    ACCOUNTS_FORMAT,
    MIN_POSTINGS,
    PAYMENTS_FORMAT,
    Capture,
    TransferTerms,
    decode_operation,
    required_format,
)
from bitnexus.consensus.accounts.signatures import maybe_signed, verify_signatures
from bitnexus.consensus.decisions import OPERATION_MARK
from bitnexus.node.protocol.outcomes import ChainFormatError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.consensus.accounts.operations import Operation
    from bitnexus.node.books.account_reads import AccountReader


class _Node(Protocol):
    """The members of `Node` that this module uses."""

    cluster_id: bytes

    @property
    def books(self) -> AccountReader: ...

    @property
    def chain_format(self) -> int: ...

    async def read_barrier(self, *, timeout_s: float) -> int: ...

    async def require_format(self, wanted: int, *, may_switch: bool, timeout_s: float) -> None: ...


async def require_format_of(
    node: _Node, raws: Sequence[bytes], *, may_switch: bool, timeout_s: float
) -> None:
    """Wait until the chain can hold some transactions, and request the switch if allowed.

    A capture of an amount of a hold with several payers is valid in format 2, which declines it.
    It switches the chain if possible, and is otherwise decided in format 2.

    Raises:
        InvalidTransactionError: a signature is invalid. An invalid request switches nothing.
        ChainFormatError: the chain has an older format, and was not switched.
    """
    if node.chain_format >= PAYMENTS_FORMAT:
        return
    operations = [decode_operation(raw) for raw in raws if raw.startswith(OPERATION_MARK)]
    wanted = needed = max(map(required_format, operations), default=ACCOUNTS_FORMAT)
    if may_switch and needed < PAYMENTS_FORMAT and await _divides(node, operations, timeout_s):
        wanted = PAYMENTS_FORMAT
    if node.chain_format >= wanted:
        return
    for raw in maybe_signed(raws):
        verify_signatures(node.cluster_id, raw)
        await asyncio.sleep(0)
    try:
        await node.require_format(wanted, may_switch=may_switch, timeout_s=timeout_s)
    except ChainFormatError:
        if node.chain_format < needed:
            raise


async def _divides(node: _Node, operations: list[Operation], timeout_s: float) -> bool:
    """Return True if a new capture takes an amount from a hold that only format 3 can divide."""
    requested = {one.id: one.terms for one in operations}
    for operation in operations:
        terms = operation.terms
        if not isinstance(terms, Capture) or terms.amount is None:
            continue
        hold = requested.get(terms.original)
        if hold is None:
            if (found := await node.books.decisions.recorded(terms.original)) is None:
                await node.read_barrier(timeout_s=timeout_s)
                found = await node.books.decisions.recorded(terms.original)
            hold = (
                None if found is None or found.decision.reason else found.decision.operation.terms
            )
        if (
            isinstance(hold, TransferTerms)
            and hold.hold_s is not None
            and len(hold.postings) > MIN_POSTINGS
            and len({one.account for one in hold.postings if one.amount[0] != "-"}) == 1
            and await node.books.decisions.recorded(operation.id)
            is None  # a retry keeps its outcome
        ):
            return True
    return False
