"""Reads a table as typed records, and reports the rows that are invalid or are not transactions.

The table is read twice. The first pass determines the conventions of each column, because the other
cells in a column can disambiguate a cell. This module does not use the ledger.
"""

import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import copy
from decimal import Decimal
from itertools import combinations, islice
from typing import Any, Final, NamedTuple
from uuid import UUID

import msgspec

from bitnexus.cluster.bookkeeping.imports.amounts import SHARED_SYMBOLS, currency_code
from bitnexus.cluster.bookkeeping.imports.balance_labels import Label, mentions_balance, rate_label
from bitnexus.cluster.bookkeeping.imports.balance_rows import MIN_SUMMED_ROWS
from bitnexus.cluster.bookkeeping.imports.balances import BalanceCheck, Period
from bitnexus.cluster.bookkeeping.imports.columns import Columns
from bitnexus.cluster.bookkeeping.imports.dates import DateColumn, split_date
from bitnexus.cluster.bookkeeping.imports.entries import Fault
from bitnexus.cluster.bookkeeping.imports.errors import (
    CellError,
    QuestionError,
    RowFinding,
    TableError,
)
from bitnexus.cluster.bookkeeping.imports.header import (
    find_header,
    resembles_header,
    resembles_transaction,
    unused_name,
    used_width,
)
from bitnexus.cluster.bookkeeping.imports.money import MoneyColumns
from bitnexus.cluster.bookkeeping.imports.names import (
    SETTLED_WORDS,
    UNSETTLED_WORDS,
    fold,
    listed,
    summary_labels,
)
from bitnexus.cluster.bookkeeping.imports.options import (
    CONSTANT,
    NO_COLUMN,
    DecimalMark,
    FileOptions,
    UndoOptions,
)
from bitnexus.cluster.bookkeeping.imports.review import Evidence, Review
from bitnexus.cluster.bookkeeping.imports.row_checks import RowChecks
from bitnexus.cluster.bookkeeping.imports.rows import (
    DELIMITERS,
    ErrorCell,
    HiddenRow,
    Row,
    RowSource,
)
from bitnexus.cluster.bookkeeping.imports.selection import (
    HIDDEN,
    NOT_SELECTED,
    RowFilter,
    lists_hidden,
)
from bitnexus.cluster.bookkeeping.imports.totals import BALANCES_MATCH, ONE_BALANCE, Totals
from bitnexus.node.protocol.amounts import EXACT, Amount
from bitnexus.node.protocol.input.identifiers import warn_if_ambiguous

SOURCE_KEY: Final = "import_source"
"""The payload key for `--source`."""
ROLE_KEYS: Final = ("amount", "currency", "date", "memo", "reference")
"""The roles whose names are also used as payload keys."""
IMPORT_COLUMNS: Final = ("date", "money in", "money out", "currency", "memo", "reference")
"""The header that `reconcile --bank-only` writes. Such a file has no totals."""
BOOKING_COLUMNS: Final = (*IMPORT_COLUMNS, "book")
"""The same header if a person chose the counter-account of each row."""
_SAMPLE_ROWS: Final = 1_100
_SAMPLE_CHARACTERS: Final = 4 << 20
_SHOWN_CHARACTERS: Final = 60
_ROW_RANGE: Final = re.compile(r" *([0-9]{1,12})(?:-([0-9]{1,12}))? *")
_JOINED_CELLS: Final = re.compile(r"[;,\t|].*[;,\t|] *\"?-?[0-9][0-9.,]*\"? *(?:[;,\t|]|$)")
"""Matches a cell that contains a whole row separated by a different delimiter."""
_BALANCE_ROW: Final = "a balance"
_LISTED_ROW: Final = "listed in --skip-rows"
_TOTAL_ROW: Final = "a total"
_TEXT_ROW: Final = "no date and no amount"
_UNKNOWN_STATUS: Final = "not known to be settled"
_ANSWERS: Final = (("date",), ("amount",), ("units",), ("sign", "debit_values", "unsigned", "fee"))
"""The groups of options that earlier versions did not ask for, and that change ids or amounts."""
_OTHER_HEADER: Final = (
    "another table with different columns starts here. Import each table separately, with "
    "`--header-row N` and `--skip-rows ROWS`"
)


