"""Makes transactions of JSON texts, as a node would record them, and names every text at fault.

Takes what the ledger's own commands write as well: exported transactions and blocks, histories,
and batches. Relies on the strict reader of the HTTP API, so that what is refused here is what a
node would refuse.
"""

from __future__ import annotations

import os
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

import msgspec

from bitnexus.consensus.block import RESERVED_KINDS, decode_transaction
from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.node.api.problems import ProblemError
from bitnexus.node.api.shapes import NewTransaction
from bitnexus.node.api.transaction_decoder import count_quotes, read_plain_singles, read_submission
from bitnexus.node.input.references import id_of_reference

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from bitnexus.node.api.transaction_decoder import Submission
    from bitnexus.node.imports.json_texts import Text

BATCH_TRANSACTIONS: Final = 1_000
BATCH_BYTES: Final = 4 << 20
"""Well below what a node takes in one request."""

_ID: Final = slice(3, 19)
"""Where the id stands in a transaction's bytes: after the heads of the array and of itself."""
_NO_ID: Final = os.urandom(16)
"""Stands where a text gives no id, until `series` makes one."""
_QUOTES_OF_PLACE: Final = 8
"""Those around `index`, `position` and `timestamp`, and around the time itself."""


class Entry(NamedTuple):
    """One transaction of a file: its line, and its bytes as they are recorded."""

    line: int
    raw: bytes
    key: str | None = None
    """The text that the id is derived from. A token with strict ids must send it."""

    @property
    def has_id(self) -> bool:
        """Whether the file says its id, or what that follows from."""
        return self.raw[_ID] != _NO_ID

    @property
    def id_bytes(self) -> bytes:
        """The 16 bytes of the id."""
        return self.raw[_ID]

    @property
    def identifier(self) -> UUID:
        """Its id."""
        return UUID(bytes=self.raw[_ID])

    @property
    def content(self) -> bytes:
        """All of it but the id."""
        return self.raw[_ID.stop :]

    def with_id(self, identifier: bytes) -> Entry:
        """The same with this id."""
        return Entry(self.line, self.raw[: _ID.start] + identifier + self.content)

    @property
    def user_id(self) -> str:
        """The user of the transaction."""
        return decode_transaction(self.raw).user_id

    def with_key(self, key: str) -> Entry:
        """Return the entry with the id that is derived from its user and a key."""
        return Entry(self.line, self.with_id(id_of_reference(self.user_id, key)).raw, key)

    def as_new(self) -> NewTransaction:
        """Return the transaction as a client sends it."""
        transaction = decode_transaction(self.raw)
        return NewTransaction(
            id=UUID(bytes=transaction.id),
            user_id=transaction.user_id,
            kind=transaction.kind,
            payload=msgspec.msgpack.decode(transaction.payload),
            key=self.key or msgspec.UNSET,
        )


class Fault(NamedTuple):
    """A line that is no transaction, and why."""

    line: int
    detail: str


class _Named(msgspec.Struct, forbid_unknown_fields=True):
    """A transaction whose id is the company's own reference."""

    id: Any
    user_id: msgspec.Raw
    kind: msgspec.Raw
    payload: msgspec.Raw


class _Recorded(_Named):
    """A transaction as histories and exports tell it, with its place in the chain."""

    index: int
    position: int
    timestamp: str


class _Held(msgspec.Struct):
    """What holds several: a batch, a history, or a block, which alone has a hash."""

    transactions: list[msgspec.Raw]
    hash: str = ""


def read_entries(texts: Iterable[Text], id_from: str | None) -> Iterator[list[Entry] | Fault]:
    """Yield the transactions of the texts in their order, some at a time, and every fault."""
    texts = iter(texts)
    while part := list(islice(texts, BATCH_TRANSACTIONS)):
        sound = [(line, text) for line, text in part if isinstance(text, bytes)]
        plain = None
        if id_from is None and len(sound) == len(part):
            plain = read_plain_singles([text for _, text in sound], _no_ids)
        if plain is not None:
            yield [Entry(line, raw) for (line, _), raw in zip(sound, plain, strict=True)]
            continue
        yield from _read_each(part, id_from)


def batches(entries: Iterable[Entry]) -> Iterator[list[Entry]]:
    """Cut what was read together into what a node takes in one request."""
    batch: list[Entry] = []
    size_bytes = 0
    for entry in entries:
        batch.append(entry)
        size_bytes += len(entry.raw) + len(entry.key or "")
        if size_bytes >= BATCH_BYTES or len(batch) == BATCH_TRANSACTIONS:
            yield batch
            batch, size_bytes = [], 0
    if batch:
        yield batch


