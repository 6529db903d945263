"""Selects the transactions of a filtered event stream, by user prefix, kind and token scope.

Each transaction is encoded once for all filtered streams. Each stream concatenates the encoded
transactions that match its filter.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from bitnexus.consensus.transaction import MAX_KIND_BYTES, MAX_USER_ID_BYTES
from bitnexus.node.api.problems import ProblemError, ProblemKind, fault_error, make_problem
from bitnexus.node.api.query import TextParam
from bitnexus.node.api.reply import encode_json
from bitnexus.node.api.serializers import history_item, time_text
from bitnexus.node.api.shapes import FilteredBlock
from bitnexus.node.outcomes import HistoryRow
from bitnexus.storage.index.recent import Place

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.consensus.block import Block
    from bitnexus.node.access import Users
    from bitnexus.node.api.request import ApiRequest

FILTER_PARAMETERS: Final = (
    TextParam(
        "user_prefix",
        "Only transactions of users whose id starts with this text. An empty prefix matches all"
        " users that the token may read",
    ),
    TextParam("kind", "Only transactions of this kind"),
)
EVENT_END: Final = b"]}\n\n"
"""The bytes that close the list of transactions, the JSON object and the event."""


class EncodedTransaction(NamedTuple):
    """One transaction as JSON, and the fields that filters compare."""

    user_id: str
    kind: str
    data: bytes


@dataclass(frozen=True, slots=True)
class TransactionFilter:
    """The conditions that a transaction must meet. A condition that is None matches everything."""

    user_prefix: str
    kind: str | None
    scope: Users | None

    def select(self, rows: Sequence[EncodedTransaction]) -> list[bytes]:
        """Return the JSON of the rows that match."""
        prefix, kind, scope = self.user_prefix, self.kind, self.scope
        return [
            row.data
            for row in rows
            if row.user_id.startswith(prefix)
            and (kind is None or row.kind == kind)
            and (scope is None or row.user_id in scope)
        ]


def read_filter(request: ApiRequest) -> TransactionFilter | None:
    """Return a request's event filter, or None if it is unfiltered. Raises ProblemError."""
    prefix, kind = request.query.text("user_prefix"), request.query.text("kind")
    if prefix is None and kind is None:
        if request.client.users is None:
            return None
        detail = (
            f"{request.client.name} is scoped to specific users and cannot stream whole blocks. "
            "Set kind or user_prefix (which may be empty). In Python, use filtered_events"
        )
        raise ProblemError(make_problem(ProblemKind.FORBIDDEN, detail))
    if request.query.choice("transactions") == "false":
        detail = "must be true if user_prefix or kind is set"
        raise fault_error(ProblemKind.INVALID_REQUEST, "query.transactions", detail)
    _check_text("user_prefix", prefix, 0, MAX_USER_ID_BYTES)
    _check_text("kind", kind, 1, MAX_KIND_BYTES)
    return TransactionFilter(prefix or "", kind, request.client.users)


def encode_start(block: Block) -> bytes:
    """Encode the start of a `FilteredBlock` event, up to its first transaction."""
    empty = FilteredBlock(
        index=block.index,
        hash=block.hash.hex(),
        timestamp=time_text(block.timestamp_us),
        transactions=[],
    )
    return (b"id: %d\ndata: %b\n\n" % (block.index, encode_json(empty))).removesuffix(EVENT_END)


def encode_rows(block: Block) -> list[EncodedTransaction]:
    """Encode each transaction of a block separately, so that streams can filter them."""
    items = (
        history_item(HistoryRow(Place(block.index, position), raw, block.timestamp_us))
        for position, raw in enumerate(block.transactions)
    )
    return [EncodedTransaction(item.user_id, item.kind, encode_json(item)) for item in items]


def _check_text(name: str, text: str | None, min_bytes: int, max_bytes: int) -> None:
    if text is not None and ("\0" in text or not min_bytes <= len(text.encode()) <= max_bytes):
        detail = f"must have {min_bytes} to {max_bytes} bytes and no NUL character"
        raise fault_error(ProblemKind.INVALID_REQUEST, f"query.{name}", detail)
