"""Selects the transactions of a filtered event stream, by user prefix, kind and token scope.

Each transaction is encoded once for all filtered streams. Each stream concatenates the encoded
transactions that match its filter. Only a scoped stream encodes a decision again, to omit its
author and the balances outside its scope.
"""

from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec import UNSET, UnsetType
from msgspec.structs import asdict, replace

from bitnexus.consensus.accounts.operations import FollowUp, LockPeriod
from bitnexus.consensus.accounts.results import count_plain, decisions_in
from bitnexus.consensus.block import Block
from bitnexus.consensus.transaction import (
    CLUSTER_USER_ID,
    MAX_KIND_BYTES,
    MAX_USER_ID_BYTES,
    TOKEN_KIND,
)
from bitnexus.node.api.decoding.idempotency_key import CLAIM_RECORD
from bitnexus.node.api.messages.problems import ProblemError, ProblemKind, fault_error, make_problem
from bitnexus.node.api.messages.query import TextParam
from bitnexus.node.api.messages.reply import encode_json
from bitnexus.node.api.messages.request import ApiRequest
from bitnexus.node.api.messages.serializers import decision_item, history_item, time_text
from bitnexus.node.books.account_reads import AccountReader
from bitnexus.node.books.account_views import Recorded, group_place, kind_shown, signers_of
from bitnexus.node.books.decision_sets import DecisionSet, decided_positions
from bitnexus.node.keys.access import Users
from bitnexus.node.protocol.account_types import Account, GroupPlace, encode_exact
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.outcomes import HistoryRow
from bitnexus.node.protocol.shapes import FilteredBlock
from bitnexus.storage.index.recent import Place

type BlockRows = AsyncIterator[tuple[Place, Recorded, DecisionSet]]
"""The decisions of several blocks, in the order of the chain."""

FILTER_PARAMETERS: Final = (
    TextParam(
        "user_prefix",
        "Only records of users, and transfers of accounts, whose name starts with this text. An"
        " empty prefix matches all that the token may read",
    ),
    TextParam("kind", "Only records and transfers of this kind"),
)
EVENT_END: Final = b"]}\n\n"
"""The bytes that close the last list, the JSON object and the event."""
_DECISION_LISTS: Final = ("transfers", "accounts", "locks")
_OWN_RECORDS: Final = frozenset({(CLUSTER_USER_ID, TOKEN_KIND), CLAIM_RECORD})
"""These records are no application's data. Only a stream whose prefix is their user gets them."""
_MAX_SEARCHES: Final = 64
"""A block's bytes are not searched for the patterns of a larger scope."""


class ChangedAccount(Account, frozen=True, kw_only=True):
    """An account, and the operation that has opened or updated it."""

    id: str
    kind: str
    position: int
    group: GroupPlace | UnsetType = UNSET


class EncodedTransaction(NamedTuple):
    """One plain record as JSON, and the fields that filters compare."""

    user_id: str
    kind: str
    data: bytes
    scoped_data: bytes
    """`data` without the author."""


class EncodedDecision(NamedTuple):
    """One transfer, changed account or period lock as JSON, and the fields that filters compare."""

    parties: list[str]
    kind: str
    field: str
    data: bytes
    recorded: Recorded
    cause_parties: list[str]
    """The parties of the member that has caused `group_declined`."""


