"""Checks that the chain's format can hold a request."""

from collections.abc import Sequence
from typing import Protocol

from bitnexus.consensus.accounts.operations import (
    ACCOUNTS_FORMAT,
    PAYMENTS_FORMAT,
    decode_operation,
    required_format,
)
from bitnexus.consensus.decisions import OPERATION_MARK


class _Node(Protocol):
    """The members of `Node` that this module uses."""

    @property
    def chain_format(self) -> int: ...

    async def require_format(self, wanted: int, *, timeout_s: float) -> None: ...


async def require_format_of(node: _Node, raws: Sequence[bytes], *, timeout_s: float) -> None:
    """Raise ChainFormatError unless the chain can hold some transactions."""
    if node.chain_format >= PAYMENTS_FORMAT:
        return
    operations = [decode_operation(raw) for raw in raws if raw.startswith(OPERATION_MARK)]
    needed = max(map(required_format, operations), default=ACCOUNTS_FORMAT)
    await node.require_format(needed, timeout_s=timeout_s)