def _no_ids(count: int) -> list[bytes]:
    return [_NO_ID] * count


def _read_each(part: list[Text], id_from: str | None) -> Iterator[list[Entry] | Fault]:
    """Read texts one by one, since one of them is at fault or is no plain transaction."""
    entries: list[Entry] = []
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
    """A text is no transaction."""


def _unpacked(text: bytes) -> list[bytes]:
    """The transactions in a text: itself, or what a command of the ledger has put around them.

    What the cluster itself records is passed over.
    """
    try:
        told = _TOLD.decode(text)
    except DECODE_ERRORS:
        pass
    else:
        new = msgspec.json.encode(_Named(told.id, told.user_id, told.kind, told.payload))
        if count_quotes(new) + _QUOTES_OF_PLACE == count_quotes(text):  # no key is there twice
            return [] if _is_reserved(told.kind) else [new]
    if b'"transactions"' not in text:
        return [text]
    try:
        held = _HELD.decode(text)
    except DECODE_ERRORS:
        return [text]
    inner = [bytes(one) for one in held.transactions]
    if held.hash:
        inner = [one for one in inner if not _is_reserved(_KIND.decode(one).kind)]
    elif inner and _place_in(inner[0]) > _place_in(inner[-1]):
        inner.reverse()  # a history is told from its newest transaction on
    return [new for one in inner for new in _unpacked(one)]


class _Kind(msgspec.Struct):
    kind: msgspec.Raw = msgspec.Raw(b'""')
    index: int = 0
    position: int = 0


class _Keyed(msgspec.Struct):
    key: str


_KEYED: Final = msgspec.json.Decoder(_Keyed)
_TOLD: Final = msgspec.json.Decoder(_Recorded)
_NAMED: Final = msgspec.json.Decoder(_Named)
_HELD: Final = msgspec.json.Decoder(_Held)
_KIND: Final = msgspec.json.Decoder(_Kind)


def _is_reserved(kind: msgspec.Raw) -> bool:
    return bytes(kind).strip(b'"').decode() in RESERVED_KINDS


def _place_in(text: bytes) -> tuple[int, int]:
    try:
        place = _KIND.decode(text)
    except msgspec.DecodeError:
        return 0, 0
    return place.index, place.position


def _read_one(line: int, text: bytes, id_from: str | None) -> Entry:
    """Read one transaction; raises _FaultError in the words of a node."""
    reference = None
    if id_from == "id":
        reference, text = _cut_reference(text)
    try:
        submission = _run(text)
        for doubt in submission.doubts:
            raise doubt.error  # a file is new input, whatever ids stand in it
    except ProblemError as error:
        detail = error.problem.detail
        if detail.startswith("$.id: "):
            detail += "; --id-from id takes references of your own"
        raise _FaultError(detail) from error
    if submission.is_batch:
        raise _FaultError("$: is a batch within another one")
    entry = Entry(line, submission.transactions[0])
    if submission.keyed_ids:
        return entry._replace(key=_KEYED.decode(text).key)
    return entry if reference is None else entry.with_key(reference)


def _run(text: bytes) -> Submission:
    """Read a submission outside an event loop: it pauses for others, and never waits."""
    steps = read_submission(text, _no_ids)
    try:
        while True:
            steps.send(None)
    except StopIteration as end:
        submission: Submission = end.value
        return submission


def _cut_reference(text: bytes) -> tuple[str | None, bytes]:
    """The `id` of a transaction, whatever it is, and the transaction without it."""
    try:
        named = _NAMED.decode(text)
    except DECODE_ERRORS:
        return None, text  # what is wrong the strict reader tells
    if count_quotes(msgspec.json.encode(named)) != count_quotes(text):
        return None, text
    rest = {"user_id": named.user_id, "kind": named.kind, "payload": named.payload}
    return _reference_text(named.id, "id"), msgspec.json.encode(rest)


def _with_reference(entry: Entry, id_from: str | None) -> Entry:
    """Give an entry the id that follows from a field of its payload, where one is named."""
    if id_from is None or entry.has_id:
        return entry
    payload = msgspec.msgpack.decode(decode_transaction(entry.raw).payload)
    value = payload.get(id_from) if isinstance(payload, dict) else None
    return entry.with_key(_reference_text(value, id_from))


def _reference_text(value: object, name: str) -> str:
    if isinstance(value, str | int) and not isinstance(value, bool) and str(value).strip():
        return str(value)
    raise _FaultError(f"has no {name!r} for its id to follow from (--id-from)")
