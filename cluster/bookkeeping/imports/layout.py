"""The second step of reading a table: determines what its columns and its rows mean.

The conventions of a column come from all its cells, because they can disambiguate each other. Ids
and `--undo` depend on the result, so a table that a release imported must keep its layout.
"""

import re
from typing import Final, NamedTuple

import msgspec

from bitnexus.cluster.bookkeeping.imports.columns import Columns
from bitnexus.cluster.bookkeeping.imports.dates import DateColumn, label_of, split_date
from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.grid import Grid
from bitnexus.cluster.bookkeeping.imports.header import (
    resembles_header,
    resembles_transaction,
    used_width,
)
from bitnexus.cluster.bookkeeping.imports.inference import Evidence, Inference, Sample, infer
from bitnexus.cluster.bookkeeping.imports.money import MoneyColumns
from bitnexus.cluster.bookkeeping.imports.names import fold, summary_labels
from bitnexus.cluster.bookkeeping.imports.options import FileOptions
from bitnexus.cluster.bookkeeping.imports.rows import ErrorCell, HiddenRow, Row
from bitnexus.cluster.bookkeeping.imports.selection import RowFilter

BALANCE_ROW: Final = "a balance"
TOTAL_ROW: Final = "a total"
TEXT_ROW: Final = "no date and no amount"
_NOT_SELECTED: Final = "not selected by --where"
_UNKNOWN_STATUS: Final = "not known to be settled"
_JOINED_CELLS: Final = re.compile(r"[;,\t|].*[;,\t|] *\"?-?[0-9][0-9.,]*\"? *(?:[;,\t|]|$)")
"""Matches a cell that contains a whole row separated by a different delimiter."""


class Layout(NamedTuple):
    """How to read the rows of a table."""

    grid: Grid
    options: FileOptions
    """The user's options, and the options that the running balance implies."""
    columns: Columns
    money: MoneyColumns
    dates: DateColumn
    selection: RowFilter
    reasons: dict[int, str]
    """The reason for each row that is not a transaction."""
    summaries: list[Row]
    """The skipped rows that may state a balance."""
    labeled: set[int]
    """The rows that are read as transactions, although a cell is a label such as `Total`."""
    short_rows: list[int]
    sample: Sample
    inference: Inference = Inference({})


def interpret(grid: Grid, options: FileOptions) -> Layout:
    """Return the layout of a table. Raises TableError if a row cannot be read without an option."""
    layout = _survey(grid, options)
    if options.moves_money and layout.columns.is_statement and not options.is_undo:
        layout.selection.check_currencies(layout.sample.rows, layout.sample.currencies)
    inference = infer(layout.sample, options)
    if options.moves_money and inference.options:
        layout = _survey(grid, msgspec.structs.replace(options, **inference.options))
    elif "balance" in inference.options and "fee" not in inference.options:
        # The content of a plain record must never change, and this role does not affect it.
        layout.columns.roles["balance"] = layout.columns.names.index(inference.options["balance"])
    layout.money.is_debt = inference.is_reversed and options.unsigned == "debit"
    layout.money.is_balance_before = inference.is_balance_before
    layout.columns.currencies.weigh_balance(inference.confirmed)
    return layout._replace(inference=inference)


def _survey(grid: Grid, options: FileOptions) -> Layout:
    """Assign the roles, find the rows to skip, and collect the conventions of the other rows."""
    columns = Columns(grid.header, grid.sample, options)
    money = MoneyColumns(columns, options)
    dates = DateColumn(options.dates, options.century_start)
    classifier = _RowClassifier(grid, options, columns, money)
    evidence = Evidence(len(columns.names))
    reasons, summaries, short_rows = {}, [], []
    for row, cells in grid.body():
        padded = grid.padded(cells)
        if reason := classifier.skip_reason(row, padded):
            reasons[row] = reason
            if reason in {BALANCE_ROW, TOTAL_ROW, TEXT_ROW}:
                summaries.append((row, padded))
            continue
        if len(cells) < grid.width:
            short_rows.append(row)
        dates.survey(columns.value("date", padded))
        money.survey(padded)
        if options.unsettled or not columns.unsettled_status(padded):
            evidence.add(row, padded)
    money.check_conventions()
    dates.check_conversion()
    if not evidence.rows:
        _check_not_misread(reasons, options)
    return Layout(
        grid,
        options,
        columns,
        money,
        dates,
        classifier.selection,
        reasons,
        summaries,
        classifier.labeled - reasons.keys(),
        short_rows,
        Sample(columns, money, evidence.rows),
    )


