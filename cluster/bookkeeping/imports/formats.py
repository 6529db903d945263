"""Detects the format of an import file and opens it.

A ZIP archive or a compound file is a workbook. CAMT.053, MT940 and OFX are recognized by their
first tags. A file that starts with `{` or `[`, or has a JSON file name, is JSON. Any other file is
CSV or TSV.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import BinaryIO, Final

import msgspec

from bitnexus.cluster.bookkeeping.imports.entries import Fault
from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.json_texts import (
    Text,
    are_lines,
    split_lines,
    split_values,
)
from bitnexus.cluster.bookkeeping.imports.options import BackslashUndoOptions, FileOptions
from bitnexus.cluster.bookkeeping.imports.rows import XLS_SIGNATURE, ZIP_SIGNATURE
from bitnexus.cluster.bookkeeping.imports.tables import Table
from bitnexus.node.system.files.text import utf8_chunks
lazy from bitnexus.cluster.bookkeeping.imports import csv_rows, tables, workbooks
lazy from bitnexus.cluster.bookkeeping.imports.statements import table

_JSON_NAMES: Final = (".json", ".jsonl", ".ndjson")
_HEAD_BYTES: Final = 8 << 10
_STATEMENT_FORMATS: Final = {
    "OFX": r"(?is)\s*(?:OFXHEADER\s*:|(?=<).*<OFX>)",
    "CAMT.053": r"\s*<(?:\?xml|!DOCTYPE|!--|(?:\w+:)?Document\b)",
    "MT940": (
        r"(?s)\s*:(?:20|6[01]F?):"
        r"|.*(?:[\r\n\x01]|\{4:):2[05]:[^\r\n]*[\r\n]+:(?:2[158]C?|60[FM]|NS):"
    ),
}


def open_file(
    stream: BinaryIO, name: str, options: FileOptions, *, needs_table: bool = False
) -> Table | Callable[[], Iterator[Text]]:
    """Return a table, or for JSON a function that yields the transactions from the start.

    Raises:
        TableError: a table is damaged or needs another option.
        TextFileError: the file is not text, or needs `--encoding`. Reading can raise it later too.
    """

    def chunks() -> Iterator[bytes]:
        stream.seek(0)
        return utf8_chunks(stream, options.encoding)

    stream.seek(0)
    start = stream.read(_HEAD_BYTES)
    if statement_format := _statement_format(start):
        return table.open_statement(stream, statement_format, options)
    if options.bank_account is not None:
        raise TableError("--bank-account applies only to CAMT.053, MT940 and OFX files")
    if start[:4] in {ZIP_SIGNATURE, XLS_SIGNATURE}:
        return _open_table(stream, None, options)
    head = next(chunks(), b"").lstrip()
    if head[:1] not in b"{[" and not name.lower().endswith(_JSON_NAMES):
        return _open_table(stream, chunks, options)
    if needs_table:
        raise TableError(f"the file is {'JSON' if head else 'empty'}. Expected CSV or a workbook")
    if not head:
        return lambda: iter(())
    if flags := options.table_options():
        raise TableError(f"the file is JSON, and only tables accept {', '.join(flags)}")
    if are_lines(head):
        return lambda: split_lines(chunks())
    return lambda: split_values(chunks())


def open_table(stream: BinaryIO, name: str, options: FileOptions) -> Table:
    """Return a table. Raises like `open_file`, and also if the file is empty or is JSON."""
    opened = open_file(stream, name, options, needs_table=True)
    assert not callable(opened), "JSON was rejected"
    return opened


def open_for_undo(stream: BinaryIO, name: str, options: FileOptions) -> list[Table]:
    """Return each reading under which a version may have imported a table.

    A reading with an error is omitted if another reading has none. Raises like `open_table`.
    """
    tables = []
    if options.is_shift_jis:
        for reading in (options, BackslashUndoOptions(**msgspec.structs.asdict(options))):
            with suppress(TableError):
                table = open_table(stream, name, reading)
                if not any(isinstance(row, Fault) for row in table.read()):
                    tables.append(table)
    tables = tables or [open_table(stream, name, options)]
    if former := tables[0].uncorrected():
        tables.append(former)
    return tables


def _statement_format(start: bytes) -> str | None:
    """Return the name of a bank statement format, whatever the encoding of the file is."""
    if start[:4] in {ZIP_SIGNATURE, XLS_SIGNATURE}:
        return None
    text = start.replace(b"\0", b"").decode("ascii", "ignore")
    return next((name for name, head in _STATEMENT_FORMATS.items() if re.match(head, text)), None)


def _open_table(
    stream: BinaryIO, chunks: Callable[[], Iterator[bytes]] | None, options: FileOptions
) -> Table:
    """Open CSV text, or a workbook if `chunks` is None."""
    if chunks is None:
        return tables.Table(workbooks.sheet_rows(stream, options.sheet), options)
    rows = csv_rows.csv_rows(chunks, options)
    return tables.Table(rows, options, partial(csv_rows.split_rows, chunks))
