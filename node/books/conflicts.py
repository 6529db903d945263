"""Explains how a request differs from the operation that is recorded with its id."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, Protocol

from msgspec.structs import asdict

from bitnexus.consensus.accounts.operations import (
    Open,
    Operation,
    TransferTerms,
    Update,
    decode_operation,
)
from bitnexus.consensus.accounts.results import Decision
from bitnexus.node.books.account_reads import AccountReader
from bitnexus.node.books.read_budget import ENTRY_BYTES, charge, search_budget
from bitnexus.node.keys.access import ApiClient
from bitnexus.node.member.build_outcome import CONFLICT_ADVICE
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.outcomes import LedgerError, Refusal, RefusalReason
from bitnexus.node.protocol.rights import Right
from bitnexus.storage.errors import DAMAGE_ERRORS
from bitnexus.storage.index.recent import id_of

_DECLINED_ADVICE: Final = (
    "That operation changed nothing, but its id stays used. Send this operation with a new id"
)
_GROUP: Final = "its group"
_REQUEST_NAMES: Final = {
    "group": _GROUP,
    "sets_floor": "floor",
    "sets_metadata": "metadata",
    "signers": "keys or threshold",
    "valid_until_us": "valid_until",
}
_UNSCOPED_FIELDS: Final = frozenset({_GROUP, "if_available", "if_version", "valid_until"})
"""The fields that a scoped token cannot read, although it may read the transfer."""


class Sent(Protocol):
    """An operation of a request, and the text from which its id is derived."""

    raw: bytes
    key: str | None
    text_id: str | None


class ConflictExplainer:
    """Explains the conflicts of one request. After its `ReadBudget`, it names only their ids."""

    def __init__(self, books: AccountReader, client: ApiClient) -> None:
        self._books = books
        self._client = client
        self._budget = search_budget()

    async def explain(self, refusal: Refusal, members: Sequence[Sent]) -> Refusal:
        """Explain the conflict of one operation or one group. Return other refusals unchanged."""
        if refusal.reason is not RefusalReason.CONFLICT:
            return refusal
        position = refusal.position
        if position is None:
            position = [id_of(one.raw) for one in members].index(refusal.id)
        first, fields = await self._compare(members[position])
        for other in range(position + 1, len(members)):
            if first is None or set(fields) - {_GROUP}:
                break
            # One changed member changes the group's digest in every member.
            decision, changed = await self._compare(members[other])
            if set(changed) - {_GROUP}:
                position, first, fields = other, decision, changed
        if len(fields) > 1 and _GROUP in fields:
            fields.remove(_GROUP)
        detail = _name(members[position])
        if len(members) > 1:
            detail += f" of operation {position} of the group"
        named = [one for one in members if one.key or one.text_id]
        if named and members[position] not in named:
            detail += f" with {_name(named[0])}"
        detail += " is already recorded with different content"
        if fields:
            detail += f" (it differs in {', '.join(fields)})"
        if first is None or first.reason is None:
            return replace(refusal, detail=f"{detail}. {CONFLICT_ADVICE}")
        detail += f", and was declined as {first.reason.value}"
        return replace(refusal, detail=f"{detail}. {_DECLINED_ADVICE}")

    async def _compare(self, sent: Sent) -> tuple[Decision | None, list[str]]:
        """Return the recorded decision and the differing fields, if the client may read them."""
        await charge(ENTRY_BYTES)
        if Right.READ not in self._client.may or self._budget.is_spent:
            return None, []
        scope = self._client.users
        with suppress(LedgerError, *DAMAGE_ERRORS):  # the conflict is final without this read
            first = await self._books.decisions.recorded(id_of(sent.raw))
            if first is not None and await self._books.transfers.is_visible(first.decision, scope):
                await charge(len(sent.raw))
                fields = _differences(first.decision.operation, decode_operation(sent.raw))
                hidden = () if scope is None else _UNSCOPED_FIELDS
                return first.decision, [name for name in fields if name not in hidden]
        return None, []


def _name(sent: Sent) -> str:
    if sent.key is not None:
        return f"the key {sent.key!r}"
    return f"the id {uuid_text(id_of(sent.raw)) if sent.text_id is None else repr(sent.text_id)}"


def _differences(first: Operation, second: Operation) -> list[str]:
    if type(first.terms) is not type(second.terms):
        return ["the kind of operation"]
    old, new = _fields(first), _fields(second)
    if old.keys() != new.keys():  # only one of two transfers has a `from` and a `to`
        old["postings"] = None
        new["postings"] = ()
    names = (name for name in old if name in new and old[name] != new[name])
    return sorted({_REQUEST_NAMES.get(name, name) for name in names})


def _fields(operation: Operation) -> dict[str, object]:
    terms = operation.terms
    fields = asdict(terms.options) | asdict(terms) | {"metadata": bytes(operation.payload)}
    del fields["options"], fields["draw"]
    if isinstance(terms, Open | Update):
        fields["account"] = operation.user_id
    elif (draw := terms.options.draw) is not None:
        fields |= {"sources": draw.sources, "to": draw.target, "currency": draw.currency}
        fields["amount"] = {draw.at_least, draw.up_to}
    elif isinstance(terms, TransferTerms):
        match terms.postings:
            case debit, credit if debit.amount.startswith("-"):
                del fields["postings"]
                fields |= {"from": debit.account, "to": credit.account}
                fields |= {"amount": {credit.amount}, "currency": credit.currency}
    return fields
