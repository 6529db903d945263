"""Scans a workbook for the extent of each sheet and for cells without a usable value.

The workbook library allocates the whole rectangle of a sheet, and returns an error cell or an
uncalculated formula as an empty cell. It also omits number formats, which can hold the currency.
This scan runs first and provides those facts.
"""

import re
import struct
import zipfile
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import BinaryIO, Final
from xml.parsers import expat

from bitnexus.cluster.bookkeeping.imports.amounts import format_symbol
from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.rows import XLS_SIGNATURE

MAX_UNPACKED_BYTES: Final = 1 << 30
MAX_XLS_BYTES: Final = 128 << 20
_MAX_COMPRESSION: Final = 200
_SMALL_BYTES: Final = 4 << 20
"""The compression ratio is not checked up to this unpacked size."""
_READ_BYTES: Final = 1 << 20
_ADDRESS: Final = re.compile(r"([A-Za-z]{1,7})([0-9]{1,10})")
_ERROR: Final = "the cell contains an error"
_UNCALCULATED: Final = (
    "the formula has no result. Open the file in a spreadsheet and save it as .xlsx"
)

_BOUNDSHEET, _BOOLERR, _FORMULA, _RECALCID = 0x85, 0x205, 0x06, 0x1C1
_ROW, _ZERO_HEIGHT = 0x208, 0x20
_ERROR_RESULT, _BLANK_RESULT = b"\x02\xff\xff", b"\x03\xff\xff"
_CELL_RECORDS: Final = frozenset({_FORMULA, _BOOLERR, 0xBD, 0xD6, 0xFD, 0x203, 0x204, 0x27E})
_END_OF_CHAIN: Final = 0xFFFFFFFA
"""Sector numbers from this value upwards are special markers."""
_MINI_STREAM_BYTES: Final = 4096


@dataclass(slots=True)
class SheetScan:
    """The used range of a sheet, and its unusable cells. Rows count from 1 and columns from 0."""

    cells: int = 0
    last_row: int = 0
    first_column: int = 1 << 62
    last_column: int = -1
    errors: dict[int, dict[int, str]] = field(default_factory=dict)
    symbols: dict[int, dict[int, str]] = field(default_factory=dict)
    """The currency in the number format of a cell, by row and column. Only for .xlsx."""
    hidden: dict[int, int] = field(default_factory=dict)
    """The last row of each range of hidden rows, by its first row."""

    def add(self, row: int, column: int, error: str | None = None) -> None:
        """Count a cell that is not empty."""
        self.cells += 1
        self.last_row = max(self.last_row, row)
        self.first_column = min(self.first_column, column)
        self.last_column = max(self.last_column, column)
        if error is not None:
            self.errors.setdefault(row, {})[column] = error


def scan_workbook(stream: BinaryIO) -> list[SheetScan]:
    """Scan the sheets of an .xlsx, .ods or .xls file, in workbook order. Raises TableError."""
    size = stream.seek(0, 2)
    stream.seek(0)
    try:
        if stream.read(len(XLS_SIGNATURE)) == XLS_SIGNATURE:
            _check_size(size, MAX_XLS_BYTES)
            stream.seek(0)
            return _scan_xls(_xls_stream(stream.read()))
        with zipfile.ZipFile(stream) as archive:
            limit = min(MAX_UNPACKED_BYTES, _SMALL_BYTES + _MAX_COMPRESSION * size)
            _check_size(sum(part.file_size for part in archive.infolist()), limit)
            if "content.xml" in archive.namelist():
                return _OdsScanner().scan(archive)
            return _scan_xlsx(archive)
    except (
        *(zipfile.BadZipFile, zlib.error, expat.ExpatError, struct.error),
        *(LookupError, ValueError, EOFError, RuntimeError),
    ) as error:
        raise TableError(f"cannot be read as a workbook (.xlsx, .xls or .ods): {error}") from error


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise TableError(
            f"the workbook unpacks to {size:,} bytes, above the limit of {limit:,} for this file. "
            "Save the sheet as CSV."
        )


def _parse_xml(
    archive: zipfile.ZipFile,
    part: str,
    on_start: Callable[[str, dict[str, str]], None],
    on_text: Callable[[str], None] | None = None,
) -> None:
    """Stream an XML part. `on_start` receives each element's name without its prefix."""
    parser = expat.ParserCreate()
    parser.buffer_text = True
    parser.StartElementHandler = lambda name, found: on_start(name.rpartition(":")[2], found)
    parser.CharacterDataHandler = on_text
    names = {name.lower().replace("\\", "/"): name for name in archive.namelist()}
    with archive.open(names[part.lower()]) as stream:
        while chunk := stream.read(_READ_BYTES):
            parser.Parse(chunk)
    parser.Parse(b"", True)  # noqa: FBT003 - expat takes no keyword arguments