@dataclass(frozen=True, slots=True)
class TransactionFilter:
    """The conditions that a transaction must meet. Each matches any of its `Query.readings`."""

    user_prefixes: tuple[str, ...]
    kinds: tuple[str, ...]
    scope: Users | None

    def select(
        self, rows: Sequence[EncodedTransaction], decisions: Sequence[EncodedDecision]
    ) -> Iterator[bytes]:
        """Yield the JSON of the matches with their separators, to follow `encode_start`."""
        prefixes, kinds, scope = self.user_prefixes, self.kinds, self.scope
        separator = b""
        for row in rows:
            if (
                row.user_id.startswith(prefixes)
                and (not kinds or row.kind in kinds)
                and (scope is None or row.user_id in scope)
                and (row.user_id in prefixes or (row.user_id, row.kind) not in _OWN_RECORDS)
            ):
                yield separator + (row.data if scope is None else row.scoped_data)
                separator = b","
        matches = [one for one in decisions if self._matches(one)]
        for field in _DECISION_LISTS:
            separator = b'],"%b":[' % field.encode()
            for one in matches:
                if one.field == field:
                    yield separator + (one.data if scope is None else _scoped(one, scope))
                    separator = b","

    def candidates(self, blocks: Sequence[Block]) -> list[Block]:
        """Return the blocks without those that certainly have no match.

        Names are stored as UTF-8, so a block contains the bytes of its parties' names. The
        exceptions are locks, and follow-ups whose parties are those of their original.
        """
        kept, unrelated = [], set[bytes]()
        for block in blocks:
            if self._is_named(b"".join(block.transactions)):
                kept.append(block)
                continue
            for _, decision in decisions_in(block.transactions):
                terms = decision.operation.terms
                if isinstance(terms, LockPeriod) or (
                    isinstance(terms, FollowUp)
                    and terms.original not in unrelated
                    and (decision.reason or decision.itemized is not None or not decision.postings)
                ):
                    kept.append(block)
                    break
                unrelated.add(decision.operation.id)
        return kept

    def _is_named(self, body: bytes) -> bool:
        scope = self.scope
        return any(prefix.encode() in body for prefix in self.user_prefixes) and (
            scope is None
            or len(scope.ids) + len(scope.prefixes) > _MAX_SEARCHES
            or any(name.encode() in body for name in (*scope.ids, *scope.prefixes))
        )

    def _matches(self, decision: EncodedDecision) -> bool:
        if self.kinds and decision.kind not in self.kinds:
            return False
        if decision.field == "locks":  # a period lock concerns every account
            return True
        if not decision.parties:  # a declined follow-up of an unknown transfer names no account
            return self.scope is None and "" in self.user_prefixes
        return any(
            name.startswith(self.user_prefixes) and (self.scope is None or name in self.scope)
            for name in decision.parties
        )


def _scoped(decision: EncodedDecision, scope: Users) -> bytes:
    recorded = decision.recorded
    if recorded.group_cause and not any(name in scope for name in decision.cause_parties):
        recorded = replace(recorded, group_cause=None)
    return _encode_item(decision_item(recorded, scope).value, recorded)


def _encode_item(value: object, recorded: Recorded) -> bytes:
    """Encode a transfer, or an account together with the operation that changed it."""
    if isinstance(value, Account):
        value = ChangedAccount(
            **asdict(value),
            id=uuid_text(recorded.receipt.id),
            kind=kind_shown(recorded.decision),
            position=recorded.receipt.position,
            group=group_place(recorded.decision),
        )
    return encode_exact(value)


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
    prefixes = request.query.readings("user_prefix") or ("",)
    return TransactionFilter(prefixes, request.query.readings("kind"), request.client.users)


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
    """Encode each accepted record of a block separately, so that streams can filter them."""
    plain = block.transactions[: count_plain(block.transactions)]
    records = [(position, raw, (), None) for position, raw in enumerate(plain)] + [
        (position, raw, tuple(signers_of(decision)), decision.author)
        for position, decision in decisions_in(block.transactions)
        if (raw := decision.record) is not None
    ]
    rows = []
    for position, raw, signers, author in records:
        row = HistoryRow(Place(block.index, position), raw, block.timestamp_us, signers, author)
        item = history_item(row, with_author=True)
        data = encode_json(item)
        scoped_data = data if author is None else encode_json(history_item(row))
        rows.append(EncodedTransaction(item.user_id, item.kind, data, scoped_data))
    return rows


async def encode_decisions(
    block: Block, books: AccountReader, decided: BlockRows
) -> list[EncodedDecision]:
    """Encode a block's transfers, changed accounts and locks, which are next in `decided`."""
    decisions = []
    for _ in decided_positions(block):
        _place, row, related = await anext(decided)
        recorded = await related.with_original(row, in_page=False)
        field, value = decision_item(recorded, scope=None)
        if field in _DECISION_LISTS:
            parties, kind = (
                await books.transfers.parties(recorded.decision, related),
                kind_shown(recorded.decision),
            )
            text = _encode_item(value, recorded)
            cause = recorded.group_cause
            cause_parties = [] if cause is None else await books.transfers.parties(cause, related)
            decisions.append(EncodedDecision(parties, kind, field, text, recorded, cause_parties))
    return decisions


def _check_text(name: str, text: str | None, min_bytes: int, max_bytes: int) -> None:
    if text is not None and ("\0" in text or not min_bytes <= len(text.encode()) <= max_bytes):
        detail = f"must have {min_bytes} to {max_bytes} bytes and no NUL character"
        raise fault_error(ProblemKind.INVALID_REQUEST, f"query.{name}", detail)
