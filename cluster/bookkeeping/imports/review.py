"""Finds whatever could change an amount or its date and is not understood.

Each finding is resolved by the running balance or becomes a question. The rules use the shape of
the data. A known word can settle a question, but an unknown word never does.
"""

import re
import shlex
from collections.abc import Callable, Sequence
from decimal import Decimal
from itertools import pairwise, permutations, product
from typing import Final

from bitnexus.cluster.bookkeeping.imports import arithmetic
from bitnexus.cluster.bookkeeping.imports.amounts import currency_code, split_amount
from bitnexus.cluster.bookkeeping.imports.arithmetic import Numbers
from bitnexus.cluster.bookkeeping.imports.balance_rows import MIN_SUMMED_ROWS
from bitnexus.cluster.bookkeeping.imports.balances import BalanceCheck, exact_sum, rounded
from bitnexus.cluster.bookkeeping.imports.columns import AMOUNT_ROLES, Columns
from bitnexus.cluster.bookkeeping.imports.dates import DateColumn, split_date
from bitnexus.cluster.bookkeeping.imports.errors import CellError, QuestionError
from bitnexus.cluster.bookkeeping.imports.header import is_money, is_serial_number, split_unit
from bitnexus.cluster.bookkeeping.imports.money import MoneyColumns, fee_sign
from bitnexus.cluster.bookkeeping.imports.names import (
    CREDIT_WORDS,
    DEBIT_WORDS,
    SETTLED_WORDS,
    UNSETTLED_WORDS,
    USUAL_NAMES,
    VALUE_DATE_NAMES,
    fold,
    listed,
    sign_word,
    summary_labels,
)
from bitnexus.cluster.bookkeeping.imports.options import EMPTY_CELL, NO_COLUMN, FileOptions
from bitnexus.cluster.bookkeeping.imports.rows import CurrencyCell, HiddenRow, NumberCell, Row
from bitnexus.cluster.bookkeeping.imports.selection import HIDDEN, RowFilter
from bitnexus.consensus.currencies import DECIMALS
from bitnexus.node.protocol.amounts import EXACT, Amount

_HEAD_ROWS: Final = 1_000
_FEW_VALUES: Final = 20
_SHOWN: Final = 8
_MIN_SERIALS: Final = 3
_DIRECTIONS: Final = 2
_CENTS: Final = 100
_MAX_PLACEHOLDERS: Final = 2
_CODE: Final = re.compile(r" *(?:0+[1-9]|.*[^\W\d])")
"""Matches a number with leading zeros or with a letter."""
_CREDIT_MARKS: Final = CREDIT_WORDS | {*USUAL_NAMES["credit"]}
_DEBIT_MARKS: Final = (DEBIT_WORDS | {*USUAL_NAMES["debit"]}) - {"-"}
_CLEAR_MARKS: Final = frozenset({"cr", "crdt", "+"})
"""Unlike `Credit`, `Income` or `C`, these marks are not also card types, categories or codes."""
_MAX_MEMO_MARKS: Final = 2
"""A memo or reference column with more values holds text, even if some of its cells are empty."""
_TEXT_ROLES: Final = ("memo", "reference")
_BLANKS: Final = frozenset({"", "-"})
_CARD: Final = re.compile(r"card|karte|kaart|carte|carta|tarjeta|kort|карт|卡|カー")


class Evidence:
    """The first rows of a table, and each later row that adds a value to a column with few values.

    A fee or a failed payment is therefore found even if it first occurs in the last row.
    """

    def __init__(self, width: int) -> None:
        self.rows: list[Row] = []
        self.summaries: set[int] = set()
        """The numbers of the rows that the second pass refuses as totals or balances."""
        self._values: dict[int, set[str]] = {at: set() for at in range(width)}
        self._has_hidden = False

    def add(self, row: int, cells: list[str]) -> None:
        """Add the next transaction row."""
        new = [at for at, values in self._values.items() if cells[at] not in values]
        for at in new:
            self._values[at].add(cells[at])
            if len(self._values[at]) > _FEW_VALUES:
                del self._values[at]
        is_first_hidden = isinstance(cells, HiddenRow) and not self._has_hidden
        self._has_hidden |= is_first_hidden
        if new or is_first_hidden or len(self.rows) < _HEAD_ROWS:
            self.rows.append((row, cells))


