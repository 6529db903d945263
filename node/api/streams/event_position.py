"""Parses the start position of an event stream, and checks that it belongs to this chain.

After a restore from backup, a subscriber may have received blocks that the chain no longer has.
Continuing from its position would skip the blocks that replace them.
"""

import re
from dataclasses import dataclass
from typing import Final

from bitnexus.node.api.messages.problems import ProblemError, ProblemKind, fault_error, make_problem
from bitnexus.node.api.messages.query import IntParam, TextParam
from bitnexus.node.api.messages.request import ApiRequest
from bitnexus.node.runtime.node import Node

LAST_EVENT_ID: Final = "Last-Event-ID"
_MAX_INDEX: Final = (1 << 63) - 1
_MAX_DIGITS: Final = 19
_HASH: Final = re.compile(r"[0-9a-fA-F]{64}")
POSITION_PARAMETERS: Final = (
    IntParam("from", 0, _MAX_INDEX, None, "The first block to send. Defaults to the next block"),
    TextParam("previous_hash", "The hex hash of the block before `from`. A mismatch returns 410"),
)


@dataclass(frozen=True, slots=True)
class StreamPosition:
    """The first block to send, and optionally the hash that an earlier block must have."""

    first: int
    known_index: int = -1
    known_hash: bytes | None = None

    @property
    def last_seen(self) -> int:
        """The highest index that the subscriber claims to have received."""
        return max(self.first - 1, self.known_index)

    async def verify(self, node: Node, *, is_current: bool) -> bool:
        """Return True if the position is in the chain, or False if this node may be behind.

        `is_current` means that the node has applied everything that was committed when the request
        arrived. Raises ProblemError if the position is not in the chain.
        """
        if self.last_seen > node.applied_index:
            if not is_current:
                return False
            raise _lost(
                f"the subscription resumes after block {self.last_seen}, "
                f"but the chain ends at block {node.applied_index}"
            )
        if self.known_hash is not None:
            actual = (await node.block(self.known_index)).hash
            if actual != self.known_hash:
                raise _lost(
                    f"block {self.known_index} has hash {actual.hex()}, not {self.known_hash.hex()}"
                )
        return True


def read_position(request: ApiRequest, *, last_index: int) -> StreamPosition:
    """Parse a stream's start position, by default `last_index + 1`. Raises ProblemError."""
    start = request.query.optional_integer("from")
    first = last_index + 1 if start is None else start
    name = LAST_EVENT_ID.lower().encode("ascii")
    if given := [value for key, value in request.headers if key == name]:
        # A browser reconnects to the original URL and adds this header.
        first = _read_index(given) + 1
    previous_hash = request.query.text("previous_hash")
    if previous_hash is None:
        return StreamPosition(first)
    if not start or not _HASH.fullmatch(previous_hash):
        detail = "must be 64 hex digits, and requires `from` to be at least 1"
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.previous_hash", detail)
    return StreamPosition(first, start - 1, bytes.fromhex(previous_hash))


def _read_index(given: list[bytes]) -> int:
    text = given[0]
    is_index = len(given) == 1 and text.isdigit() and len(text) <= _MAX_DIGITS
    if not is_index or int(text) >= _MAX_INDEX:
        detail = "must be a single block index"
        raise fault_error(ProblemKind.INVALID_REQUEST, f"header.{LAST_EVENT_ID}", detail)
    return int(text)


def _lost(cause: str) -> ProblemError:
    detail = (
        f"{cause}. The ledger was restored from a backup, or the position belongs to another "
        "ledger. Resume from an earlier block"
    )
    return ProblemError(make_problem(ProblemKind.POSITION_LOST, detail))
