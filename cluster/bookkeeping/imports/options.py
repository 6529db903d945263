"""The options that describe an import file, from the command line or from a TOML mapping file.

user = "Customer"       # a column, or "=alice" for the same user in every row
kind = "=deposit"
amount = "Betrag"
decimal = "comma"
"""

import codecs
import re
from pathlib import Path
from typing import Annotated, ClassVar, Final, Literal

import msgspec

from bitnexus.cluster.bookkeeping.imports.names import USUAL_NAMES
from bitnexus.node.config import ConfigError, read_toml

CONSTANT: Final = "="
"""The prefix of an option value that applies to every row and does not name a column."""
NO_COLUMN: Final = "none"
"""The option value that leaves a role unassigned."""
EMPTY_CELL: Final = "empty"
"""The value in `--debit-values` that matches an empty cell."""
HIDDEN: Final = "hidden"
"""Stands for the hidden rows of a sheet in `--skip-rows` and `--keep-rows`."""
ASSUMED_ENCODING: Final = "L1"
"""Latin-1 decodes any file, and so reveals the other questions about a file without an encoding."""

type DecimalMark = Literal["comma", "point"]
type Dates = Literal["day-first", "month-first", "year-first", "as-written"]


class FileOptions(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How to read a file. None means that the setting is detected from the file."""

    moves_money: ClassVar[bool] = False
    """Whether an open question about the amounts stops the import, rather than being a warning."""
    is_import: ClassVar[bool] = False
    """Whether the rows are recorded as transfers, so that a statement needs a closing balance."""
    is_undo: ClassVar[bool] = False
    reads_yen: ClassVar[bool] = True
    """Whether a backslash in a Shift JIS file is the yen sign."""

    user: str | None = None
    kind: str | None = None
    amount: str | None = None
    debit: str | None = None
    credit: str | None = None
    sign: str | None = msgspec.field(default=None, name="sign_column")
    fee: str | None = None
    currency: str | None = None
    date: str | None = None
    memo: str | None = None
    reference: str | None = None
    balance: str | None = None
    status: str | None = None
    closing_balance: str | None = None
    metadata_columns: str | None = None
    ignore_columns: str | None = None
    id_from: str | None = None
    """The field that identifies a transaction, such as an invoice number."""
    source: str | None = None
    encoding: str | None = None
    decimal: DecimalMark | None = None
    units: Literal["major", "minor"] | None = None
    dates: Dates | None = None
    century_start: Annotated[int, msgspec.Meta(ge=1900, le=2100)] | None = None
    unsigned: Literal["debit", "credit"] | None = None
    debit_values: str | None = None
    settled_values: str | None = None
    unsettled: Literal["skip", "record"] | None = None
    sheet: str | None = None
    bank_account: str | None = None
    header_row: Annotated[int, msgspec.Meta(ge=0, le=1000)] | None = None
    extra_cells: Literal["join"] | None = None
    balance_rows: tuple[str, ...] | None = None
    skip_rows: str | None = None
    keep_rows: str | None = None
    new_rows: str | None = None
    where: tuple[str, ...] | None = None

    @property
    def is_shift_jis(self) -> bool:
        """Whether the encoding is a variant of Shift JIS."""
        try:
            return codecs.lookup(self.encoding or "utf-8").name.startswith(("cp932", "shift_jis"))
        except LookupError, ValueError:  # Reading the file reports an unknown encoding.
            return False

    def table_options(self) -> list[str]:
        """Return the flags that are set and that apply only to tables."""
        names = (name for name in self.__struct_fields__ if name not in {"id_from", "encoding"})
        return [self.flag(name) for name in names if getattr(self, name) is not None]

    def flag(self, name: str) -> str:
        """Return the command-line flag of a field."""
        key = self.__struct_encode_fields__[self.__struct_fields__.index(name)]
        return f"--{key.replace('_', '-')}"

    def column_names(self) -> list[str]:
        """Return the option values that select a column by its name."""
        values = (getattr(self, role) for role in (*USUAL_NAMES, "id_from"))
        return [
            value
            for value in values
            if value and not (value.startswith(CONSTANT) or value.isdecimal() or value == NO_COLUMN)
        ]


class TransferOptions(FileOptions, frozen=True, kw_only=True):
    """How to read transfers. A positive amount moves from the account `kind` to `user`."""

    moves_money: ClassVar[bool] = True

    user: str | None = msgspec.field(default=None, name="to")
    kind: str | None = msgspec.field(default=None, name="from")
    account: str | None = None
    counter_account: str | None = None
    fee_account: str | None = None


class RecordingOptions(TransferOptions, frozen=True, kw_only=True):
    """How to read transfers that are recorded, rather than reconciled."""

    is_import: ClassVar[bool] = True


class UndoOptions(TransferOptions, frozen=True, kw_only=True):
    """How to read transfers for `--undo`, which ignores the questions about a table.

    The version that imported the file may not have asked them. A wrong reading reverses nothing.
    """

    is_undo: ClassVar[bool] = True


class BackslashUndoOptions(UndoOptions, frozen=True, kw_only=True):
    """Reads a Shift JIS file as version 0.11 did, in which a cell with a backslash was text."""

    reads_yen: ClassVar[bool] = False


def file_options[Options: FileOptions](
    flags: dict[str, object], mapping: Path | None, shape: type[Options]
) -> Options:
    """Merge command-line flags over the settings of a mapping file. Raises ConfigError."""
    saved = shape() if mapping is None else _convert(read_toml(mapping), mapping, shape)
    for name in () if shape.is_undo else ("skip_rows", "keep_rows", "new_rows", "closing_balance"):
        if re.search("[0-9]", getattr(saved, name) or ""):
            detail = f"this value is right for only one file. Pass it as {saved.flag(name)}"
            raise ConfigError(file=mapping or Path(), key=name, detail=detail)
    keys = dict(zip(shape.__struct_fields__, shape.__struct_encode_fields__, strict=True))
    repeated = {"where", "balance_rows"}
    # An empty flag leaves the mapping file's setting in place. Without a mapping file, the empty
    # value is kept so that the reader rejects it.
    given = {
        keys[name]: ",".join(value) if isinstance(value, list) and name not in repeated else value
        for name, value in flags.items()
        if value is not None and (value != "" or mapping is None)
    }
    if saved.ignore_columns and (more := given.get("ignore_columns")):
        given["ignore_columns"] = (
            f"{saved.ignore_columns},{more}"  # A private column stays private.
        )
    return _convert(msgspec.to_builtins(saved) | given, mapping, shape)


def _convert[Options: FileOptions](
    given: dict[str, object], mapping: Path | None, shape: type[Options]
) -> Options:
    try:
        return msgspec.convert(given, shape)
    except msgspec.ValidationError as error:
        detail = str(error).replace("`", "'")
        raise ConfigError(file=mapping or Path(), key="", detail=detail) from error