class Review:
    """What the data shows about a table's reading, and the questions that remain."""

    def __init__(
        self, columns: Columns, money: MoneyColumns, options: FileOptions, evidence: Evidence
    ) -> None:
        """Review a surveyed table. Raises QuestionError if an amount is ambiguous."""
        self.inferred: dict[str, str] = {}
        """The options that the data implies."""
        self.questions: list[QuestionError] = []
        self.unconfirmed: str | None = None
        """The question about a single row's direction, which the account's balance can answer."""
        self._columns, self._money, self._options = columns, money, options
        self._all_rows = evidence.rows
        self._rows: list[list[str]] = []
        """The rows whose amounts can be read."""
        self._amounts: list[Amount] = []
        self._fees: list[Decimal] = []
        self._payments: list[int] = []
        """The indexes of the rows that do not look like totals or balances."""
        invalid = None
        for row, cells in evidence.rows:
            try:
                amount, fee = money.read(cells), money.fee(cells)
            except CellError as error:
                invalid = invalid or QuestionError(f"row {row}: {error}.")
                continue
            except QuestionError as error:
                raise QuestionError(f"row {row}: {error}", **error.assumed) from error
            if row not in evidence.summaries:
                self._payments.append(len(self._rows))
            self._rows.append(cells)
            self._amounts.append(amount)
            self._fees.append(fee)
        self._values = [amount.value for amount in self._amounts]
        if self._ends_with_total():
            self._payments.pop()
        self._net = list(map(EXACT.subtract, self._values, self._fees))
        self._numbers = {
            at: [arithmetic.number(cells[at], money.mark) for cells in self._rows]
            for at in columns.unassigned()
            if self._is_numeric(at) and at != columns.roles.get("id_from")
            if at not in columns.currencies.amount_roles
        }
        dated = [
            at for at in columns.date_candidates() if 2 * len(self._cells(at)) >= len(self._rows)
        ]
        self._dated = [columns.roles["date"], *dated] if "date" in columns.roles else []
        """The date column, and the unassigned columns in which most rows have a date."""
        self._check = BalanceCheck({})
        self._checked: list[int] = []
        """The indexes of the rows whose amounts the running balance confirms."""
        if self._rows:
            self._review()
        if invalid and self.questions:  # An invalid row breaks the balance, and causes questions.
            self.questions.insert(0, invalid)

    def _ends_with_total(self) -> bool:
        """Return whether the last row is the sum of the others, which the second pass refuses."""
        values = [self._values[row] for row in self._payments]
        if len(values) <= MIN_SUMMED_ROWS or self._options.keep_rows not in {None, HIDDEN}:
            return False
        return values[-1] == exact_sum(values[:-1])

    def _currencies(self) -> set[str | None]:
        """Return the currencies of the rows. One running balance cannot have several."""
        stated = self._columns.currencies
        stated.weigh_balance([self._rows[row] for row in self._checked if self._values[row]])
        found: set[str | None] = set()
        for cells, amount in zip(self._rows, self._amounts, strict=True):
            if len(codes := stated.codes(cells)) <= 1:  # `--where` cannot divide a row.
                found |= {*codes} or {amount.currency}
        return found

    def _review(self) -> None:
        self._find_balance()
        at = self._columns.roles.get("currency")
        if (
            at is not None
            and not self._options.currency
            and self._columns.currencies.is_original(at)
        ):
            self._ask(self._columns.original_currency_question(at), currency=NO_COLUMN)
        elif question := RowFilter(self._columns, self._options).question(
            self._all_rows,
            self._currencies(),
            outgoing=[cells for at, cells in enumerate(self._rows) if self._values[at] < 0],
            is_confirmed=bool(self._checked),
        ):
            self.questions.append(question)
            if self._options.moves_money and not self._options.is_undo:
                return  # The other questions depend on the selected rows.
        self._review_sign_values()
        self._review_marks()
        self._review_direction()
        self._review_unsigned()
        self._review_units()
        self._review_status()
        self._review_amounts()
        self._review_dates()
        self._review_currency()
        self._review_stated_currencies()
        self._review_edges()

    def _find_balance(self) -> None:
        """Find the balance column and the fee column under which the rows add up."""
        roles, options = self._columns.roles, self._options
        candidates = [roles["balance"]] if "balance" in roles else list(self._numbers)
        fees = [at for at in self._numbers if self._is_amount(at) and options.fee is None]
        limit = arithmetic.MAX_COMPARED_COLUMNS
        related = []
        for at in candidates[:limit]:
            balances = [arithmetic.number(cells[at], self._money.mark) for cells in self._rows]
            for fee in (None, *(one for one in fees[:limit] if one != at)):
                if self._accept(at, balances, fee):
                    return
            pairs = zip(balances, self._net, strict=True)
            after = [None if one is None else EXACT.add(one, net) for one, net in pairs]
            debts = [arithmetic.debt(cells[at], self._money.mark) for cells in self._rows]
            check = self._run(balances, None)
            is_long = check.steps > 1  # Two rows can add up by chance under an unusual convention.
            if is_long and options.balance != NO_COLUMN and self._accept(at, debts):
                self._review_debt(at)
                return
            if is_long and self._accept(at, after):
                self._money.is_balance_before = True
                return
            is_frequent = is_long and 2 * check.related >= check.steps
            related += [at] * (is_frequent and self._is_related(at, check))
        if related:  # The second pass reports the row that does not add up.
            self._assign_balance(related[0])

    def _run(self, balances: Numbers, fee_at: int | None) -> BalanceCheck:
        check = BalanceCheck({})
        fees: Numbers = self._fees
        if fee_at is not None:
            sign = fee_sign(zip(self._values, self._numbers[fee_at], strict=True))
            fees = [fee and EXACT.multiply(fee, sign) for fee in self._numbers[fee_at]]
        for at, amount in enumerate(self._amounts[:_HEAD_ROWS]):
            net = EXACT.subtract(amount.value, fees[at] or 0)
            check.add(at, amount.currency, net, balances[at])
        return check

    def _is_related(self, at: int, check: BalanceCheck) -> bool:
        """Return whether a column changes by the amounts too often for a serial number."""
        if at == self._columns.roles.get("balance") or self._is_amount(at):
            return check.related > 0
        sizes = {one.copy_abs() for one in self._values if one}
        return check.related > (min(sizes, default=0) <= _FEW_VALUES) and sizes != {1}

    def _is_confirmed(self, at: int, check: BalanceCheck) -> bool:
        """Return whether the balances add up, and not only by running backwards in time."""
        if not self._is_related(at, check) or check.mismatch():
            return False
        is_named = "balance" in (self._columns.usual[at], *summary_labels([self._name(at)]))
        if check.related == 1 and not is_named and at != self._columns.roles.get("balance"):
            return False  # One equality can be a coincidence.
        if not (check.is_ordered and check.direction and self._dated):
            return True
        ends = (list(filter(None, self._days(one)))[:: check.direction] for one in self._dated)
        return any(days[:1] <= days[-1:] for days in ends)

    def _accept(self, at: int, balances: Numbers, fee: int | None = None) -> bool:
        """Make a column the running balance if it confirms the amounts. Return whether it does."""
        if not self._is_confirmed(at, check := self._run(balances, fee)):
            return False
        self._assign_balance(at)
        if self._options.balance == NO_COLUMN:
            return True
        if fee is not None:
            self.inferred["fee"] = self._columns.names[fee]
            del self._numbers[fee]
        # No earlier balance confirms the oldest row.
        stated = [row for row, balance in enumerate(balances) if balance is not None]
        self._checked = list(
            range(stated[0] + (check.direction >= 0), stated[-1] + (check.direction > 0))
        )
        self._check = check
        return True

    def _assign_balance(self, at: int) -> None:
        self._numbers.pop(at, None)
        if self._options.balance is None and "balance" not in self._columns.roles:
            self.inferred["balance"] = self._columns.names[at]

    def _review_debt(self, at: int) -> None:
        """Handle a balance that moves against the amounts."""
        if self._options.unsigned == "debit":
            self._money.is_debt = True
        else:
            text = (
                f"Column {self._columns.names[at]!r} moves against the amounts. If this is a card "
                "statement, on which unsigned amounts are charges, pass `--unsigned debit`."
            )
            self._ask(" ".join([text, *self._partial_column_advice()]), unsigned="debit")

    def _review_sign_values(self) -> None:
        """Ask if `--debit-values` leaves values that may not mean money in."""
        columns, options = self._columns, self._options
        if "sign" not in columns.roles:
            return
        rows = zip(self._rows, self._values, strict=True)
        cells = [columns.value("sign", cells).strip() for cells, value in rows if value]
        words = {sign_word(one): one or EMPTY_CELL for one in cells}
        if not options.debit_values:
            self._review_dash(words)
        if not options.debit_values or options.unsigned:
            return
        others = words.keys() - self._money.debit_values
        values = others if others & _DEBIT_MARKS else others - _BLANKS
        is_unused = len(others) == len(words) and values - CREDIT_WORDS
        if is_unused or (others & CREDIT_WORDS and others - CREDIT_WORDS and not self._checked):
            unclear = [words[word] for word in sorted(others - CREDIT_WORDS)]
            self._ask(
                f"Column {columns.name('sign')!r} has values that are not in `--debit-values` and "
                f"are not known to mean money in: {_quoted(unclear)}. List them, skip their rows "
                "with `--skip-rows`, or pass `--unsigned credit` if they are money in.",
                unsigned="credit",
            )

    def _review_dash(self, words: dict[str, str]) -> None:
        """Ask if the sign column has a dash and a word for money out, but no word for money in."""
        debits = ",".join(text for word, text in words.items() if word != "-")
        if "-" in words and debits and CREDIT_WORDS.isdisjoint(words):
            self._ask(
                f"In column {self._columns.name('sign')!r}, '-' can be a minus sign or an empty "
                f"cell. Pass `--debit-values {shlex.quote(debits)}` if its rows are money in, or "
                f"`--debit-values {shlex.quote(f'{debits},-')}` if they are money out.",
                debit_values=debits,
            )

    def _review_marks(self) -> None:
        """Ask if a known word for a direction, such as `CR`, contradicts the amounts as read."""
        columns = self._columns
        for at, is_credit in product(self._mark_columns(), (True, False)):
            cells = {row: one[at] for row, one in enumerate(self._rows) if self._values[row]}
            if at in self._numbers and sign_word(columns.names[at]) in _CREDIT_MARKS:
                # A column such as `Credit` marks a row by repeating its amount.
                repeated = (row for row in cells if self._numbers[at][row] == -self._values[row])
                cells |= dict.fromkeys(repeated, columns.names[at])
            words = {sign_word(cell): cell.strip() for cell in cells.values()}
            marks = words.keys() & (_CREDIT_MARKS if is_credit else _DEBIT_MARKS)
            others = words.keys() - marks
            if others - _BLANKS and (at not in columns.unassigned() or len(words) > _SHOWN):
                continue  # Free text can contain any word.
            if not marks or not self._contradicts_marks(cells, marks, is_credit=is_credit):
                continue
            debits = (others or {""}) if is_credit else marks
            values = ",".join(word or EMPTY_CELL for word in sorted(debits))
            text = (
                f"Column {columns.names[at]!r} has {words[min(marks)][:40]!r}, which usually "
                f"means money {'in' if is_credit else 'out'}. If the column gives the "
                "direction, list the values for money out, as in `--sign-column "
                f"{self._word(at)} --debit-values {shlex.quote(values)}`. Otherwise pass "
                f"`--sign-column {NO_COLUMN}`."
            )
            self._ask(text, sign=str(at + 1), debit_values=values)
            return

    def _mark_columns(self, roles: Sequence[str] = _TEXT_ROLES) -> list[int]:
        """Return the columns that could mark the direction, unless a sign column is decided."""
        columns = self._columns
        is_decided = self._options.sign is not None or "sign" in columns.roles
        if is_decided or not columns.is_statement or "amount" not in columns.roles:
            return []
        texts = [columns.roles[role] for role in roles if role in columns.roles]
        return [*columns.unassigned(), *texts]

    def _contradicts_marks(
        self, cells: dict[int, str], marks: set[str], *, is_credit: bool
    ) -> bool:
        """Return whether a column's marks give another direction to rows without a confirmation."""
        others = {row: word for row, one in cells.items() if (word := sign_word(one)) not in marks}
        is_alone = bool(others) and set(others.values()) <= _BLANKS
        doubted = [row for row in cells.keys() - others if (self._values[row] > 0) != is_credit]
        if is_credit and is_alone and (marks <= _CLEAR_MARKS or not self._options.unsigned):
            doubted += [row for row in others if self._values[row] > 0]
        elif is_credit != (self._options.unsigned == "debit"):
            return False  # Only an explicit sign contradicts the word, and the sign decides.
        return bool(doubted) and set(doubted).isdisjoint(self._checked)

    def _review_direction(self) -> None:
        columns, options = self._columns, self._options
        if not columns.is_statement or options.unsigned or self.questions:
            return
        if "sign" in columns.roles or "amount" not in columns.roles or self._money.marks_credits:
            return
        into, out = sum(one > 0 for one in self._values), sum(one < 0 for one in self._values)
        is_card = into >= out and any(_CARD.search(fold(name)) for name in columns.names)
        candidates = self._direction_columns()
        if into and (is_card or (into > 2 * out and not self._checked)):
            finding = "Most amounts are positive" if out else "No amount is negative"
        elif candidates := list(filter(self._contradicts_signs, candidates)):
            finding = "A positive amount is labeled as money out"
        else:
            return
        text = (
            f"{finding}, so the direction is unclear. Pass `--unsigned credit` if positive amounts "
            "are money in, or `--unsigned debit` if they are money out, as on a card statement."
        )
        text = " ".join(
            [text, *map(self._label_advice, candidates[:2]), *self._partial_column_advice()]
        )
        if "balance" in columns.roles and len(self._rows) == 1:
            self.unconfirmed = text
        else:
            self._ask(text, unsigned="credit")

    def _review_unsigned(self) -> None:
        """Ask if a column may give the direction that `--unsigned` gives to all amounts."""
        unsigned = self._options.unsigned
        if not unsigned or self.questions or (unsigned == "credit" and min(self._values) < 0):
            return
        texts = self._partial_column_advice()
        is_one_sided = len({self._values[row] > 0 for row in self._payments}) == 1
        if (
            is_one_sided
            and self._mark_columns()
            and not (self._checked or self._money.marks_credits)
        ):
            texts += (
                f"All amounts have the same direction. {self._label_advice(at)} Otherwise pass "
                f"`--sign-column {NO_COLUMN}`."
                for at in self._direction_columns()[:1]
                if len(self._distinct(at)) == _DIRECTIONS < len(self._payments)
            )
        if texts:
            self._ask(" ".join(texts), sign=NO_COLUMN)

    def _label_advice(self, at: int) -> str:
        return (
            f"If column {self._columns.names[at]!r} ({_quoted(self._distinct(at))}) gives the "
            f"direction, pass `--sign-column {self._word(at)}` and list the values for money out "
            "in `--debit-values A,B`."
        )

    def _partial_column_advice(self) -> list[str]:
        """Describe each column that marks only some unsigned amounts, the fewest marks first.

        Such a column gives the direction or holds notes. The data cannot show which, so the column
        never changes the reading.
        """
        if self._money.marks_credits:
            return []
        columns = self._mark_columns((*_TEXT_ROLES, "status"))
        found = {at: marks for at in columns if (marks := self._partial_marks(at))}
        texts = []
        for at in sorted(found, key=lambda one: len(found[one]))[:_SHOWN]:
            marks = found[at]
            blanks = {sign_word(cells[at]) for cells in self._rows} & _BLANKS - set(marks)
            unmarked = ",".join(sorted(one or EMPTY_CELL for one in blanks))
            words = dict.fromkeys(map(sign_word, marks))
            marked = ",".join(words) if len(words) <= _SHOWN else "A,B"
            option = f"--sign-column {self._word(at)} --debit-values"
            texts.append(
                f"Column {self._columns.names[at]!r} has {_quoted(marks[:_SHOWN])} in only some "
                "rows, but `--unsigned` gives all unsigned amounts the same direction. Pass "
                f"`{option} {shlex.quote(unmarked)}` if the column marks money in, `{option} "
                f"{shlex.quote(marked)}` if it marks money out, or `--sign-column {NO_COLUMN}` if "
                "it holds notes."
            )
        return texts

    def _partial_marks(self, at: int) -> list[str]:
        """Return the values with which an otherwise empty column marks some unsigned amounts."""
        is_debit = self._options.unsigned == "debit"
        values = ((row, self._values[row]) for row in self._payments)
        unsigned = [row for row, one in values if one and (one < 0) == is_debit]
        cells = {row: self._rows[row][at].strip() for row in unsigned}
        # A dash is a mark only if the column has no other value. Otherwise it is an empty cell.
        blanks = _BLANKS if set(cells.values()) - _BLANKS else {""}
        marked = {row for row, cell in cells.items() if cell not in blanks}
        groups = (marked, cells.keys() - marked)
        if not all(groups) or not any(rows.isdisjoint(self._checked) for rows in groups):
            return []
        marks = list(dict.fromkeys(cells[row] for row in sorted(marked)))
        is_status = at == self._columns.roles.get("status")
        if is_status and not (SETTLED_WORDS | UNSETTLED_WORDS).isdisjoint(map(fold, marks)):
            return []
        if any(self._numbers.get(at, ())) and arithmetic.repeats(self._numbers[at], self._values):
            return marks
        is_foreign = any(at in others for others in self._columns.currencies.originals.values())
        if is_foreign or (at in self._numbers and any(map(is_money, marks))):
            return []
        is_only_text = at not in self._columns.unassigned() and not self._columns.fallback_memos
        if len(marks) > (_MAX_MEMO_MARKS if is_only_text else _SHOWN):
            return []
        tests = (is_money, is_serial_number, split_date, currency_code)
        return [] if all(any(test(mark) for test in tests) for mark in marks) else marks

    def _direction_columns(self) -> list[int]:
        """Return the text columns that have few different values, the fewest first."""
        columns = self._columns
        texts = [at for at in columns.unassigned() if not self._is_mostly(at, split_date)]
        rows = [self._rows[row] for row in self._payments]
        texts = [at for at in texts if all(cells[at].strip(" -") for cells in rows)]
        texts = [at for at in texts if at not in self._numbers]
        sizes = {at: len({cells[at].strip() for cells in rows}) for at in texts}
        most = min(_SHOWN, max(2, len(rows) - 1))  # Ids and descriptions do not repeat.
        return sorted((at for at in sizes if 1 < sizes[at] <= most), key=sizes.__getitem__)

    def _contradicts_signs(self, at: int) -> bool:
        """Return whether a column labels an unconfirmed positive amount as money out."""
        if self._checked or self._options.sign is not None:
            return False
        rows = zip(self._rows, self._values, strict=True)
        return any(value > 0 and fold(cells[at]) in USUAL_NAMES["debit"] for cells, value in rows)

    def _review_units(self) -> None:
        """Ask if the amounts may be in cents. A running balance would be in cents too."""
        options, largest = self._options, max(one.copy_abs() for one in self._values)
        if options.units or not (options.moves_money and self._money.has_only_integers):
            return
        currencies = {one.currency for one in self._amounts}
        decimals = max(DECIMALS.get(one or "EUR") or 0 for one in currencies)
        if largest < _CENTS or not decimals:
            return
        self._ask(
            "No amount has decimals, so the amounts may be in minor units, such as cents. Pass "
            f"`--units minor` to read {largest:f} as {EXACT.scaleb(largest, -decimals):f}, or "
            "`--units major` to read it as written.",
            units="major",
        )

    def _review_status(self) -> None:
        columns, options, at = self._columns, self._options, self._columns.status_at
        if at is None or options.unsettled == "record":
            return
        given = listed(options.settled_values)
        known = SETTLED_WORDS | given
        if at == columns.roles.get("status"):  # The second pass asks about these words.
            known |= UNSETTLED_WORDS
        statuses = dict.fromkeys(cells[at].strip(" -") for _, cells in self._all_rows)
        unknown = [one for one in statuses if not listed(one) <= known]
        moved = {self._rows[row][at].strip() for row in self._checked if self._values[row]}
        if open_values := [one for one in unknown if one not in moved]:
            self._ask(
                f"Column {columns.names[at]!r} has statuses that are not known to be settled: "
                f"{_quoted(open_values)}. List the statuses that moved money in `--settled-values "
                "A,B`, and pass `--unsettled skip` to skip the other rows.",
                unsettled="record",
            )

    def _review_amounts(self) -> None:
        numbers, names = self._numbers, self._columns.names
        unclear = [
            at
            for at, values in numbers.items()
            if self._is_amount(at)
            and names[at].lower() != "id"
            and not self._is_irrelevant(values)
            and not (
                arithmetic.repeats(values, self._values) or arithmetic.repeats(values, self._net)
            )
            and not self._is_foreign(at)
        ]
        for one, other in permutations(list(numbers)[: arithmetic.MAX_COMPARED_COLUMNS], 2):
            for relation in (
                (arithmetic.is_gross_and_fee, arithmetic.is_conversion) if unclear else ()
            ):
                if relation(numbers[one], numbers[other], self._values):
                    unclear = [at for at in unclear if at not in {one, other}]
        if unclear:
            shown = ", ".join(
                f"{names[at]!r} (such as {self._example(at)!r})" for at in unclear[:_SHOWN]
            )
            ignored = [*filter(None, [self._options.ignore_columns]), *map(self._name, unclear)]
            self._ask(
                f"These columns have amounts but no role: {shown}. Pass `--fee COLUMN` for a fee "
                "that is not included in the amount, `--amount COLUMN` or `--balance COLUMN`, and "
                f"list the others as in `--ignore-columns {shlex.quote(','.join(ignored))}`.",
                ignore_columns=",".join(ignored),
            )

    def _is_irrelevant(self, values: Numbers) -> bool:
        """Return whether the running balance adds up without a column's values.

        A column of net amounts stays relevant, because no balance confirms the oldest row's fee.
        """
        own, net = [values[row] for row in self._checked], [self._net[row] for row in self._checked]
        return any(own) and not ("fee" in self._columns.roles and arithmetic.repeats(own, net))

    def _is_numeric(self, at: int) -> bool:
        """Return whether a column has mostly numbers, or amounts among placeholders like `n/a`."""
        if self._is_mostly(at, split_amount):
            return True
        values = self._distinct(at)
        words = [one for one in values if not is_money(one)]
        has_digits = any(map(str.isdigit, "".join(words)))
        return len(words) < len(values) and len(words) <= _MAX_PLACEHOLDERS and not has_digits

    def _is_amount(self, at: int) -> bool:
        """Return whether a numeric column holds amounts, rather than codes or serial numbers."""
        cells, values = self._cells(at), self._numbers[at]
        if not any(values) or self._is_mostly(at, split_date):
            return False
        if self._columns.usual[at] in {"amount", "debit", "credit", "fee"}:
            return True
        if any(map(_is_decorated, cells)) or any(one and one < 0 for one in values):
            return True
        # Whole numbers can be fees if they are small, and are not codes or row numbers.
        pairs = zip(values, self._values, strict=True)
        is_smaller = all(one < own.copy_abs() for one, own in pairs if one and own)
        steps = {abs(b - a) for a, b in pairwise(filter(None, values))}
        is_code = steps == {1} or any(map(_CODE.match, cells))
        is_whole = all(one == one.to_integral_value() for one in self._values)
        return is_smaller and not is_code and (is_whole or not all(values))

    def _is_foreign(self, at: int) -> bool:
        """Return whether each value that differs from the amount is in another currency."""
        assigned = self._columns.roles.get("currency")
        for side in {at - 1, at, at + 1} & set(range(len(self._columns.names))) - {assigned}:
            rows = zip(self._rows, self._numbers[at], self._amounts, strict=True)
            if all(
                _currency_in(cells[side], is_amount=side == at) not in {None, amount.currency}
                and ((side == at and amount.currency) or self._columns.usual[at] != "fee")
                and (
                    amount.currency
                    or len(self._cells(side)) < len(self._rows)
                    or len(self._distinct(side)) > 1
                )
                for cells, value, amount in rows
                if value and rounded(value.copy_abs()) != rounded(amount.value.copy_abs())
            ):
                return True
        return False

    def _review_dates(self) -> None:
        columns, chosen = self._columns, self._columns.roles.get("date")
        if self._options.date is not None or self._options.dates == "as-written":
            return
        if chosen is None:
            if columns.is_statement and self._options.moves_money:
                self._ask(
                    "No column contains dates that can be read. Pass `--date none` to book every "
                    "row on today's date.",
                    date=NO_COLUMN,
                )
            return
        booking = [at for at in self._dated if fold(columns.names[at]) not in VALUE_DATE_NAMES]
        rivals: dict[int, list[str]] = {}
        for at in booking or [chosen]:
            days = self._days(at)
            # A row without a booking date may not be booked yet.
            is_required = columns.usual[at] == "date" and not self._checked
            if not any(
                all(a == b for a, b in zip(days, one, strict=True) if a or is_required)
                for one in rivals.values()
            ):
                rivals[at] = days
        if len(rivals) > 1 and self._checked and self._check.is_ordered:
            rivals = {
                at: days for at, days in rivals.items() if self._follows_balance(days)
            } or rivals
        if len(rivals) > 1:
            choices = " or ".join(f"`--date {self._word(at)}`" for at in rivals)
            self._ask(
                f"Several columns could be the booking date. Pass {choices}.",
                date=columns.name("date"),
            )
        elif chosen not in rivals and self._days(chosen) != next(iter(rivals.values())):
            self.inferred["date"] = columns.names[min(rivals)]

    def _follows_balance(self, days: list[str]) -> bool:
        stated = list(filter(None, days))[:: self._check.direction or 1]
        return all(earlier <= later for earlier, later in pairwise(stated))

    def _review_stated_currencies(self) -> None:
        columns = self._columns
        if not self._checked and (mix := columns.currencies.unknown_mix(self._rows)):
            self._ask(
                f"Column {columns.names[mix[0]]!r} has several currencies: {_quoted(mix[1])}. "
                "Replace them with codes such as USD, omit the foreign rows with `--skip-rows "
                "ROWS`, or add the column to `--ignore-columns` if they are the same currency."
            )

    def _review_currency(self) -> None:
        columns = self._columns
        if self._options.currency is None or "currency" not in columns.constants:
            return
        given = columns.constants["currency"]
        code = currency_code(given) or given.upper()
        names = [columns.name(role) for role in AMOUNT_ROLES if role in columns.roles]
        units = {unit: name for name in names if (unit := split_unit(name)[1])}
        if units:
            if code not in units:
                unit, name = next(iter(units.items()))
                self._ask(f"Column {name!r} is in {unit}. Pass `--currency ={unit}`.")
            return
        found = {
            at: {currency_code(cell) or cell.upper() for cell in self._distinct(at)}
            for at in columns.unassigned()
            if columns.usual[at] == "currency"
            or (self._is_mostly(at, currency_code) and len(self._cells(at)) == len(self._rows))
        }
        for at in {
            *columns.currencies.amount_roles,
            *filter(columns.currencies.is_original, found),
        }:
            if found.get(at) != {code}:  # The second pass compares each amount with its own column.
                found.pop(at, None)
        for at, codes in found.items() if {code} not in found.values() else ():
            # One running balance cannot have several currencies.
            if codes - {code} and not (self._checked and len(codes) > 1):
                self._ask(
                    f"Column {columns.names[at]!r} contains {_quoted(sorted(codes - {code}))}, "
                    f"which contradicts `--currency ={given}`. Pass `--currency {self._word(at)}`, "
                    f"or add the column to `--ignore-columns` if the amounts are in {code}."
                )

    def _review_edges(self) -> None:
        """Ask about first and last rows that lack the serial number of the rows between them."""
        rows = self._all_rows
        is_decided = self._options.keep_rows not in {None, HIDDEN}
        if self._checked or is_decided or not self._columns.is_statement:
            return
        for at in range(len(self._columns.names)):
            filled = [place for place, (_, cells) in enumerate(rows) if cells[at].strip()]
            serials = set(filter(is_serial_number, (rows[place][1][at] for place in filled)))
            if not _MIN_SERIALS <= len(serials) == len(filled) == filled[-1] - filled[0] + 1:
                continue
            above, below = rows[: filled[0]], rows[filled[-1] + 1 :]
            if above and below:
                ranges = ",".join(f"{one[0][0]}-{one[-1][0]}" for one in (above, below))
                self._ask(
                    f"Only the first and the last rows have no {self._columns.names[at]!r}, so "
                    f"they may be balances or totals. Pass `--skip-rows {ranges}`, or `--keep-rows "
                    f"{ranges}` if they are transactions.",
                    keep_rows=f"{ranges},{HIDDEN}",
                )
                return

    def _days(self, at: int) -> list[str]:
        """Return a column's dates as text that sorts, or an empty string for a row without one."""
        column = DateColumn(self._options.dates, None)
        cells = [one[at] for one in self._rows]
        for cell in cells:
            column.survey(cell)
        order = column.orders()[0]
        readings = (one and one.readings.get(order) for one in map(split_date, cells))
        return [f"{one[0] % 100:02}{one[1]:02}{one[2]:02}" if one else "" for one in readings]

    def _ask(self, text: str, **assumed: object) -> None:
        self.questions.append(QuestionError(text, **assumed))

    def _cells(self, at: int) -> list[str]:
        return [cells[at] for cells in self._rows if cells[at].strip(" -")]

    def _distinct(self, at: int) -> list[str]:
        return list(dict.fromkeys(cell.strip() for cell in self._cells(at)))

    def _is_mostly(self, at: int, test: Callable[[str], object]) -> bool:
        cells = self._cells(at)
        return 2 * sum(1 for cell in cells if test(cell)) > len(cells)

    def _example(self, at: int) -> str:
        pairs = zip(self._rows, self._numbers[at], strict=True)
        return next(cells[at].strip() for cells, value in pairs if value)

    def _name(self, at: int) -> str:
        """Return a column's name, or its number if the name cannot be part of a list."""
        name = self._columns.names[at]
        return name if name.isprintable() and "," not in name else str(at + 1)

    def _word(self, at: int) -> str:
        return shlex.quote(self._name(at).removeprefix("column "))


def _is_decorated(cell: str) -> bool:
    """Return whether a cell has decimals or a currency, unlike the codes `R1` and `12 345`."""
    if isinstance(cell, NumberCell):
        return "." in cell or isinstance(cell, CurrencyCell)
    written = split_amount(cell)
    if written is None or written.mark is not None:
        return written is not None
    has_symbol = bool(written.symbol) and not cell.strip().isalnum()
    return has_symbol or not written.digits.replace(" ", "").isdigit()


def _currency_in(cell: str, *, is_amount: bool) -> str | None:
    written = split_amount(cell) if is_amount else None
    return currency_code(written.symbol if written else cell)


def _quoted(values: Sequence[str]) -> str:
    return ", ".join(f"{one[:40]!r}" for one in values[:_FEW_VALUES]) + ", ..." * (
        len(values) > _FEW_VALUES
    )