class Record(NamedTuple):
    """A transaction row."""

    row: int
    user: str
    kind: str
    amount: Amount | None
    day: str | None
    """The date as YYYY-MM-DD."""
    payload: dict[str, Any]
    """The values of `ROLE_KEYS`, and the other cells under their column names."""
    cells: list[str]
    """The cells that describe the row, in column order: all but the user and the money."""
    reference: str | None
    """The value in the column that `--id-from` selects."""
    identifier: UUID | None
    """The value in the `id` column, if there is one."""
    fee: Decimal = Decimal(0)
    """The fee that is charged in addition to `amount`. The payload's amount is net of it."""
    id_day: str | None = None
    """The date that the id is derived from, instead of `day`."""


class Skipped(NamedTuple):
    """A row that is not a transaction."""

    row: int
    reason: str


class Table:
    """A table with a known header and known column roles."""

    def __init__(
        self,
        rows: RowSource,
        options: FileOptions,
        split_at: Callable[[str], Iterator[Row]] | None = None,
    ) -> None:
        """Find the header, assign the roles and detect the column formats. Raises TableError."""
        self.options = options
        self.split_at = split_at
        """For CSV, returns the rows that a given delimiter produces."""
        self.has_unique_references = False
        """Whether the references are the bank's ids of the rows, rather than free text."""
        self.days: tuple[str, str] | None = None
        """The first and the last day of the period, if the file states a period."""
        self.states_opening = True
        """False if the opening balance is computed from a single balance and the rows."""
        self.redated: set[int] = set()
        """The rows that version 0.4 read with another date."""
        self.warnings: list[str] = []
        """The findings that do not stop `submit --file`. Set by `read`."""
        self.periods: list[Period] = []
        """The possible opening and closing balances, the likeliest first. Set by `read`."""
        self.direction = 0
        """The row order that the balances show, as in `BalanceCheck`. Set by `read`."""
        self.totals = Totals()
        """Set by `read`."""
        self._rows = rows
        self._skip = _row_ranges("--skip-rows", options.skip_rows)
        self._keep = _row_ranges("--keep-rows", options.keep_rows)
        self._new = _row_ranges("--new-rows", options.new_rows)
        head = [row for row in _sample(rows()) if not _contains(self._skip, row[0])]
        self.header = find_header(head, options)
        self._width = used_width(self.header.cells) or len(self.header.cells)
        sample = [cells for row, cells in head if row > self.header.row and used_width(cells)]
        self._sample = [cells for cells in sample if not self._is_header(cells)]
        self.doubts: list[str] = []
        """The questions that do not stop `submit --file`."""
        self.unconfirmed: str | None = None
        """See `Review.unconfirmed`."""
        self._is_balance_guessed = False
        self._review()
        self.ignored_keys = {key for at, key in self._keys.items() if at in self.columns.ignored}
        """The payload keys of the columns in `--ignore-columns`."""

    @property
    def is_dated(self) -> bool:
        """Whether the table has a date column."""
        return "date" in self.columns.roles

    @property
    def is_confirmed(self) -> bool:
        """Whether `read` found that the amounts lead from one stated balance to another."""
        return self.totals.check == BALANCES_MATCH

    @property
    def mark(self) -> DecimalMark | None:
        """The decimal mark of the amounts, if it is known."""
        return self._money.mark

    def is_declared(self, row: int) -> bool:
        """Return whether `--new-rows` declares a row a new transaction."""
        return _contains(self._new, row)

    def body(self) -> Iterator[Row]:
        """Yield the rows below the header that are not blank."""
        for row, cells in self._rows():
            if row > self.header.row and any(map(str.strip, cells)):
                yield row, cells

    def describe(self) -> list[tuple[str, str]]:
        """Return each assigned role with its column or constant, for the preview."""
        columns = self.columns
        found = {role: f"{value!r} in every row" for role, value in columns.constants.items()}
        for role, at in columns.roles.items():
            found[role] = f"column {at + 1}, {columns.names[at]!r}".removesuffix(
                f", 'column {at + 1}'"
            )
        if self.is_dated and len(orders := self._dates.orders()) == 1:
            found["date"] += f", {orders[0]}"
        for role in found.keys() & {"amount", "debit", "credit"} if self._money.mark else ():
            found[role] += f", decimal {self._money.mark}"
        for at in columns.fallback_memos:
            found["memo"] += f", or else {columns.names[at]!r}"
        fields = self.options.__struct_fields__
        return [(self.options.flag(role)[2:], found[role]) for role in fields if role in found]

    def former_readings(self) -> Iterator[Table]:
        """Yield the other readings under which an earlier version may have imported the table."""
        fields = {name: getattr(self.options, name) for name in FileOptions.__struct_fields__}
        fields |= {"balance": NO_COLUMN, "unsettled": "record", "ignore_columns": None}
        seen = [_reading(self.columns, self.options)]
        changes: list[dict[str, Any]] = [
            dict.fromkeys(sum(groups, ()))
            for size in range(1, len(_ANSWERS) + 1)
            for groups in combinations(_ANSWERS, size)
        ]
        if self.options.debit_values:  # Version 0.8 ignored a column that marks only money in.
            changes.append({"sign": None, "debit_values": None, "unsigned": "debit"})
        if self.is_dated and self.columns.has_spaced_dates(self.columns.roles["date"]):
            changes.append({"date": NO_COLUMN})  # Version 0.12 could not read such dates.
        code = self.columns.constants.get("currency")
        for at, cell in enumerate(self._first_cells):
            if cell.strip() == code and self.columns.currencies.is_original(at):
                changes.append({"currency": str(at + 1)})  # Version 0.12 chose such a column.
        for change in changes:
            options = FileOptions(**fields | change)
            with suppress(TableError):  # The earlier version also refused this reading.
                reading = _reading(Columns(self.header, self._sample, options), options)
                if reading not in seen:
                    seen.append(reading)
                    yield Table(self._rows, options)

    def restated(self, currency: str | None) -> Table | None:
        """Return the table with the option `--currency =CODE` added or omitted. Raises TableError.

        `currency` is the currency of the accounts. Returns None if the option contradicts it.
        """
        options, given = self.options, self.options.currency or ""
        is_stated = given.startswith(CONSTANT)
        code = given.removeprefix(CONSTANT)
        if currency is None or (is_stated and (currency_code(code) or code.upper()) != currency):
            return None
        if options.moves_money and not options.is_undo:  # The answers are already checked.
            options = UndoOptions(**msgspec.structs.asdict(options))
        options = msgspec.structs.replace(
            options, currency=None if is_stated else CONSTANT + currency
        )
        table = copy(self)  # A bank statement keeps its entries.
        Table.__init__(table, self._rows, options)
        return table

    def uncorrected(self) -> Table | None:
        """Return the table as an earlier version read it with the same options, if that differs."""
        return None

    def read(self) -> Iterator[Record | Skipped | Fault]:
        """Yield the outcome of each row that is not blank, and then any balance mismatch.

        Raises:
            TableError: a value is ambiguous without another option.
        """
        self._row_checks = RowChecks(self.columns, self._money)
        yield from self._preamble()
        # A user column can name the account, or the counterparty of a single account.
        stated = self._stated_balances()
        by_currency, by_user = BalanceCheck(stated), BalanceCheck(stated)
        total, count, invalid = Decimal(0), 0, set()
        self.totals, self.periods, self.warnings = Totals(), [], []
        for row, cells in self.body():
            padded = self._padded(cells)
            if reason := self._reasons.get(row):
                self._note_skipped(row, padded, reason)
                yield Skipped(row, _with_text(reason, cells))
                continue
            try:
                self._check_cells(cells)
                self._check_settled(row, padded)
                record = self._record(row, padded)
                amount, currency = record.amount or (Decimal(0), None)
                self._note_record(record, padded)
                if not _contains(self._keep, row):
                    self._check_not_merged(row, cells)
                    self._check_not_summary(
                        row, padded, summed=count if amount == total != 0 else 0
                    )
                total, count = EXACT.add(total, amount), count + 1
                amount = EXACT.subtract(amount, record.fee)
                self.totals.add(amount, currency)
                if "balance" in self.columns.roles and self.columns.has_amount:
                    balance = self._money.balance(padded)
                    balance = balance and self._money.in_major_units(balance, currency)
                    by_currency.add(row, currency, amount, balance, record.day)
                    by_user.add(row, (record.user, currency), amount, balance)
            except CellError as error:
                invalid.add(row)
                yield Fault(row, _OTHER_HEADER if resembles_header(cells) else str(error))
            except QuestionError as error:
                raise QuestionError(f"row {row}: {error}", **error.assumed) from error
            else:
                yield record
        mismatches = [] if invalid else list(self._final_checks(by_currency, by_user))
        for fault in [*self._questions(), *mismatches]:
            if fault.line not in invalid:
                invalid.add(fault.line)
                yield fault

    def check_currencies(self, currency_of: Callable[[str], str | None]) -> None:
        """Compare the currencies that `read` found with the accounts.

        Raises:
            TableError: a row would be booked in its account's currency, but states another.
        """
        for found in self._row_checks.account_findings(currency_of):
            raise TableError(f"row {found.row}: {found.text}.")

    def _questions(self) -> Iterator[Fault]:
        """Yield the findings that stop an import. For `submit --file`, they are warnings."""
        # An undo must read the rows as an earlier version recorded them.
        for found in () if self.options.is_undo or self._is_own_format else self._findings():
            if self.options.moves_money:
                yield Fault(found.row, found.text)
            else:
                self.warnings.append(f"row {found.row}: {found.text}.")

    def _findings(self) -> Iterator[RowFinding]:
        period = self.periods[0] if self.periods and self.is_confirmed else None
        yield from self._row_checks.balance_findings(period, self.direction)
        yield from self._row_checks.currency_findings()
        if self._converted:
            rows = ",".join(map(str, self._converted))
            yield RowFinding(
                self._converted[0],
                "`--where` omits the row, although its amount is in the selected currency. If the "
                "amount is converted, list that column in `--ignore-columns` instead of `--where`. "
                f"Otherwise pass `--skip-rows {rows}`",
            )

    def _note_record(self, record: Record, cells: list[str]) -> None:
        if record.amount is None:
            return
        self._row_checks.add_currency(record.row, cells, record.user, record.amount.currency)
        is_kept = _contains(self._keep, record.row)
        if self._filter.assumes_currency and record.amount.value:
            self._row_checks.add_selected(record.row, cells, is_kept=is_kept)
        if "user" in self.columns.constants:
            net = EXACT.subtract(record.amount.value, record.fee)
            self._row_checks.add_amount(record.row, cells, record.day, net, is_kept=is_kept)

    def _note_skipped(self, row: int, cells: list[str], reason: str) -> None:
        if reason not in {_BALANCE_ROW, _LISTED_ROW, _TOTAL_ROW, _TEXT_ROW}:
            return
        is_unnamed = reason == _LISTED_ROW and not summary_labels(cells)  # `Total` is no balance.
        is_balance = reason == _BALANCE_ROW or is_unnamed or any(map(mentions_balance, cells))
        if self.columns.has_amount and is_balance:
            with suppress(CellError, TableError):  # The first transaction is invalid.
                self._row_checks.add_balance(row, cells, self._first_currency())

    @property
    def _is_own_format(self) -> bool:
        """Whether `reconcile --bank-only` wrote the table, whose rows cause no questions."""
        return tuple(self.header.cells) in {IMPORT_COLUMNS, BOOKING_COLUMNS}

    def _review(self) -> None:
        """Assign the roles and apply what the data implies. Raises TableError for what is open.

        `submit --file` moves no money. It keeps its reading, and the open questions are warnings.
        """
        evidence = self._survey()
        if not evidence.rows and NOT_SELECTED in self._reasons.values():
            raise TableError(
                f"no transaction matches --where {', '.join(self.options.where or ())}"
            )
        if not self.columns.has_amount:
            return
        review = Review(self.columns, self._money, self.options, evidence)
        if self.options.moves_money:
            if review.inferred:
                self.options = msgspec.structs.replace(self.options, **review.inferred)
                self._review()
                return
        else:
            self._apply_to_records(review.inferred)
        questions, self.unconfirmed = review.questions, review.unconfirmed
        if not evidence.rows and {_TEXT_ROW, _UNKNOWN_STATUS} & set(self._reasons.values()):
            row, reason = min(self._reasons.items())
            advice = "Check `--header-row`, `--date`, `--amount` and `--settled-values`"
            questions = [QuestionError(f"no row is a transaction (row {row}: {reason}). {advice}.")]
        if self.options.is_undo:
            return
        if questions and self.options.moves_money:
            assumed = {name: value for one in questions for name, value in one.assumed.items()}
            raise QuestionError("\n".join(map(str, questions)), **assumed)
        self.doubts += map(str, questions)

    def _apply_to_records(self, inferred: dict[str, str]) -> None:
        """Use an inferred balance column, which changes no record, and report the rest."""
        if "balance" in inferred and "fee" not in inferred:
            self.columns.roles["balance"] = self.columns.names.index(inferred["balance"])
            self._is_balance_guessed = True
        for role in sorted(inferred.keys() & {"date", "fee"}):
            self.doubts.append(
                f"column {inferred[role]!r} appears to be the {role}, but is not used. "
                f"Pass `--{role} {shlex.quote(inferred[role])}`."
            )

    def _survey(self) -> Evidence:
        """Find the roles, the rows to skip and the conventions of the others. Raises TableError."""
        options = self.options
        self.columns = Columns(self.header, self._sample, options)
        self._id_at = self._find_id_column(self._sample)
        self._keys = self._payload_keys()
        self._dates = DateColumn(options.dates, options.century_start)
        self._money = MoneyColumns(self.columns, options)
        self._filter = RowFilter(self.columns, options)
        self._settled = SETTLED_WORDS | listed(options.settled_values)
        self._short_rows = 0
        self._last_row = 0
        self._reasons: dict[int, str] = {}
        """The reason for each row that is skipped."""
        self._labels: dict[int, str] = {}
        """The labels of the rows that are not skipped but may be summaries."""
        self._balance_rows: list[Row] = []
        self._converted: list[int] = []
        """The rows that `--where` omits, although they are in the selected currency."""
        evidence = Evidence(len(self.columns.names))
        for row, cells in self.body():
            padded = self._padded(cells)
            labels = summary_labels(cells) if self.columns.has_amount else {}
            if reason := self._skip_reason(row, padded, labels):
                self._reasons[row] = reason
                if reason == _BALANCE_ROW:
                    self._balance_rows.append((row, padded))
                elif reason == NOT_SELECTED and self._is_converted(row, padded, labels):
                    self._converted.append(row)
                continue
            if labels:
                self._labels[row] = next(iter(labels.values()))
            self._last_row = row
            self._short_rows += len(cells) < self._width
            self._dates.survey(self.columns.value("date", padded))
            self._money.survey(padded)
            if options.unsettled or not self._unsettled(padded):
                evidence.add(row, padded)
                if evidence.rows[-1][0] == row and self._is_summary(row, padded):
                    evidence.summaries.add(row)
        self._first_cells = evidence.rows[0][1] if evidence.rows else []
        self._money.check_conventions()
        self._dates.check_conversion()
        return evidence

    def _is_converted(self, row: int, cells: list[str], labels: dict[str, str]) -> bool:
        return self._filter.omits_own_currency(cells) and not self._content_reason(
            row, cells, labels
        )

    def _is_summary(self, row: int, cells: list[str]) -> bool:
        """Return whether a row that is not skipped lacks a date, or has the label of a summary."""
        if self.is_dated and split_date(self.columns.value("date", cells)) is None:
            return True
        is_labeled = row in self._labels or max(map(rate_label, cells)) >= Label.TERM
        return is_labeled and not _contains(self._keep, row)

    def _stated_balances(self) -> dict[int, Decimal]:
        """Return the balances stated in opening and closing rows, omitting unparsable values."""
        stated = {}
        for row, cells in self._balance_rows:
            with suppress(CellError, TableError):
                if (balance := self._money.balance(cells)) is not None:
                    stated[row] = self._money.in_major_units(balance, self._first_currency())
        return stated

    def _first_currency(self) -> str | None:
        """Return the currency of the first transaction, because a balance row may not state it."""
        return self._money.read(self._first_cells).currency if self._first_cells else None

    def _final_checks(self, by_currency: BalanceCheck, by_user: BalanceCheck) -> Iterator[Fault]:
        columns = self.columns
        has_currency = self.options.moves_money or "currency" in columns.roles | columns.constants
        if self._money.shared_symbols and not has_currency:
            symbol = min(self._money.shared_symbols)
            example = SHARED_SYMBOLS[symbol].partition("|")[0]
            self.warnings.append(
                f"several currencies use the symbol {symbol}, so those amounts have no currency. "
                f"To set it, pass `--currency ={example}` or another code."
            )
        mismatch = by_currency.mismatch()
        self.periods = [] if mismatch else by_currency.periods()
        self.direction = by_currency.direction
        is_per_user = 2 * by_user.steps >= by_currency.steps and by_user.steps
        if mismatch is None or (is_per_user and by_user.mismatch() is None):
            if self.periods:
                self.totals.closing = f"{self.periods[0].closing:f}"
            if by_currency.has_two_balances or by_user.has_two_balances:
                self.totals.check = BALANCES_MATCH
            elif self.periods:
                self.totals.check = ONE_BALANCE
            elif self.options.balance == NO_COLUMN:
                self.totals.check = "not run, because it is turned off"
            return
        row, detail = mismatch
        advice = "Check the amounts, their signs and missing rows"
        is_unrelated = by_currency.is_unrelated and self.options.balance is None
        if is_unrelated:
            name = columns.name("balance")
            detail = f"column {name!r} never changes by the amount of a row"
            advice = f"If it is not a running balance, pass `--ignore-columns {shlex.quote(name)}`"
        if self.options.moves_money or not (is_unrelated or self._is_balance_guessed):
            yield Fault(row, f"{detail}. {advice}")
        else:
            self.warnings.append(f"row {row}: {detail}. {advice}.")
            self.totals.check = "failed"

    def _preamble(self) -> Iterator[Skipped | Fault]:
        for row, cells in self._rows():
            if row > self.header.row or (row == self.header.row and any(self.header.cells)):
                return
            is_chosen = self.options.header_row or _contains(self._skip, row)
            if resembles_transaction(cells) and used_width(cells) >= self._width and not is_chosen:
                detail = f"this may be a transaction, but the header is in row {self.header.row}"
                yield Fault(row, f"{detail}. Pass `--skip-rows {row}` or `--header-row N`")
            elif used_width(cells):
                if not _contains(self._skip, row):
                    self._row_checks.add_title(row, cells)
                self._note_skipped(row, self._padded(cells), _TEXT_ROW)
                yield Skipped(row, _with_text("above the table", cells))

    def _skip_reason(self, row: int, cells: list[str], labels: dict[str, str]) -> str | None:
        """Return the reason to skip a row, or None if the row must be a valid transaction."""
        is_hidden = isinstance(cells, HiddenRow) and lists_hidden(self.options.skip_rows)
        if is_hidden or _contains(self._skip, row):
            return _LISTED_ROW
        reason = self._content_reason(row, cells, labels)
        # A row with too many cells has shifted values. A closing balance may name no account.
        if self.options.where and used_width(cells) <= len(self.header.cells):
            rejected = self._filter.rejected_values(cells)
            if any(rejected) or (rejected and not reason):
                return NOT_SELECTED
        return reason

    def _content_reason(self, row: int, cells: list[str], labels: dict[str, str]) -> str | None:
        if _contains(self._keep, row) or ErrorCell in map(type, cells):
            return None
        if self.options.unsettled == "skip" and self._unsettled(cells):
            return "not settled"
        if self.options.unsettled == "skip" and self._is_unknown_status(cells):
            return _UNKNOWN_STATUS
        if self._is_header(cells):
            return "a repeated header"
        return self._summary_reason(cells, labels) if self.columns.has_amount else None

    def _summary_reason(self, cells: list[str], labels: dict[str, str]) -> str | None:
        day = self.columns.value("date", cells)
        lacks_date = self.is_dated and split_date(day) is None
        if not (labels or lacks_date) or resembles_header(cells):
            return None
        # If the label is in the kind column, the row may be a real transaction.
        kind = self.columns.value("kind", cells).strip()
        if self.is_dated and labels.get("balance") not in {None, kind}:
            return _BALANCE_ROW
        amounts = "".join(cell for _, cell in self._money.amount_cells(cells))
        lacks_amount = not any(map(str.isdigit, amounts))
        lacks_user = not self.columns.value("user", cells).strip()
        if labels and (lacks_date or lacks_amount or lacks_user):
            # A payment to a company named Total is not a summary, even if its date is mistyped.
            is_mistyped = any(map(str.isdigit, day)) and day.strip() not in labels.values()
            return None if lacks_date and is_mistyped else _TOTAL_ROW
        is_damaged = resembles_transaction(cells) or _JOINED_CELLS.search(cells[0][:1000])
        return _TEXT_ROW if lacks_date and lacks_amount and not is_damaged else None

    def _check_cells(self, cells: list[str]) -> None:
        for name, cell in zip(self.columns.names, cells, strict=False):
            if isinstance(cell, ErrorCell):
                raise CellError(f"{name}: {cell}")
        # Some exporters omit trailing empty cells. A single short row is more likely damaged.
        is_short = len(cells) < self._width and self._short_rows == 1
        if is_short or (len(cells) > len(self.header.cells) and used_width(cells) > self._width):
            raise CellError(
                f"the row has {len(cells)} cells, but the table has {self._width} columns"
            )

    def _check_settled(self, row: int, cells: list[str]) -> None:
        is_decided = self.options.unsettled is not None or _contains(self._keep, row)
        if not is_decided and (status := self._unsettled(cells)):
            raise CellError(
                f"the status is {status!r}. Pass `--unsettled skip` or `--unsettled record`"
            )

    def _check_not_merged(self, row: int, cells: list[str]) -> None:
        """Raise CellError if a stray quote appears to have joined two transactions."""
        for cell in cells:
            for delimiter in DELIMITERS if "\n" in cell else ():
                parts = cell.replace("\n", delimiter).split(delimiter)
                if cell.count(delimiter) >= self._width - 1 and resembles_transaction(parts):
                    raise CellError(
                        "a quoted cell appears to contain another row. Remove the stray quote, "
                        f"or pass `--keep-rows {row}` if the row is one transaction"
                    )

    def _check_not_summary(self, row: int, cells: list[str], *, summed: int) -> None:
        """Raise CellError for a valid row that may not be a transaction.

        `summed` is the number of earlier rows if the amount equals their sum, and otherwise 0.
        """
        if not self.columns.has_amount:
            return
        label = self._labels.get(row)
        is_sum = summed > 1 and not self.is_dated and "" in cells[: self._width]
        if row == self._last_row and summed >= MIN_SUMMED_ROWS:
            is_sum |= not self.columns.value("balance", cells).strip()
        if (label or is_sum) and not self._is_own_format:
            label = label or next(filter(mentions_balance, cells), "")[:_SHOWN_CHARACTERS]
            cause = f"{label!r} may mark a summary" if label else "the amount looks like a total"
            raise CellError(
                f"{cause}. Pass `--skip-rows {row}`, or `--keep-rows {row}` if the row is a "
                "transaction"
            )

    def _record(self, row: int, cells: list[str]) -> Record:
        columns, options = self.columns, self.options
        for role in ("user", "kind", "id_from"):
            if role in columns.roles and not columns.value(role, cells).strip():
                raise CellError(f"{columns.name(role)} is empty, but {options.flag(role)} needs it")
        payload = {
            key: str(cells[at])
            for at, key in self._keys.items()
            if cells[at] or self.header.cells[at]
        }
        described = list(cells)
        day = None
        amount = self._money.read(cells) if columns.has_amount else None
        fee = self._money.fee(cells)
        if amount is not None:
            value, fee = (
                self._money.in_major_units(n, amount.currency) for n in (amount.value, fee)
            )
            amount = Amount(value, amount.currency)
            payload["amount"] = f"{EXACT.subtract(amount.value, fee) if fee else amount.value:f}"
            if amount.currency is not None:
                payload["currency"] = amount.currency
            elif "currency" in columns.roles:
                payload.pop("currency", None)
        if self.is_dated:
            at = columns.roles["date"]
            try:
                day, time = self._dates.read(cells[at])
            except CellError as error:
                advice = f"Correct it, or pass `--skip-rows {row}` or `--date none`"
                raise CellError(f"{columns.name('date')}: {error}. {advice}") from error
            payload["date"] = day
            described[at] = payload[self._keys.get(at, "date")] = day + time
        for role in ("memo", "reference"):
            if text := columns.value(role, cells).strip():
                payload.setdefault(role, text)
        if options.source:
            payload[SOURCE_KEY] = options.source
        for role in columns.roles.keys() & {"user", "amount", "debit", "credit", "currency"}:
            described[columns.roles[role]] = ""
        user, kind = (columns.value(role, cells).strip() for role in ("user", "kind"))
        reference = str(columns.value("id_from", cells)) or None
        return Record(
            row,
            user,
            kind,
            amount,
            day,
            payload,
            described,
            reference,
            self._identifier(cells),
            fee,
        )

    def _identifier(self, cells: list[str]) -> UUID | None:
        if self._id_at is None or not (cell := cells[self._id_at].strip()):
            return None
        if (identifier := _uuid(cell)) is None:
            raise CellError(
                f"id: {cell!r} is not a UUID. For other references, pass `--id-from id`"
            )
        warn_if_ambiguous(cell)
        return identifier

    def _find_id_column(self, sample: list[list[str]]) -> int | None:
        """Return the index of a column `id` that contains transaction ids."""
        if self.options.id_from is not None or "id" not in self.columns.names:
            return None
        at = self.columns.names.index("id")
        filled = [cell.strip() for cells in sample for cell in cells[at : at + 1] if cell.strip()]
        return at if not filled or any(map(_uuid, filled)) else None

    def _payload_keys(self) -> dict[int, str]:
        """Return the payload key for each column that is copied to the payload unchanged."""
        columns = self.columns
        moved = ["user", "kind", *["amount"] * (self.options.amount is not None)]
        dropped = {columns.roles.get(role) for role in moved} - {columns.roles.get("id_from")}
        reserved = {role for role in ROLE_KEYS if role in columns.roles | columns.constants}
        reserved |= {"amount"} if columns.has_amount else set()
        keys = {}
        for at, name in enumerate(columns.names):
            if at not in dropped and at != self._id_at:
                is_taken = name == SOURCE_KEY or (
                    name in reserved and columns.roles.get(name) != at
                )
                keys[at] = unused_name(name, columns.names) if is_taken else name
        return keys

    def _unsettled(self, cells: list[str]) -> str | None:
        """Return the status of a row that is pending or failed. Some banks put it in the date."""
        for role in ("status", "date") if self.columns.has_amount else ():
            cell = self.columns.value(role, cells).strip()
            if (
                cell[:1].isalpha()
                and fold(cell) in UNSETTLED_WORDS
                and fold(cell) not in self._settled
            ):
                return cell
        return None

    def _is_unknown_status(self, cells: list[str]) -> bool:
        """Return whether `--unsettled skip` skips a row because its status is not listed."""
        status = self.columns.value("status", cells)
        is_strict = self.options.moves_money or self.options.settled_values is not None
        return is_strict and not listed(status) - {"-"} <= self._settled

    def _is_header(self, cells: list[str]) -> bool:
        names = self.header.cells[: self._width]
        return any(names) and [cell.strip("\ufeff ") for cell in cells[: self._width]] == names

    def _padded(self, cells: list[str]) -> list[str]:
        return type(cells)(cells + [""] * (len(self.header.cells) - len(cells)))