def _scan_xlsx(archive: zipfile.ZipFile) -> list[SheetScan]:
    elements: dict[str, list[dict[str, str]]] = {"sheet": [], "Relationship": [], "calcPr": []}
    for part in ("xl/workbook.xml", "xl/_rels/workbook.xml.rels"):
        _parse_xml(archive, part, lambda name, found: elements.get(name, []).append(found))
    targets = {found["Id"]: found["Target"] for found in elements["Relationship"]}
    is_stale = any(found.get("fullCalcOnLoad") in {"1", "true"} for found in elements["calcPr"])
    symbols = _style_symbols(archive)
    scans = []
    for sheet in elements["sheet"]:
        target = next((targets.get(sheet[name]) for name in sheet if name.endswith(":id")), None)
        scanner = _XlsxScanner(symbols, is_stale=is_stale)
        if target is not None:
            part = f"xl/{target.removeprefix('/').removeprefix('xl/')}"
            _parse_xml(archive, part, scanner.start, scanner.text)
            scanner.end_cell()
        scans.append(scanner.sheet)
    return scans


def _style_symbols(archive: zipfile.ZipFile) -> dict[str, str]:
    """Return the currency for the index of each cell style whose number format shows a currency."""
    formats: dict[str, str] = {}
    styles: list[str] = []

    def start(name: str, attributes: dict[str, str]) -> None:
        if name == "numFmt":
            formats.setdefault(
                attributes["numFmtId"], format_symbol(attributes["formatCode"][:255])
            )
        elif name == "cellXfs":  # The earlier `xf` elements are named styles.
            styles.clear()
        elif name == "xf":
            styles.append(formats.get(attributes.get("numFmtId", ""), ""))

    if "xl/styles.xml" in archive.namelist():
        _parse_xml(archive, "xl/styles.xml", start)
    return {str(index): symbol for index, symbol in enumerate(styles) if symbol}


class _XlsxScanner:
    def __init__(self, symbols: dict[str, str], *, is_stale: bool) -> None:
        self.sheet = SheetScan()
        self._symbols = symbols
        self._symbol: str | None = None
        self._is_stale = is_stale
        """True if the workbook is flagged for recalculation. Libraries then store 0 as results."""
        self._row = 0
        self._column = -1
        self._type: str | None = None
        self._children: list[str] = []
        self._value = ""

    def start(self, name: str, attributes: dict[str, str]) -> None:
        if name == "row":
            self.end_cell()
            self._row, self._column = int(attributes.get("r", self._row + 1)), -1
            if attributes.get("hidden") in {"1", "true"}:
                self.sheet.hidden[self._row] = self._row
        elif name == "c":
            self.end_cell()
            self._type = attributes.get("t", "n")
            self._symbol = self._symbols.get(attributes.get("s", "0"))
            self._column += 1
            if address := _ADDRESS.fullmatch(attributes.get("r", "")):
                self._row, self._column = int(address[2]), -1
                for letter in address[1].upper():
                    self._column = (self._column + 1) * 26 + ord(letter) - ord("A")
        elif name in {"f", "v", "is"} and self._type is not None:
            self._children.append(name)
        elif name == "extLst":  # Conditional formats below the cells also contain formulas.
            self.end_cell()

    def text(self, text: str) -> None:
        if self._children and self._children[-1] == "v" and not self._value:
            self._value = text.strip()[:20]

    def end_cell(self) -> None:
        if self._children:
            error = f"{_ERROR} ({self._value})" if self._type == "e" else None
            if error is None and "f" in self._children:
                is_text = self._type in {"str", "inlineStr"} and len(self._children) > 1
                if not (self._value or is_text) or (self._is_stale and self._value == "0"):
                    error = _UNCALCULATED
            self.sheet.add(self._row, self._column, error)
            if self._symbol:
                self.sheet.symbols.setdefault(self._row, {})[self._column] = self._symbol
        self._type, self._value = None, ""
        self._children.clear()


