"""Converts JSON values to canonical transactions, and reports each invalid value.

This module also accepts the output of the ledger's commands: exports, blocks, histories and
batches. It uses the HTTP API's decoder, so it rejects exactly the input that a node would reject.
"""

import os
from collections.abc import Container, Iterable, Iterator
from itertools import islice
from typing import Any, BinaryIO, Final, NamedTuple
from uuid import UUID

import msgspec

from bitnexus.cluster.bookkeeping.imports.json_texts import Text
from bitnexus.consensus.block import decode_transaction
from bitnexus.consensus.decisions import ACCEPTED
from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.consensus.transaction import is_reserved
from bitnexus.node.api.decoding.transaction_decoder import (
    SubmitBody,
    count_quotes,
    read_plain_singles,
    read_submission,
)
from bitnexus.node.api.messages.problems import ProblemError
from bitnexus.node.protocol.input.references import id_of_reference
from bitnexus.node.protocol.shapes import NewTransaction

BATCH_TRANSACTIONS: Final = 1_000
BATCH_BYTES: Final = 4 << 20
"""The maximum size of a batch, well below a node's request size limit."""

_ID: Final = slice(3, 19)
"""The position of the id in an encoded transaction, after two MessagePack headers."""
_NULL: Final = msgspec.Raw(b"null")
_NO_ID: Final = os.urandom(16)
"""The placeholder for a missing id, until the importer derives the id."""
_QUOTES_OF_PLACE: Final = 8
"""The number of quotation marks around `index`, `position`, `timestamp` and its value."""


