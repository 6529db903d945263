"""Assigns roles to the columns of a table, from the options and from the usual column names.

If an unassigned column appears to contain the amount, the sign, the currency or the date, the
importer stops and names the option to pass. `doubts` then examines the remaining columns.
"""

import re
import shlex
from collections.abc import Callable, Collection, Sequence
from itertools import combinations, product
from typing import Final

from bitnexus.cluster.bookkeeping.imports import arithmetic
from bitnexus.cluster.bookkeeping.imports.amounts import currency_code, split_amount
from bitnexus.cluster.bookkeeping.imports.currencies import FOREIGN_AMOUNT, CurrencyColumns
from bitnexus.cluster.bookkeeping.imports.dates import SPACED_DATE, split_date
from bitnexus.cluster.bookkeeping.imports.errors import QuestionError, TableError
from bitnexus.cluster.bookkeeping.imports.header import (
    Header,
    is_money,
    is_serial_number,
    split_unit,
    typed_name,
    usual_role,
)
from bitnexus.cluster.bookkeeping.imports.names import (
    CREDIT_WORDS,
    DEBIT_WORDS,
    SETTLED_WORDS,
    UNSETTLED_WORDS,
    USUAL_NAMES,
    fold,
    listed,
    sign_word,
)
from bitnexus.cluster.bookkeeping.imports.options import (
    ASSUMED_ENCODING,
    CONSTANT,
    EMPTY_CELL,
    NO_COLUMN,
    FileOptions,
    TransferOptions,
)

AMOUNT_ROLES: Final = ("amount", "debit", "credit")
_CONSTANT_ROLES: Final = frozenset({"user", "kind", "amount", "currency", "memo", "reference"})
_REQUIRED_ROLES: Final = ("user", "kind")
_SHOWN_COLUMNS: Final = 20
_WEAK_DATE_NAMES: Final = frozenset({"data", "day", "created", "timestamp", "buchung"})
"""Date column names that are also used for columns without dates."""
_MINOR_UNITS: Final = re.compile(r"(?<![a-z])(cents|pence|minor)(?![a-z])", re.IGNORECASE)
_STATUS_NAME: Final = re.compile(r"status|статус|状态|狀態")
_MAX_STATUSES: Final = 8
_COMPARED_ROWS: Final = 200
_SIGN_WORDS: Final = DEBIT_WORDS | CREDIT_WORDS


