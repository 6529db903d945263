"""Reads the signed amount, the currency and the balance of each row of a table.

Money in is positive and money out is negative. The decimal mark and the sign convention are
determined from all rows before any row is read.
"""

from collections.abc import Iterable
from decimal import Decimal
from typing import Final

from bitnexus.cluster.bookkeeping.imports.amounts import (
    SHARED_SYMBOLS,
    YEN_SIGNS,
    magnitude,
    read_currency,
    split_amount,
)
from bitnexus.cluster.bookkeeping.imports.arithmetic import number
from bitnexus.cluster.bookkeeping.imports.columns import AMOUNT_ROLES, Columns
from bitnexus.cluster.bookkeeping.imports.errors import CellError, QuestionError, TableError
from bitnexus.cluster.bookkeeping.imports.header import is_money
from bitnexus.cluster.bookkeeping.imports.names import CREDIT_WORDS, DEBIT_WORDS, sign_word
from bitnexus.cluster.bookkeeping.imports.options import (
    EMPTY_CELL,
    NO_COLUMN,
    DecimalMark,
    FileOptions,
)
from bitnexus.cluster.bookkeeping.imports.rows import CurrencyCell, NumberCell
from bitnexus.consensus.currencies import DECIMALS
from bitnexus.node.protocol.amounts import EXACT, Amount

MAX_SIGN_WORDS: Final = 6
"""A column with more different values does not give the direction."""