def _reading(columns: Columns, options: FileOptions) -> tuple[object, ...]:
    """Return the choices that determine the ids and the amounts of a table's rows."""
    roles = ("date", "amount", "debit", "credit", "sign", "fee", "currency")
    return (
        *map(columns.roles.get, roles),
        options.unsigned == "debit",
        options.units == "minor",
        options.debit_values,
    )


def _sample(rows: Iterator[Row]) -> Iterator[Row]:
    size = 0
    for row in islice((row for row in rows if any(row[1])), _SAMPLE_ROWS):
        yield row
        size += sum(map(len, row[1])) + 16 * len(row[1])
        if size > _SAMPLE_CHARACTERS:
            return


def _row_ranges(flag: str, text: str | None) -> list[range]:
    """Parse the value of an option such as `--skip-rows`. Raises TableError."""
    ranges = []
    for part in [] if text is None else text.split(","):
        if part.strip() == HIDDEN:
            continue
        found = _ROW_RANGE.fullmatch(part)
        if found is None or int(found[2] or found[1]) < int(found[1]):
            raise TableError(f"{flag} {text}: expected row numbers, such as 2,15-17")
        ranges.append(range(int(found[1]), int(found[2] or found[1]) + 1))
    return ranges


def _contains(ranges: list[range], row: int) -> bool:
    return bool(ranges) and any(row in one for one in ranges)


def _uuid(text: str) -> UUID | None:
    try:
        return UUID(text)
    except ValueError:
        return None


def _with_text(reason: str, cells: list[str]) -> str:
    text = " | ".join(" ".join(cell.split()) for cell in cells if cell.strip())
    return f"{reason}: {text[:_SHOWN_CHARACTERS]}{'...' * (len(text) > _SHOWN_CHARACTERS)}"