class Columns:
    """The names and roles of a table's columns."""

    def __init__(self, header: Header, sample: Sequence[list[str]], options: FileOptions) -> None:
        """Assign the roles. `sample` holds the first rows below the header. Raises TableError."""
        self.names = header.column_names()
        self.roles: dict[str, int] = {}
        """The column index of each role that is assigned to a column."""
        self.constants: dict[str, str] = {}
        """The value of each role that is set to a constant for all rows."""
        self.usual = [usual_role(cell) for cell in header.cells]
        """The role that each column's name suggests."""
        self._sample = [cells + [""] * (len(self.names) - len(cells)) for cells in sample]
        self._options = options
        self._questions: list[str] = []
        self._assumed: dict[str, str] = {}
        self._settled = SETTLED_WORDS | listed(options.settled_values)
        self.ignored = self._find_all("ignore_columns")
        self._metadata = self._find_all("metadata_columns")
        for role in (*USUAL_NAMES, "id_from"):
            if (value := getattr(options, role)) is not None:
                self._select(role, value)
        for role in (*_REQUIRED_ROLES, "memo", "reference", "status"):
            self._assign(role, self._named(role))
        for role in _REQUIRED_ROLES:
            if role not in self.roles and role not in self.constants:
                raise TableError(
                    f"no column contains the {role}. Pass `--{role} COLUMN`, or `--{role} =TEXT` "
                    f"for the same {role} in every row. {self._listing()}"
                )
        self.is_statement = "user" in self.constants and not _is_list(options)
        """Whether all rows belong to one account, so that the sign gives the direction."""
        self._assign(
            "fee",
            self._named("fee")
            if isinstance(options, TransferOptions) and options.fee_account
            else [],
        )
        self._assign(
            "balance", [at for at in self._named("balance") if self._has(at, split_amount)]
        )
        self._find_amount()
        self.has_amount = any(role in self.roles | self.constants for role in AMOUNT_ROLES)
        if _MINOR_UNITS.search(self.name("amount")) and options.units is None:
            raise QuestionError(
                f"column {self.name('amount')!r} counts minor units. Pass `--units minor` to read "
                f"1999 as 19.99, or `--amount {NO_COLUMN}`.",
                units="minor",
            )
        self._find_date()
        self._find_sign()
        self.currencies = CurrencyColumns(self.names, self.roles, self.unassigned(), self._sample)
        self._find_currency()
        self.status_at = self._find_status()
        """The column of statuses. Only `import` gives it the role if its name is unknown."""
        self.fallback_memos = (
            self._named("memo") if options.moves_money and options.memo is None else []
        )
        """The columns that replace an empty memo. A plain record's content must never change."""
        if self._questions:
            raise QuestionError("\n".join(self._questions), **self._assumed)

    def value(self, role: str, cells: list[str]) -> str:
        """Return the cell or the constant of a role, or an empty string if it is unassigned."""
        at = self.roles.get(role)
        return self.constants.get(role, "") if at is None else cells[at]

    def name(self, role: str) -> str:
        """Return the name of the column assigned to a role, or the role's name if there is none."""
        return self.names[self.roles[role]] if role in self.roles else role

    def unassigned(self) -> list[int]:
        """Return the columns that have no role and are not listed in `--ignore-columns`."""
        assigned = {at for role, at in self.roles.items() if role != "id_from"} | self.ignored
        return [at for at in range(len(self.names)) if at not in assigned]

    def is_recorded(self, at: int) -> bool:
        """Return whether a column is recorded, because an option lists it or it has a role."""
        roles = {role for role, column in self.roles.items() if column == at}
        if self._options.moves_money:  # The other roles only affect the amount of a transfer.
            roles &= {"date", "memo", "reference", "id_from"}
        return bool(roles) or at in self._metadata - self.ignored

    def selector(self, at: int) -> str:
        """Return the name by which an option selects a column, or else its number."""
        name = self.names[at]
        is_legible = name.isascii() or self._options.encoding != ASSUMED_ENCODING
        is_usable = is_legible and name.isprintable() and set(name).isdisjoint("=,")
        return name if is_usable and name != f"column {at + 1}" else str(at + 1)

    def word(self, at: int) -> str:
        """Return `selector` as a word of a shell command."""
        return shlex.quote(self.selector(at))

    def sign_option(self, at: int, debits: Collection[str]) -> str:
        """Return the options with which the values `debits` of a column mean money out."""
        values = shlex.quote(",".join(word or EMPTY_CELL for word in debits))
        return f"`--sign-column {self.word(at)} --debit-values {values}`"

    def sign_choices(self, at: int, words: Collection[str]) -> str:
        """Return the advice to select the values that mean money out among a column's words."""
        choices = " or ".join(self.sign_option(at, [word]) for word in sorted(words))
        if "balance" in self.roles:  # `explain_signs` offers the choice that fits the balances.
            choices = self.sign_option(at, ["A", "B"])
        return f"list the values that mean money out, as in {choices}"

    def unsettled_status(self, cells: list[str]) -> str | None:
        """Return the status of a row that is pending or failed. Some banks put it in the date."""
        for role in ("status", "date") if self.has_amount else ():
            cell = self.value(role, cells).strip()
            if cell[:1].isalpha() and fold(cell) in UNSETTLED_WORDS - self._settled:
                return cell
        return None

    def has_unknown_status(self, cells: list[str]) -> bool:
        """Return whether `--unsettled skip` skips a row because its status is not listed."""
        is_strict = self._options.moves_money or self._options.settled_values is not None
        return is_strict and not listed(self.value("status", cells)) - {"-"} <= self._settled

    def date_candidates(self) -> list[int]:
        """Return the unassigned columns that contain dates.

        Spaced dates count only if a table needs them. Version 0.12 read the other tables without
        them, and another date would change the ids of the recorded rows.
        """
        dated = [at for at in self.unassigned() if self._has(at, _is_date)]
        is_needed = self.is_statement and self._options.moves_money
        if "date" in self.roles:
            is_needed = self.has_spaced_dates(self.roles["date"])
        return [at for at in dated if is_needed or not self.has_spaced_dates(at)]

    def has_spaced_dates(self, at: int) -> bool:
        """Return whether a column's dates are all written like `13 03 2026`."""
        dates = [cell.strip() for cell in self._cells(at) if split_date(cell)]
        return bool(dates) and all(map(SPACED_DATE.match, dates))

    def _select(self, role: str, value: str) -> None:
        """Apply an option that selects a column by its name or number, or sets a constant."""
        if value.startswith(CONSTANT) and role in _CONSTANT_ROLES:
            self.constants[role] = value.removeprefix(CONSTANT)
        elif (at := self.find(role, value)) is not None:
            self.roles[role] = at

    def find(self, role: str, value: str) -> int | None:
        """Return the column that an option names, or None for `none`. Raises TableError."""
        found = [at for at, name in enumerate(self.names) if name == value]
        found += [at for at, name in enumerate(self.names) if typed_name(name) == typed_name(value)]
        found += [at for at in range(len(self.names)) if str(at + 1) == value]
        if not found and (value != NO_COLUMN or role in {"id_from", "where"}):
            flag = self._options.flag(role)
            constant = f" For that text in every row, pass `{flag} ={value}`."
            advice = constant if role in _CONSTANT_ROLES else ""
            raise TableError(f"{flag} {value}: no such column.{advice} {self._listing()}")
        return found[0] if found else None

    def _find_all(self, option: str) -> set[int | None]:
        names = (getattr(self._options, option) or "").split(",")
        return {self.find(option, name) for name in names if name.strip()}

    def _find_amount(self) -> None:
        options = self._options
        if options.debit is not None or options.credit is not None:
            if "amount" in self.roles and self.roles.keys() & {"debit", "credit"}:
                raise TableError("pass either --amount, or --debit and --credit, but not both")
            if self.roles.keys() & {"debit", "credit"}:
                self._assign("debit", self._named("debit"))
                self._assign("credit", self._named("credit"))
                return
        if options.amount is not None:
            return
        amounts, debits, credits_ = (self._named(role) for role in AMOUNT_ROLES)
        is_pair = len(debits) == len(credits_) == 1 and (
            not self._sample or any(self._has(at, split_amount) for at in (*debits, *credits_))
        )
        if is_pair and not amounts:
            self.roles.update(debit=debits[0], credit=credits_[0])
        elif len(amounts) == 1 and (not is_pair or any(map(_is_negative, self._cells(amounts[0])))):
            self.roles["amount"] = amounts[0]
        else:
            self._infer_amount([*amounts, *debits, *credits_])

    def _infer_amount(self, named: list[int]) -> None:
        """Assign the columns that explain the running balance, or ask for the amount column."""
        options, balance = self._options, self.roles.get("balance")
        numeric = [at for at in self.unassigned() if self._has(at, split_amount)]
        compared = (numeric if balance is None else [balance, *numeric])[
            : arithmetic.MAX_COMPARED_COLUMNS
        ]
        rows = self._sample[:_COMPARED_ROWS]
        numbers = {
            at: [arithmetic.number(row[at], options.decimal) for row in rows] for at in compared
        }
        if options.moves_money and self.is_statement and options.balance != NO_COLUMN:
            found = arithmetic.roles_by_balance(numbers)
            if found and balance in {None, found["balance"]}:
                self.roles.update(found)
                return
        test = split_amount if self._named("date") or options.moves_money else is_money
        numeric = [at for at in numeric if any(map(test, self._cells(at)))]
        # Amounts are not all zero, dates or account numbers. The likeliest column comes first.
        numeric = [at for at in numeric if any(map(_may_be_amount, self._cells(at)))] or numeric
        numeric.sort(
            key=lambda at: [
                *(not any(map(one, self._cells(at))) for one in (_is_negative, is_money)),
                not all(map(_may_be_amount, self._cells(at))),  # A fee is often zero.
            ]
        )
        candidates = [*named, *numeric]
        # A last row with totals fills both columns.
        for end, (debit, credit) in product(
            (None, -1), combinations([at for at in candidates if at in numbers], 2)
        ):
            if arithmetic.are_exclusive(numbers[debit][:end], numbers[credit][:end]):
                first, second = map(self.word, sorted((debit, credit)))
                self._questions.append(
                    f"The amount column is unclear. If {first} has the money out and {second} the "
                    f"money in, pass `--debit {first} --credit {second}`, and otherwise swap them. "
                    "For a single column, pass `--amount COLUMN`."
                )
                self._assumed = {"debit": self.names[debit], "credit": self.names[credit]}
                return
        self._ask("amount", candidates, " For two columns, pass `--debit COLUMN --credit COLUMN`.")

    def _find_date(self) -> None:
        if self._options.dates == "as-written":
            self.roles.pop("date", None)
            return
        named = self._named("date")
        dated = [at for at in named if any(map(split_date, self._cells(at)))]
        dated = [at for at in dated if not self.has_spaced_dates(at)]  # See `date_candidates`.
        certain = [at for at in named if fold(self.names[at]) not in _WEAK_DATE_NAMES]
        self._assign("date", dated or certain)
        if self.has_amount or self._questions:
            candidates = self.date_candidates()
            if "date" not in self.roles and self._options.moves_money and self.is_statement:
                self._assign("date", candidates)  # `doubts` asks if there are several.
            self._ask("date", candidates)

    def _find_sign(self) -> None:
        if "amount" not in self.roles:
            if "sign" in self.roles:
                raise TableError("--sign-column requires --amount COLUMN")
            return
        self._assign("sign", self._named("sign"))
        candidates = []
        for at in self.unassigned():
            words = {sign_word(cell) for cell in self._cells(at)}
            debits = {word for word in words & DEBIT_WORDS if word.isalpha() and word[1:]}
            if words <= _SIGN_WORDS and words != {"-"}:
                debits = words & DEBIT_WORDS
            if any(
                sign_word(cells[at]) in debits and _is_positive(cells[self.roles["amount"]])
                for cells in self._sample
            ):
                candidates.append(at)
        self._ask("sign", candidates)

    def _find_currency(self) -> None:
        if self._options.currency is not None or not self.has_amount:
            return
        units = {split_unit(self.name(role))[1] for role in AMOUNT_ROLES if role in self.roles}
        if len(units) == 1 and (unit := units.pop()) is not None:
            self.constants["currency"] = unit
            return
        named = [at for at in self._named("currency") if self._cells(at)]
        coded = [at for at in self.unassigned() if self._has(at, currency_code)]
        # A column named like `Currency` describes the standard amount, not a foreign amount.
        is_usual = "amount" not in self.roles or self.usual[self.roles["amount"]] == "amount"
        rivals = named if named and is_usual else [*named, *coded]
        foreign = {at + 1 for at in self.unassigned() if FOREIGN_AMOUNT.match(fold(self.names[at]))}
        if (
            named
            and named[0] not in foreign
            and len({tuple(self._cells(at)) for at in rivals}) == 1
        ):
            self.roles["currency"] = named[0]
        else:
            complete = [at for at in coded if 2 * len(self._cells(at)) > len(self._sample)]
            is_single = len(coded) == 1 and len(set(self._cells(coded[0]))) == 1
            if self._options.moves_money and is_single and complete and not (named or foreign):
                self._assign("currency", complete)
            # A single code in every row can also be the currency that the amounts convert to.
            explained = {*self.currencies.amount_roles} | {
                at for at in self.currencies.originals if len({row[at] for row in self._sample}) > 1
            }
            candidates = [*named, *(coded if named else complete)]
            if unexplained := [at for at in candidates if at not in explained]:
                self._ask_currency(unexplained)
            self._assign("currency", self._named("currency"))  # Later rows may have values.

    def _ask_currency(self, candidates: list[int]) -> None:
        """Ask for the currency. Offer the amount's own column first, and no original currency."""
        own = [at for at, role in self.currencies.amount_roles.items() if role == "amount"]
        offered = [at for at in (*own, *candidates) if not self.currencies.is_original(at)]
        self._ask("currency", offered, " For one currency in all rows, pass `--currency =CODE`.")
        if not offered and "currency" not in self.roles:
            self._assumed["currency"] = NO_COLUMN
            self._questions.append(self.original_currency_question(candidates[0]))

    def original_currency_question(self, at: int) -> str:
        """Return the question about a column that may have the currency before a conversion."""
        return (
            f"Column {self.names[at]!r} may have the currency before a conversion. Pass "
            "`--currency =CODE` with the currency of the booked amounts."
        )

    def _find_status(self) -> int | None:
        named = self.roles.get("status")
        if self._options.status is not None:
            return named
        candidates = self.unassigned() if named is None else [named, *self.unassigned()]
        found = next(filter(self._is_status, candidates), None)
        if self._options.moves_money:
            self.roles.pop("status", None)
            self._assign("status", [] if found is None else [found])
        return found

    def _is_status(self, at: int) -> bool:
        words, name = [fold(cell) for cell in self._cells(at)], fold(self.names[at])
        if _STATUS_NAME.search(name):
            return True
        long_words = [word for word in words if len(word) > len("USA")]
        if self.usual[at] == "status":  # `Info` can be any text, and `State` part of an address.
            is_known = not (SETTLED_WORDS | UNSETTLED_WORDS).isdisjoint(words)
            return is_known or not words or (name != "info" and bool(long_words))
        is_unsettled = 2 * sum(word in UNSETTLED_WORDS for word in words) >= len(words) > 0
        # Among other short codes, `OK` is a status only if most rows have it.
        settled = sum(word in SETTLED_WORDS for word in words)
        is_settled = settled > 0 and (bool(long_words) or 2 * settled > len(words))
        return is_unsettled or (is_settled and len(set(words)) <= _MAX_STATUSES)

    def _assign(self, role: str, candidates: list[int]) -> None:
        if candidates and getattr(self._options, role) is None:
            self.roles[role] = candidates[0]

    def _ask(self, role: str, candidates: list[int], advice: str = "") -> None:
        """Ask the user to choose a column if a role is unassigned and there are candidates."""
        if not candidates or role in self.roles or getattr(self._options, role) is not None:
            return
        self._assumed[role] = NO_COLUMN if role == "currency" else self.names[candidates[0]]
        choices = [
            f"`{self._options.flag(role)} {self.word(at)}`"
            + "".join(f" (such as {cell.strip()!r})" for cell in self._cells(at)[:1])
            for at in list(dict.fromkeys(candidates))[:_SHOWN_COLUMNS]
        ]
        if role != "amount" or not self._options.moves_money:  # A transfer needs an amount.
            choices.append(f"`{self._options.flag(role)} {NO_COLUMN}`")
        self._questions.append(
            f"The {role} column is unclear. Pass {' or '.join(choices)}.{advice}"
        )

    def _named(self, role: str) -> list[int]:
        """Return the unassigned columns whose names are common for a role, best match first."""
        names = USUAL_NAMES[role]
        found = [at for at in self.unassigned() if self.usual[at] == role]

        def rank(at: int) -> tuple[bool, int]:
            name = fold(split_unit(self.names[at])[0])
            is_exact = self.names[at] in {role, f"{role}_id"}
            return not is_exact, names.index(name) if name in names else len(names)

        return sorted(found, key=rank)

    def _cells(self, at: int) -> list[str]:
        return [cells[at] for cells in self._sample if cells[at].strip()]

    def _has(self, at: int, test: Callable[[str], object]) -> bool:
        """Return whether most of the non-empty cells in a column satisfy a predicate."""
        cells = self._cells(at)
        return 2 * sum(1 for cell in cells if test(cell)) > len(cells)

    def _listing(self) -> str:
        return f"The columns are {', '.join(map(repr, self.names[:_SHOWN_COLUMNS]))}."


def _is_list(options: FileOptions) -> bool:
    return isinstance(options, TransferOptions) and options.account is None


def _is_date(cell: str) -> bool:
    """Return whether a cell is a date. Six digits alone are more likely a serial number."""
    return split_date(cell) is not None and not (cell.isdigit() and len(cell) == len("260304"))


def _may_be_amount(cell: str) -> bool:
    written = split_amount(cell)
    return written is not None and not written.is_zero and not is_serial_number(cell)


def _is_negative(cell: str) -> bool:
    written = split_amount(cell)
    return written is not None and written.sign in {"-", "DR"}


def _is_positive(cell: str) -> bool:
    written = split_amount(cell)
    return written is not None and not written.is_zero and not _is_negative(cell)