class ImportEntry(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An encoded transaction with its line or row number."""

    line: int
    raw: bytes
    key: str | None = None
    """The idempotency key that the id is derived from. Tokens with strict ids must send it."""

    @property
    def has_id(self) -> bool:
        """Whether the file supplies the id, or a key or reference to derive it from."""
        return self.raw[_ID] != _NO_ID

    @property
    def id_bytes(self) -> bytes:
        """The 16 bytes of the id."""
        return self.raw[_ID]

    @property
    def identifier(self) -> UUID:
        """The transaction id."""
        return UUID(bytes=self.raw[_ID])

    @property
    def content(self) -> bytes:
        """The encoded transaction without its id."""
        return self.raw[_ID.stop :]

    def with_id(self, identifier: bytes) -> ImportEntry:
        """Return the entry with another id."""
        return ImportEntry(self.line, self.raw[: _ID.start] + identifier + self.content)

    @property
    def user_id(self) -> str:
        """The user of the transaction."""
        return decode_transaction(self.raw).user_id

    def with_key(self, key: str) -> ImportEntry:
        """Return the entry with the id that is derived from its user and a key."""
        return ImportEntry(self.line, self.with_id(id_of_reference(self.user_id, key)).raw, key)

    def without(self, keys: Container[str]) -> ImportEntry:
        """Return the entry without some keys of its payload, which must be an object."""
        new = self.as_new()
        payload = {key: value for key, value in new.payload.items() if key not in keys}
        fields = {"user_id": new.user_id, "kind": new.kind, "payload": payload}
        entry = _read_one(self.line, msgspec.json.encode(fields), None)
        return ImportEntry(self.line, entry.with_id(self.id_bytes).raw, self.key)

    def as_new(self) -> NewTransaction:
        """Return the transaction in the form in which a client submits it."""
        transaction = decode_transaction(self.raw)
        return NewTransaction(
            id=UUID(bytes=transaction.id),
            user_id=transaction.user_id,
            kind=transaction.kind,
            payload=msgspec.msgpack.decode(transaction.payload),
            key=self.key or msgspec.UNSET,
        )


class Fault(NamedTuple):
    """An invalid line or row, and the reason."""

    line: int
    detail: str


class _Named(msgspec.Struct, forbid_unknown_fields=True):
    """A transaction whose `id` can be a free-form reference."""

    id: Any
    user_id: msgspec.Raw
    kind: msgspec.Raw
    payload: msgspec.Raw


class _Recorded(_Named):
    """A transaction from a history or an export, with its position in the chain."""

    index: int
    position: int
    timestamp: str


class _Container(msgspec.Struct):
    """A batch, a history or a block. Only a block has a hash."""

    transactions: list[msgspec.Raw]
    hash: str = ""


def read_entries(texts: Iterable[Text], id_from: str | None) -> Iterator[list[ImportEntry] | Fault]:
    """Yield the transactions in groups, in file order, and a `Fault` for each invalid value."""
    texts = iter(texts)
    while part := list(islice(texts, BATCH_TRANSACTIONS)):
        sound = [text for _, text in part if isinstance(text, bytes)]
        plain = None
        if id_from is None and len(sound) == len(part):
            plain = read_plain_singles(sound, _no_ids)
        if plain is not None:
            yield list(map(ImportEntry, [line for line, _ in part], plain))
            continue
        yield from _read_each(part, id_from)


class Spool[Item]:
    """Groups of validated items in a scratch file, so that a file is parsed only once."""

    def __init__(self, scratch: BinaryIO, group: type[list[Item]]) -> None:
        self._scratch = scratch
        self._decoder = msgspec.msgpack.Decoder(group)
        self._parts: list[tuple[int, int]] = []

    def add(self, items: list[Item]) -> None:
        """Append a group."""
        start = self._scratch.seek(0, os.SEEK_END)
        self._parts.append((start, self._scratch.write(msgspec.msgpack.encode(items))))

    def __iter__(self) -> Iterator[list[Item]]:
        return self._groups(self._parts)

    def __reversed__(self) -> Iterator[list[Item]]:
        return self._groups(reversed(self._parts))

    def _groups(self, parts: Iterable[tuple[int, int]]) -> Iterator[list[Item]]:
        for start, size in parts:
            self._scratch.seek(start)
            yield self._decoder.decode(self._scratch.read(size))


def batches(
    entries: Iterable[ImportEntry], max_bytes: int = BATCH_BYTES
) -> Iterator[list[ImportEntry]]:
    """Split entries into batches that fit into one request."""
    batch: list[ImportEntry] = []
    size_bytes = 0
    for entry in entries:
        batch.append(entry)
        size_bytes += len(entry.raw) + len(entry.key or "")
        if size_bytes >= max_bytes or len(batch) == BATCH_TRANSACTIONS:
            yield batch
            batch, size_bytes = [], 0
    if batch:
        yield batch


def _no_ids(count: int) -> list[bytes]:
    return [_NO_ID] * count


def _read_each(part: list[Text], id_from: str | None) -> Iterator[list[ImportEntry] | Fault]:
    """Decode values one at a time. This is the slow path for invalid and wrapped transactions."""
    entries: list[ImportEntry] = []
    for line, text in part:
        if isinstance(text, str):
            yield Fault(line, text)
            continue
        try:
            entries += [
                _with_reference(_read_one(line, one, id_from), id_from) for one in _unpacked(text)
            ]
        except _FaultError as error:
            yield Fault(line, str(error))
    yield entries


class _FaultError(Exception):
    """A JSON value is not a valid transaction."""


def _unpacked(text: bytes) -> list[bytes]:
    """Return the transactions in a JSON value, except those that the cluster itself recorded."""
    if (records := _records_among_decisions(text)) is not None:
        return records
    try:
        recorded = _RECORDED.decode(text)
    except DECODE_ERRORS:
        pass
    else:
        new = msgspec.json.encode(
            _Named(recorded.id, recorded.user_id, recorded.kind, recorded.payload)
        )
        if count_quotes(new) + _QUOTES_OF_PLACE == count_quotes(text):  # No key is duplicated.
            return [] if _is_reserved(recorded) else [new]
    if b'"transactions"' not in text:
        return [text]
    try:
        container = _CONTAINER.decode(text)
    except DECODE_ERRORS:
        return [text]
    inner = [bytes(one) for one in container.transactions]
    if container.hash:
        inner = [one for one in inner if not _is_reserved(_KIND.decode(one))]
    elif inner and _place_in(inner[0]) > _place_in(inner[-1]):
        inner.reverse()  # A history lists the newest transaction first.
    return [new for one in inner for new in _unpacked(one)]


def _records_among_decisions(text: bytes) -> list[bytes] | None:
    """Return the record on an exported decision's line, if it was accepted, or None for other text.

    Raises _FaultError for a line or a block that holds an account operation.
    """
    if b'"decision' not in text and b'"hash"' not in text:
        return None
    try:
        found = _DECIDED.decode(text)
    except DECODE_ERRORS:
        return None
    operations = {one.operation for one in (found.decision, *found.decisions) if one is not None}
    if operations - {"condition", "record"} or found.transfers or found.accounts:
        raise _FaultError(
            "the export holds account operations, which cannot be imported because their outcomes"
            " depend on the balances of their own ledger. To copy a ledger with accounts, use"
            " `bitnexus backup`"
        )
    if found.decision is None:
        return None
    if found.decision.verdict != ACCEPTED:
        return []
    return [msgspec.json.encode(_Named(found.id, found.user_id, found.kind, found.payload))]


class _Decision(msgspec.Struct):
    operation: str
    verdict: str


class _Decided(msgspec.Struct):
    """An exported decision, or a block. Only an accepted record has a user, kind and payload."""

    index: int
    id: Any = None
    user_id: msgspec.Raw = _NULL
    kind: msgspec.Raw = _NULL
    payload: msgspec.Raw = _NULL
    decision: _Decision | None = None
    decisions: tuple[_Decision, ...] = ()
    transfers: tuple[msgspec.Raw, ...] = ()
    accounts: tuple[msgspec.Raw, ...] = ()


class _Kind(msgspec.Struct):
    user_id: msgspec.Raw = msgspec.Raw(b'""')
    kind: msgspec.Raw = msgspec.Raw(b'""')
    index: int = 0
    position: int = 0


class _Keyed(msgspec.Struct):
    key: str


_DECIDED: Final = msgspec.json.Decoder(_Decided)
_KEYED: Final = msgspec.json.Decoder(_Keyed)
_RECORDED: Final = msgspec.json.Decoder(_Recorded)
_NAMED: Final = msgspec.json.Decoder(_Named)
_CONTAINER: Final = msgspec.json.Decoder(_Container)
_KIND: Final = msgspec.json.Decoder(_Kind)


def _is_reserved(record: _Kind | _Named) -> bool:
    return is_reserved(*(bytes(one).strip(b'"').decode() for one in (record.user_id, record.kind)))


def _place_in(text: bytes) -> tuple[int, int]:
    try:
        place = _KIND.decode(text)
    except msgspec.DecodeError:
        return 0, 0
    return place.index, place.position


def _read_one(line: int, text: bytes, id_from: str | None) -> ImportEntry:
    """Decode one transaction. Raises _FaultError with the message that a node would return."""
    reference = None
    if id_from == "id":
        reference, text = _cut_reference(text)
    try:
        submission = _run(text)
        for doubt in submission.deferred_errors:
            raise doubt.error  # Validate as new input, even if the file has ids.
    except ProblemError as error:
        detail = error.problem.detail
        if detail.startswith("$.id: "):
            detail += "; for a free-form reference, pass `--id-from id`"
        raise _FaultError(detail) from error
    if submission.is_batch:
        raise _FaultError("$: a batch cannot contain another batch")
    if submission.has_operation:
        raise _FaultError(
            "$: a file cannot contain `if_last` or `signatures`. To sign, pass --sign"
        )
    entry = ImportEntry(line, submission.transactions[0])
    if submission.keyed_ids:
        return ImportEntry(line, entry.raw, _KEYED.decode(text).key)
    return entry if reference is None else entry.with_key(reference)


def _run(text: bytes) -> SubmitBody:
    """Run the decoder without an event loop. The coroutine yields but never waits."""
    steps = read_submission(text, _no_ids)
    try:
        while True:
            steps.send(None)
    except StopIteration as end:
        submission: SubmitBody = end.value
        return submission


def _cut_reference(text: bytes) -> tuple[str | None, bytes]:
    """Return the free-form `id` of a transaction, and the transaction without it."""
    try:
        named = _NAMED.decode(text)
    except DECODE_ERRORS:
        return None, text  # The strict decoder reports the error.
    if count_quotes(msgspec.json.encode(named)) != count_quotes(text):
        return None, text
    rest = {"user_id": named.user_id, "kind": named.kind, "payload": named.payload}
    return _reference_text(named.id, "id"), msgspec.json.encode(rest)


def _with_reference(entry: ImportEntry, id_from: str | None) -> ImportEntry:
    """Derive the id of an entry from the payload field `id_from`, if that is set."""
    if id_from is None or entry.has_id:
        return entry
    payload = msgspec.msgpack.decode(decode_transaction(entry.raw).payload)
    value = payload.get(id_from) if isinstance(payload, dict) else None
    return entry.with_key(_reference_text(value, id_from))


def _reference_text(value: object, name: str) -> str:
    if isinstance(value, str | int) and not isinstance(value, bool) and str(value).strip():
        return str(value)
    raise _FaultError(f"--id-from needs a value in the field {name!r}")
