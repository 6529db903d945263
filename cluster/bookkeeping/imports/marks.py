"""Finds a column that marks only one direction, such as `CR` for payments and nothing for charges.

Such a column is never used without an option, because an empty cell can also be a missing value.
"""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.bookkeeping.imports.amounts import currency_code
from bitnexus.cluster.bookkeeping.imports.dates import split_date
from bitnexus.cluster.bookkeeping.imports.errors import QuestionError
from bitnexus.cluster.bookkeeping.imports.header import is_money, is_serial_number
from bitnexus.cluster.bookkeeping.imports.names import (
    CREDIT_WORDS,
    DEBIT_WORDS,
    USUAL_NAMES,
    sign_word,
)
from bitnexus.cluster.bookkeeping.imports.options import EMPTY_CELL, NO_COLUMN

if TYPE_CHECKING:
    from collections.abc import Sequence
    from decimal import Decimal

    from bitnexus.cluster.bookkeeping.imports.columns import Columns
    from bitnexus.cluster.bookkeeping.imports.options import FileOptions

_CREDIT_MARKS: Final = CREDIT_WORDS | {*USUAL_NAMES["credit"]}
_DEBIT_MARKS: Final = (DEBIT_WORDS | {*USUAL_NAMES["debit"]}) - {"-"}
_MAX_UNKNOWN_MARKS: Final = 3
"""A column with more values, and with empty cells, is more likely a note or a category."""
_MAX_LABELS: Final = 8


class MarkReview:
    """Checks the columns of a statement without a sign column for marks of one direction."""

    def __init__(
        self,
        columns: Columns,
        options: FileOptions,
        rows: Sequence[tuple[list[str], Decimal, bool]],
        *,
        has_signs: bool,
    ) -> None:
        """Each row has its cells, its amount as read, and whether the balance confirms it."""
        self._columns, self._options, self._has_signs = columns, options, has_signs
        self._rows = [row for row in rows if row[1]]

    def question(self) -> QuestionError | None:
        """Return the question about the likeliest column, or None if there is no such column."""
        columns = self._columns
        texts = [columns.roles[role] for role in ("memo", "reference") if role in columns.roles]
        for at in (*columns.unassigned(), *texts):
            if question := self._known_mark(at, is_text=at in texts):
                return question
        unclear = [] if self._has_signs else list(filter(self._may_mark, columns.unassigned()))
        if not unclear:
            return None
        questions = (
            f"Column {columns.names[at]!r} has {self._marks(at)[0][:40]!r} in only some rows, and "
            f"no amount has a sign. If the column marks money in, pass {self._answer(at, None)}. "
            f"If it marks money out, list its values in `--debit-values A,B` instead."
            for at in unclear[:_MAX_LABELS]
        )
        return _with_dismissal(" ".join(questions), sign=NO_COLUMN)

    def _known_mark(self, at: int, *, is_text: bool) -> QuestionError | None:
        """Ask if a known word for one direction disagrees with the amounts as they are read."""
        words = {sign_word(cells[at]): cells[at].strip() for cells, _, _ in self._rows}
        for known, is_credit in ((_CREDIT_MARKS, True), (_DEBIT_MARKS, False)):
            marks = words.keys() & known
            others = words.keys() - marks
            is_alone = others <= {"", "-"}
            is_label = not is_text and len(words) <= _MAX_LABELS
            if not marks or not (is_alone or is_label):
                continue
            if self._disagrees(at, marks, is_credit=is_credit, is_alone=is_alone):
                debits = sorted((others or {""}) if is_credit else marks)
                values = ",".join(word or EMPTY_CELL for word in debits)
                return _with_dismissal(
                    f"Column {self._columns.names[at]!r} has {words[min(marks)][:40]!r}, which "
                    f"usually means money {'in' if is_credit else 'out'}. If the column gives the "
                    f"direction, list the values for money out, as in {self._answer(at, values)}.",
                    sign=str(at + 1),
                    debit_values=values,
                )
        return None

    def _disagrees(self, at: int, marks: set[str], *, is_credit: bool, is_alone: bool) -> bool:
        """Return whether a mark suggests another direction for rows that no balance confirms."""
        marked = [row for row in self._rows if sign_word(row[0][at]) in marks]
        unmarked = [row for row in self._rows if sign_word(row[0][at]) not in marks]
        doubted = [row for row in marked if (row[1] > 0) != is_credit]
        if not (is_credit and self._options.unsigned == "debit"):
            # The same word in every row is a label, such as the type of a card.
            if not (is_alone and unmarked):
                return False
            doubted = doubted if len(doubted) == len(marked) else []
            doubted += [row for row in unmarked if is_credit and row[1] > 0]
        return bool(doubted) and not any(is_confirmed for _, _, is_confirmed in doubted)

    def _may_mark(self, at: int) -> bool:
        """Return whether some rows have one of a few values, and no balance confirms such a row."""
        marks = self._marks(at)
        rows = [(cells[at].strip() in marks, is_confirmed) for cells, _, is_confirmed in self._rows]
        if not marks or all(is_marked for is_marked, _ in rows) or (True, True) in rows:
            return False
        if self._columns.usual[at] in {"debit", "credit"}:  # The column may repeat the amount.
            return True
        is_data = any(
            test(mark)
            for mark in marks[:_MAX_UNKNOWN_MARKS]
            for test in (is_money, is_serial_number, split_date, currency_code)
        )
        return len(marks) <= _MAX_UNKNOWN_MARKS and not is_data

    def _marks(self, at: int) -> list[str]:
        """Return a column's values. A dash is a mark only if the column has no other value."""
        values = [one for one in dict.fromkeys(row[0][at].strip() for row in self._rows) if one]
        return [one for one in values if one != "-"] or values

    def _answer(self, at: int, debit_values: str | None) -> str:
        if debit_values is None:
            others = {cells[at].strip() for cells, _, _ in self._rows} - {*self._marks(at)}
            debit_values = ",".join(sorted(one or EMPTY_CELL for one in others))
        name = self._columns.names[at]
        column = shlex.quote(name.removeprefix("column ")) if name.isprintable() else at + 1
        return f"`--sign-column {column} --debit-values {shlex.quote(debit_values)}`"


def _with_dismissal(text: str, **assumed: object) -> QuestionError:
    return QuestionError(f"{text} Otherwise pass `--sign-column {NO_COLUMN}`.", **assumed)
