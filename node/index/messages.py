"""The messages between a node and its index process. The node first sends the index's secret."""

from typing import Literal

import msgspec

from bitnexus.storage.chain.derived import Row

type Event = Literal["applied", "full", "waits", "mistaken", "damaged"]


class IndexRequest(msgspec.Struct):
    """Index the blocks up to `target`, which are committed and saved.

    `sums` are checksums of the next bodies that the node has verified and holds in memory, so the
    child need not hash them. Their key is random, so a matching body cannot be forged.
    """

    target: int
    sums: list[int]


class Progress(msgspec.Struct, tag=True):
    """The blocks up to `index` are indexed. `applied` is sent at startup and after each commit.

    Indexing has stopped if the disk is `full`, if it `waits` for a damaged block, or if the chain
    violates a rule (`mistaken`). With `damaged`, `index` is an unreadable block instead.
    """

    event: Event
    index: int
    reason: str


class RowRepair(msgspec.Struct, tag=True):
    """The correct content of a damaged derived row."""

    row: Row


class Scrubbed(msgspec.Struct, tag=True):
    """The scrubber's progress, and the Unix time at which it last completed a pass."""

    next_index: int
    checked: int
    passes: int
    completed_s: int


Report = Progress | RowRepair | Scrubbed
