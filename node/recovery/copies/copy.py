"""The interface of a copy, and the results of comparing a copy with a chain.

A copy receives only committed blocks. Its content is untrusted, and any of its blocks may be lost.
"""

from collections.abc import AsyncGenerator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

import msgspec

from bitnexus.consensus.block import Block
from bitnexus.node.config import NodeConfig
from bitnexus.node.keys.chain_tokens import TokenRecord
from bitnexus.node.system.files.recovery_marker import COPY_SETTINGS


class Point(NamedTuple):
    """The index and the hash of a block."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which no caller needs
    hash: bytes


@dataclass(frozen=True, slots=True)
class Span:
    """A number of consecutive blocks, and the number of transactions in them."""

    blocks: int = 0
    transactions: int = 0
    tokens: Sequence[TokenRecord] = field(default=(), compare=False, repr=False)
    """The token records among the transactions. Only a repository's span lists them."""


class GapError(Exception):
    """A block of a copy is missing or damaged."""

    def __init__(self, index: int, what: str) -> None:
        super().__init__(f"block {index}: {what}")
        self.index = index
        self.what = what


class Copy(Protocol):
    """A store of one cluster's committed blocks."""

    errors: tuple[type[Exception], ...]
    """The errors that every method raises if the copy is unreadable or of another cluster."""

    async def end(self) -> Point | None:
        """Return the last block, or None if the copy is empty. A lost end has an empty hash."""
        ...

    async def point_near(self, index: int) -> Point | None:
        """Return the last readable block up to `index`, so that a gap hides no difference."""
        ...

    def blocks(self, first: int, last: int) -> AsyncGenerator[Block]:
        """Yield the blocks from `first` to `last`. Raises GapError."""
        ...

    async def span_from(self, first: int) -> Span:
        """Count the readable blocks from index `first` on."""
        ...


class Empty(msgspec.Struct, frozen=True, tag=True):
    """The copy has no block."""


class Contained(msgspec.Struct, frozen=True, tag=True):
    """The chain has every block of the copy."""

    end: Point


class Proof(msgspec.Struct, frozen=True):
    """A correctly signed block. The caller must check its parent and its sealer's membership."""

    hash: bytes
    previous_hash: bytes
    sealer: bytes


class Branch(msgspec.Struct, frozen=True, tag=True):
    """The blocks of a copy that the chain lacks, from index `first` to the unverified `end`."""

    first: int
    end: Point
    proof: Proof | None = None
    """Block `first`, unless it is unreadable or invalid, or begins another incarnation."""
    is_harmless: bool = False
    """True if the ledger is the same with and without the branch."""
    last_term: int = 0
    """The term of the last block, or of block `first` if the last block is unreadable."""


class Ahead(Branch, frozen=True):
    """The copy ends after the chain, and none of its readable blocks contradicts the chain."""


class Forked(Branch, frozen=True):
    """The copy and the chain have different blocks at index `first`."""


class Unreadable(msgspec.Struct, frozen=True, tag=True):
    """The copy cannot be compared."""

    reason: str


type Comparison = Empty | Contained | Ahead | Forked | Unreadable


def configured_copies(config: NodeConfig) -> dict[str, str]:
    """Return the location of each configured copy, by the name of its setting."""
    locations = {setting: getattr(config, setting) for setting in COPY_SETTINGS}
    return {setting: location for setting, location in locations.items() if location is not None}