class _OdsScanner:
    def __init__(self) -> None:
        self._sheets: list[SheetScan] = []
        self._first_row = self._last_row = self._column = 0

    def scan(self, archive: zipfile.ZipFile) -> list[SheetScan]:
        _parse_xml(archive, "content.xml", self._start)
        return self._sheets

    def _start(self, name: str, attributes: dict[str, str]) -> None:
        if name == "table" and "table:name" in attributes:
            self._sheets.append(SheetScan())
            self._last_row = 0
        elif name == "table-row":
            self._first_row, self._column = self._last_row + 1, 0
            self._last_row += int(attributes.get("table:number-rows-repeated", 1))
            if attributes.get("table:visibility") in {"collapse", "filter"}:
                self._sheets[-1].hidden[self._first_row] = self._last_row
        elif name in {"table-cell", "covered-table-cell"}:
            first = self._column
            self._column += int(attributes.get("table:number-columns-repeated", 1))
            has_value = "office:value-type" in attributes
            error = _ERROR if attributes.get("calcext:value-type") == "error" else None
            if "table:formula" in attributes and not has_value:
                error = error or _UNCALCULATED
            if has_value or error:
                self._sheets[-1].add(self._first_row, first, error)
                self._sheets[-1].add(self._last_row, self._column - 1, error)


def _xls_stream(data: bytes) -> bytes:
    """Return the `Workbook` stream of a compound file ([MS-CFB] section 2)."""
    (shift,) = struct.unpack_from("<H", data, 30)
    directory_at, mini_table_at, more_at = struct.unpack_from("<I8xI4xI", data, 48)
    size = 1 << min(shift, 12)
    body = data[size:]

    def numbers(raw: bytes) -> Sequence[int]:
        return struct.unpack_from(f"<{len(raw) // 4}I", raw)

    def chain(source: bytes, unit: int, table: Sequence[int], at: int) -> bytes:
        parts: list[bytes] = []
        while at < _END_OF_CHAIN and len(parts) * unit < len(source):
            parts.append(source[at * unit : (at + 1) * unit])
            at = table[at]
        return b"".join(parts)

    places = list(numbers(data[76:512]))
    while more_at < _END_OF_CHAIN and len(places) * size < len(data):
        *more, more_at = numbers(body[more_at * size : (more_at + 1) * size])
        places += more
    table = numbers(b"".join(body[at * size : (at + 1) * size] for at in places))
    directory = chain(body, size, table, directory_at)
    entries = list(struct.iter_unpack("<64s52xII4x", directory))
    for name, start, length in entries:
        if name.decode("utf-16-le", "replace").partition("\0")[0].lower() in {"workbook", "book"}:
            if length >= _MINI_STREAM_BYTES:
                return chain(body, size, table, start)
            mini_table = numbers(chain(body, size, table, mini_table_at))
            return chain(chain(body, size, table, entries[0][1]), 64, mini_table, start)
    raise ValueError("the file has no workbook stream, or is protected by a password")


def _scan_xls(stream: bytes) -> list[SheetScan]:
    """Scan the records of a `Workbook` stream ([MS-XLS] section 2.4)."""
    starts: dict[int, SheetScan] = {}
    sheet = SheetScan()
    at = 0
    blank_formulas = []
    is_calculated = False
    with suppress(struct.error):  # The stream ends with padding.
        while True:
            sheet = starts.get(at, sheet)
            kind, length = struct.unpack_from("<HH", stream, at)
            record = stream[at + 4 : at + 4 + length]
            at += 4 + length
            if kind == _BOUNDSHEET:
                starts[int.from_bytes(record[:4], "little")] = SheetScan()
            elif kind == _ROW and record[12] & _ZERO_HEIGHT:
                row = int.from_bytes(record[:2], "little") + 1
                sheet.hidden[row] = row
            elif kind in _CELL_RECORDS:
                row, column = struct.unpack_from("<HH", record)
                result = record[6:7] + record[12:14] if kind == _FORMULA else None
                is_error = result == _ERROR_RESULT or (kind == _BOOLERR and record[7])
                sheet.add(row + 1, column, _ERROR if is_error else None)
                if result == _BLANK_RESULT:
                    blank_formulas.append((sheet, row + 1, column))
                is_calculated |= result not in {None, _BLANK_RESULT}
            is_calculated |= kind == _RECALCID
    # A library that cannot calculate writes a blank result for every formula.
    for owner, row, column in () if is_calculated else blank_formulas:
        owner.add(row, column, _UNCALCULATED)
    return list(starts.values())