def _check_not_misread(reasons: dict[int, str], options: FileOptions) -> None:
    """Raise TableError if a table has no transaction because of its options."""
    if _NOT_SELECTED in reasons.values():
        raise TableError(f"no transaction matches --where {', '.join(options.where or ())}")
    is_import = options.moves_money and not options.is_undo
    if is_import and not {TEXT_ROW, _UNKNOWN_STATUS}.isdisjoint(reasons.values()):
        row, reason = min(reasons.items())
        advice = "Check `--header-row`, `--date`, `--amount` and `--settled-values`"
        raise TableError(f"no row is a transaction (row {row}: {reason}). {advice}.")


class _RowClassifier:
    """Distinguishes transactions from the other rows of a table."""

    def __init__(
        self, grid: Grid, options: FileOptions, columns: Columns, money: MoneyColumns
    ) -> None:
        self.selection = RowFilter(columns, options)
        self.labeled: set[int] = set()
        self._grid = grid
        self._options = options
        self._columns = columns
        self._money = money
        self._labels = {fold(label_of(text)) for text in options.balance_rows or ()} - {""}

    def skip_reason(self, row: int, cells: list[str]) -> str | None:
        """Return the reason to skip a row, or None if the row must be a valid transaction."""
        skipped = self._grid.skipped
        if row in skipped or (skipped.has_hidden and isinstance(cells, HiddenRow)):
            return "listed in --skip-rows"
        reason = self._content_reason(row, cells)
        # A row with too many cells has shifted values. A closing balance may name no account.
        if self._options.where and used_width(cells) <= len(self._grid.header.cells):
            rejected = self.selection.rejected_values(cells)
            if any(rejected) or (rejected and not reason):
                return _NOT_SELECTED
        return reason

    def _content_reason(self, row: int, cells: list[str]) -> str | None:
        if row in self._grid.kept or ErrorCell in map(type, cells):
            return None
        if self._labels and any(fold(label_of(cell)) in self._labels for cell in cells):
            return BALANCE_ROW
        if self._options.unsettled == "skip" and self._columns.unsettled_status(cells):
            return "not settled"
        if self._options.unsettled == "skip" and self._columns.has_unknown_status(cells):
            return _UNKNOWN_STATUS
        if self._grid.is_header(cells):
            return "a repeated header"
        return self._summary_reason(row, cells) if self._columns.has_amount else None

    def _summary_reason(self, row: int, cells: list[str]) -> str | None:
        columns, labels = self._columns, summary_labels(cells)
        if labels:
            self.labeled.add(row)
        day, is_dated = columns.value("date", cells), "date" in columns.roles
        lacks_date = is_dated and split_date(day) is None
        if not (labels or lacks_date) or resembles_header(cells):
            return None
        # If the label is in the kind column, the row may be a real transaction.
        if is_dated and labels.get("balance") not in {None, columns.value("kind", cells).strip()}:
            return BALANCE_ROW
        amounts = "".join(cell for _, cell in self._money.amount_cells(cells))
        lacks_amount = not any(map(str.isdigit, amounts))
        lacks_user = not columns.value("user", cells).strip()
        if labels and (lacks_date or lacks_amount or lacks_user):
            # A payment to a company named Total is not a summary, even if its date is mistyped.
            is_mistyped = any(map(str.isdigit, day)) and day.strip() not in labels.values()
            return None if lacks_date and is_mistyped else TOTAL_ROW
        is_damaged = resembles_transaction(cells) or _JOINED_CELLS.search(cells[0][:1000])
        return TEXT_ROW if lacks_date and lacks_amount and not is_damaged else None
