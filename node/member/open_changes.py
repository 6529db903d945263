"""Changes of the members that this member sealed and that are not committed yet.

Relies on blocks being applied in order.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from bitnexus.consensus.block import Block


class OpenChanges:
    """The callers that wait until their change is committed or lost."""

    def __init__(self) -> None:
        """Starts empty."""
        self._open: list[tuple[Block, Callable[[bool], None]]] = []

    def add(self, block: Block, on_settled: Callable[[bool], None]) -> None:
        """`on_settled` hears once whether `block` is in the chain for good."""
        self._open.append((block, on_settled))

    def settle(self, applied: Block) -> None:
        """Takes the next applied block: a change in another block of that index is lost."""
        settled = [waiting for waiting in self._open if waiting[0].index <= applied.index]
        if settled:
            self._open = [waiting for waiting in self._open if waiting not in settled]
        for block, on_settled in settled:
            on_settled(block.hash == applied.hash)
