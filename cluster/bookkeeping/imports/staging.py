"""Validates the records of a table as transactions, derives their ids, and keeps them on disk.

The id of a row is derived from its user, its normalized values, its occurrence among the equal rows
of the file, and `--source`. It does not depend on the other rows, on the names and order of the
columns, or on the file format. An overlapping download and a re-saved file yield the same id.

Changing `normalized` or `_digest` changes ids, and rows that are already recorded would look new.
"""

import hashlib
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from decimal import Context, Decimal
from functools import lru_cache
from itertools import chain
from typing import BinaryIO, Final
from unicodedata import normalize

import msgspec

from bitnexus.cluster.bookkeeping.imports.amounts import magnitude, split_amount
from bitnexus.cluster.bookkeeping.imports.dates import SPACED_DATE, split_date
from bitnexus.cluster.bookkeeping.imports.entries import (
    BATCH_TRANSACTIONS,
    Fault,
    ImportEntry,
    Spool,
    read_entries,
)
from bitnexus.cluster.bookkeeping.imports.errors import CellError
from bitnexus.cluster.bookkeeping.imports.repeats import RepeatedIds
from bitnexus.cluster.bookkeeping.imports.tables import Record, Skipped

KEY_PREFIX: Final = "import:"
_SPREADSHEET_DIGITS: Final = Context(prec=15)
_CLOCK: Final = re.compile(r"[T, ]*([0-9]{1,2}):([0-9]{2})(?::[0-9.]+)? ?([ap]m)?", re.IGNORECASE)
_CENTURY: Final = 100
_NOON: Final = 12


class StagedRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A valid row with its id."""

    row: int
    raw: bytes
    key: str | None
    has_own_id: bool
    """Whether an `id` column or `--id-from` identifies the row, rather than its values."""

    @classmethod
    def of(cls, entry: ImportEntry, *, has_own_id: bool) -> StagedRow:
        """Stage a transaction that has its id."""
        return cls(entry.line, entry.raw, entry.key, has_own_id)

    @property
    def entry(self) -> ImportEntry:
        """The transaction to record."""
        return ImportEntry(self.row, self.raw, self.key)


class Staging:
    """The rows of a table, ready to be compared with the ledger and recorded."""

    def __init__(self, scratch: BinaryIO, source: str | None) -> None:
        self.skipped: list[Skipped] = []
        self.count = 0
        self.derived_count = 0
        """How many rows are identified by their values."""
        self._spool = Spool(scratch, list[StagedRow])
        self._source = source
        self._occurrences: Counter[bytes] = Counter()
        self._whole = hashlib.sha256()

    def load(self, outcomes: Iterable[Record | Skipped | Fault]) -> Iterator[Fault]:
        """Stage the records, and yield a fault for each row that the ledger would reject."""
        repeats = RepeatedIds(allow_equal=False)
        records: list[Record] = []
        for outcome in outcomes:
            if isinstance(outcome, Skipped):
                self.skipped.append(outcome)
            elif isinstance(outcome, Fault):
                yield outcome
            else:
                records.append(outcome)
            if len(records) == BATCH_TRANSACTIONS:
                yield from self._stage(records, repeats)
                records = []
        yield from self._stage(records, repeats)
        for row, first in repeats.find():
            yield Fault(row, f"row {first} has the same id or --id-from reference")
        self._occurrences.clear()

    def __iter__(self) -> Iterator[StagedRow]:
        return chain.from_iterable(self._spool)

    def rows(self, copy: int, *, is_reversed: bool = False) -> Iterator[StagedRow]:
        """Yield the rows. A nonzero `copy` selects the ids for that repeated import (`--again`)."""
        prefix = f"{KEY_PREFIX}{self._whole.hexdigest()[:32]}:{copy}:"
        rows, positions = iter(self), iter(range(self.derived_count))
        if is_reversed:
            rows = chain.from_iterable(map(reversed, reversed(self._spool)))
            positions = reversed(range(self.derived_count))
        for row in rows:
            if copy and not row.has_own_id:
                entry = row.entry.with_key(f"{prefix}{next(positions)}")
                yield StagedRow.of(entry, has_own_id=False)
            else:
                yield row

    def _stage(self, records: list[Record], repeats: RepeatedIds) -> Iterator[Fault]:
        by_row = {record.row: record for record in records}
        texts = (
            (
                row,
                msgspec.json.encode(
                    {"user_id": one.user, "kind": one.kind, "payload": one.payload}
                ),
            )
            for row, one in by_row.items()
        )
        staged: list[StagedRow] = []
        for part in read_entries(texts, None):
            if isinstance(part, Fault):
                yield part
            else:
                staged += [self._identified(entry, by_row[entry.line]) for entry in part]
        repeats.add(row.entry for row in staged if row.has_own_id)
        self.count += len(staged)
        self._spool.add(staged)

    def _identified(self, entry: ImportEntry, record: Record) -> StagedRow:
        if record.identifier is not None:
            return StagedRow.of(entry.with_id(record.identifier.bytes), has_own_id=True)
        if record.reference is not None:
            return StagedRow.of(entry.with_key(record.reference), has_own_id=True)
        digest = _digest(record, self._source)
        self._occurrences[digest] += 1
        self._whole.update(digest)
        self.derived_count += 1
        key = f"{KEY_PREFIX}{digest.hex()}:{self._occurrences[digest]}"
        return StagedRow.of(entry.with_key(key), has_own_id=False)


@lru_cache(maxsize=1 << 14)
def normalized(cell: str) -> str:
    """Return a cell without the differences that saving it in a spreadsheet can introduce.

    `-10,50` equals `-10.5`, and `4.3.2026 9:05` equals `2026-03-04 09:05:30`. The day and the month
    are interchangeable here, because only the date column has a known order.
    """
    text = " ".join(normalize("NFC", cell).casefold().split())
    amount = split_amount(text)
    # A spreadsheet turns `$` into a number format. Letters can be part of a reference, as in `R1`.
    if amount is not None and not (amount.symbol and any(map(str.isalpha, text))):
        try:
            value = magnitude(text, amount, amount.mark or "point")
        except CellError:
            return text
        return number_text(value.copy_negate() if amount.sign in {"-", "DR"} else value)
    # The ids that version 0.12 recorded have a spaced date as text.
    if not SPACED_DATE.match(text) and (written := split_date(text)) is not None:
        year, month, day = next(iter(written.readings.values()))
        text = f"{year % _CENTURY}/{min(month, day)}/{max(month, day)}"
        return text + _clock(written.time).removesuffix(" 0:00")
    return _clock(text).strip() or text


def number_text(value: Decimal) -> str:
    """Format a number without trailing zeros or floating-point rounding errors."""
    if value != value.to_integral_value():
        value = _SPREADSHEET_DIGITS.plus(value)
    text = f"{value:f}" if value else "0"
    return text.rstrip("0").removesuffix(".") if "." in text else text


def _clock(text: str) -> str:
    """Return a time of day as ` H:MM`. Spreadsheets drop the seconds when they save CSV."""
    found = _CLOCK.fullmatch(text)
    if found is None:
        return text
    hour = int(found[1])
    if found[3]:
        hour = hour % _NOON + _NOON * (found[3].lower() == "pm")
    return f" {hour}:{found[2]}"


def _digest(record: Record, source: str | None) -> bytes:
    amount = record.amount and (number_text(record.amount.value), record.amount.currency)
    cells = sorted(value for cell in record.cells if (value := normalized(str(cell))))
    identity = (record.user, source, record.id_day or record.day, amount, cells)
    return hashlib.sha256(msgspec.msgpack.encode(identity)).digest()[:16]