class MoneyColumns:
    """The amount, debit, credit, sign, fee, currency and balance columns of a table."""

    def __init__(self, columns: Columns, options: FileOptions) -> None:
        self.shared_symbols: set[str] = set()
        """The symbols in the amounts that do not determine a currency, such as `$`."""
        self.is_debt = False
        """Whether the balance column shows what is owed, as on a card statement."""
        self.is_balance_before = False
        """Whether the balance column shows the balance before each row."""
        self.has_only_integers = True
        """Whether no amount, fee or balance has decimals, digit groups or a currency symbol."""
        self._fee_votes = 0
        self._columns = columns
        self._options = options
        self._roles = [role for role in AMOUNT_ROLES if role in columns.roles | columns.constants]
        self._marks: set[DecimalMark] = set()
        self._sign_words: set[str] = set()
        self._signs: dict[str, set[str]] = {role: set() for role in AMOUNT_ROLES}
        self.debit_values = {sign_word(word) for word in (options.debit_values or "").split(",")}
        """The normalized values of `--debit-values`."""
        if EMPTY_CELL in self.debit_values:
            self.debit_values.add("")

    @property
    def mark(self) -> DecimalMark | None:
        """The decimal mark from the options, or the only mark that the cells use."""
        return self._options.decimal or (next(iter(self._marks)) if len(self._marks) == 1 else None)

    @property
    def has_plain_signs(self) -> bool:
        """Whether only a minus sign gives the direction, so `--unsigned` reverses all signs."""
        is_single = "amount" in self._columns.roles and "sign" not in self._columns.roles
        return is_single and self._signs["amount"].isdisjoint({"+", "CR", "DR"})

    @property
    def has_no_signs(self) -> bool:
        """Whether neither a sign nor a column gives the direction of any amount."""
        return self.has_plain_signs and "-" not in self._signs["amount"]

    def amount_cells(self, cells: list[str]) -> list[tuple[str, str]]:
        """Return the role and the cell of each non-empty amount column in a row."""
        found = ((role, self._columns.value(role, cells)) for role in self._roles)
        return [(role, cell) for role, cell in found if cell.strip(" \t\u00a0-\u2013\u2014")]

    def survey(self, cells: list[str]) -> None:
        """Collect the decimal marks, signs and symbols of a transaction row."""
        balance = ("balance", self._columns.value("balance", cells))
        if fee := self._columns.value("fee", cells):
            amount = number(self._columns.value("amount", cells), None)
            self._fee_votes += _fee_vote(amount, number(fee, None))
            self.has_only_integers &= not is_money(fee)
        for role, cell in (*self.amount_cells(cells), balance):
            written = split_amount(cell)
            if written is None:
                continue
            if written.mark is not None and not isinstance(cell, NumberCell):
                self._marks.add(written.mark)
            if (symbol := written.symbol or self._format_symbol(cell)) in SHARED_SYMBOLS:
                self.shared_symbols.add(symbol)
            self.has_only_integers &= written.digits.isdigit() and not symbol
            if role != "balance" and not written.is_zero:
                self._signs[self._side(role, cells) or role].add(written.sign)
                if "sign" in self._columns.roles and len(self._sign_words) <= MAX_SIGN_WORDS:
                    self._sign_words.add(sign_word(self._columns.value("sign", cells)))

    def check_conventions(self) -> None:
        """Raise TableError if the surveyed rows leave the signs or the currency ambiguous."""
        plain, debits = self._signs["amount"], self._signs["debit"]
        is_mixed = len(self.shared_symbols) > 1 and not self.shared_symbols <= YEN_SIGNS
        if is_mixed and "currency" not in self._columns.roles:
            symbols = " and ".join(sorted(self.shared_symbols))
            raise TableError(f"the amounts mix the symbols {symbols}. Add a currency column.")
        words, known = self._sign_words, DEBIT_WORDS | CREDIT_WORDS
        # If both directions have a known word, `read` reports each row with another value.
        is_unknown = bool(words - known) and not (words & DEBIT_WORDS and words & CREDIT_WORDS)
        if is_unknown and not self._options.debit_values and len(words) <= MAX_SIGN_WORDS:
            advice = self._columns.sign_choices(self._columns.roles["sign"], words)
            raise QuestionError(
                f"column {self._columns.name('sign')!r} has values that are neither debit nor "
                f"credit. If it gives the direction, {advice}, and else pass `--sign-column none`.",
                sign=NO_COLUMN,
            )
        if self._options.unsigned is not None:
            return
        has_credits = "CR" in plain or plain & {"+", "-"} == {"+"}
        if has_credits and "" in plain and "DR" not in plain and not self._options.is_undo:
            raise QuestionError(
                "some amounts are marked as credits and the others have no sign. Pass "
                "`--unsigned debit` if the others are money out, or else `--unsigned credit`.",
                unsigned="debit",
            )
        if "-" in debits and debits & {"", "+"}:
            raise QuestionError(
                "some debits are negative and others are positive. Pass `--unsigned debit` if the "
                "positive debits are money out, or `--unsigned credit` if they are refunds.",
                unsigned="debit",
            )
        if self._signs["credit"] == {"-"} != debits:
            raise QuestionError(
                "all credits are negative. Pass `--unsigned debit` if they are money in, as on "
                "some card statements, or `--unsigned credit` if they are money out.",
                unsigned="debit",
            )

    def read(self, cells: list[str]) -> Amount:
        """Return the signed amount and the currency of a row. Raises CellError or TableError."""
        filled = self.amount_cells(cells)
        if not filled:
            names = " / ".join(map(self._columns.name, self._roles))
            raise CellError(f"{names} is empty. Correct it, or pass `--skip-rows ROWS`")
        total = Decimal(0)
        codes = set()
        for role, cell in filled:
            side = self._side(role, cells)
            value, sign, symbol = self._parse(role, cell)
            if side is None and value:
                raise CellError(
                    f"{self._columns.name('sign')}: {self._columns.value('sign', cells)!r} is "
                    "neither debit nor credit. List the values that mean money out in "
                    f"`--debit-values A,B` (`{EMPTY_CELL}` matches an empty cell), or pass "
                    "`--sign-column none`"
                )
            total = (EXACT.subtract if self._is_out(side, sign) else EXACT.add)(total, value)
            codes.add(symbol)
        if (currency := self._columns.value("currency", cells)).strip():
            codes.add(read_currency(currency))
        codes -= {"", *SHARED_SYMBOLS}
        if len(codes) > 1:
            raise CellError(f"the row has several currencies: {' and '.join(sorted(codes))}")
        return Amount(total, codes.pop() if codes else None)

    def balance(self, cells: list[str], *, is_transaction: bool = True) -> Decimal | None:
        """Return the balance of a row, or None if the row does not state a balance."""
        cell = self._columns.value("balance", cells)
        if split_amount(cell) is None:
            return None
        value, sign, _ = self._parse("balance", cell)
        is_negative = sign == "DR" or (sign != "CR" and (sign == "-") != self.is_debt)
        value = value.copy_negate() if is_negative and value else value
        if self.is_balance_before and is_transaction:
            return EXACT.subtract(EXACT.add(value, self.read(cells).value), self.fee(cells))
        return value

    def fee(self, cells: list[str]) -> Decimal:
        """Return the fee that a row charges in addition to its amount. A refund is negative."""
        cell = self._columns.value("fee", cells)
        if not cell.strip(" -"):
            return Decimal(0)
        value, sign, _ = self._parse("fee", cell)
        return value if (sign in {"-", "DR"}) == (self._fee_votes < 0) else value.copy_negate()

    def in_major_units(self, value: Decimal, currency: str | None) -> Decimal:
        """Apply `--units minor` to an amount, a fee or a balance. Raises CellError."""
        if self._options.units != "minor":
            return value
        if (decimals := DECIMALS.get(currency or "")) is None:
            raise CellError(
                "--units minor needs a currency with standard decimals. Pass `--currency =EUR` "
                "or another code"
            )
        if value != value.to_integral_value():
            raise CellError(f"{value:f} has decimals, which contradicts --units minor")
        return EXACT.scaleb(value.to_integral_value(), -decimals)

    def _parse(self, role: str, cell: str) -> tuple[Decimal, str, str]:
        written = split_amount(cell)
        if written is None:
            raise CellError(f"{self._columns.name(role)}: {cell!r} is not an amount")
        mark = self.mark if written.mark is None else self._options.decimal
        return (
            magnitude(cell, written, mark),
            written.sign,
            written.symbol or self._format_symbol(cell),
        )

    def _format_symbol(self, cell: str) -> str:
        """Return the currency of a cell's number format, unless a currency column overrides it."""
        if not isinstance(cell, CurrencyCell) or self._options.currency == NO_COLUMN:
            return ""
        return "" if "currency" in self._columns.roles else cell.symbol

    def _side(self, role: str, cells: list[str]) -> str | None:
        """Return the sign column's `debit` or `credit` (None if invalid), or else `role`."""
        if "sign" not in self._columns.roles:
            return role
        word = sign_word(self._columns.value("sign", cells))
        if self._options.debit_values:
            return "debit" if word in self.debit_values else "credit"
        return "debit" if word in DEBIT_WORDS else "credit" if word in CREDIT_WORDS else None

    def _is_out(self, side: str | None, sign: str) -> bool:
        if sign in {"DR", "CR"}:
            return sign == "DR"
        unsigned = self._options.unsigned
        if side == "debit":
            is_signed = "-" in self._signs["debit"]
            is_inverted = not is_signed or (unsigned == "debit" and self._signs["debit"] != {"-"})
            return (sign == "-") != is_inverted
        if side == "amount" and unsigned == "debit":
            return not sign
        if side == "credit" and unsigned == "debit" and self._signs["credit"] == {"-"}:
            return False
        return sign == "-"


def fee_sign(rows: Iterable[tuple[Decimal, Decimal | None]]) -> int:
    """Return the sign that a fee column gives to charges, from pairs of an amount and its fee."""
    return -1 if sum(_fee_vote(amount, fee) for amount, fee in rows) < 0 else 1


def _fee_vote(amount: Decimal | None, fee: Decimal | None) -> int:
    """Most fees are charges. A fee on money in counts twice, because it is hardly ever refunded."""
    return 0 if not fee else (1 if fee > 0 else -1) * (2 if amount and amount > 0 else 1)
