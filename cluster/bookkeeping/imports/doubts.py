"""Finds the questions about a table's layout. A mapping file can hold each answer."""

import re
import shlex
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal
from itertools import islice, permutations
from typing import Final

from bitnexus.cluster.bookkeeping.imports import arithmetic
from bitnexus.cluster.bookkeeping.imports.balances import Period
from bitnexus.cluster.bookkeeping.imports.errors import Doubt, Proof
from bitnexus.cluster.bookkeeping.imports.layout import Layout
from bitnexus.cluster.bookkeeping.imports.money import MAX_SIGN_WORDS
from bitnexus.cluster.bookkeeping.imports.names import (
    ACCOUNT_NAMES,
    CREDIT_WORDS,
    SETTLED_WORDS,
    UNSETTLED_WORDS,
    fold,
    listed,
    sign_word,
)
from bitnexus.cluster.bookkeeping.imports.options import NO_COLUMN
from bitnexus.cluster.bookkeeping.imports.rows import HiddenRow
from bitnexus.consensus.currencies import DECIMALS
from bitnexus.node.protocol.amounts import EXACT

_SHOWN: Final = 8
_CENTS: Final = 100
_DIRECTIONS: Final = 2
_CARD: Final = re.compile(r"card|karte|kaart|carte|carta|tarjeta|kort|карт|卡|カー")
_DIRECTION_ADVICE: Final = (
    "Pass `--unsigned credit` if they are money in, or `--unsigned debit` if they are money out, "
    "as on a card statement."
)
DIRECTION: Final = Doubt(
    f"Most amounts are positive, so the direction is unclear. {_DIRECTION_ADVICE}",
    Proof.CLOSING_BALANCE,
)
FIRST_DIRECTION: Final = Doubt(
    "The account has no earlier balance, so the direction of positive amounts is unclear. "
    f"{_DIRECTION_ADVICE} In `--closing-balance AMOUNT`, a debt is negative.",
    Proof.NONE,
)
SINGLE_BALANCE: Final = Doubt(
    "One row does not show whether its balance is a debt. Pass the balance as "
    "`--closing-balance AMOUNT`, in which a debt is negative.",
    Proof.NONE,
)


def find_doubts(layout: Layout) -> list[Doubt]:
    """Return the questions that the header and a sample of the rows leave open."""
    signs = (_direction, _sign_columns, _debit_values)
    checks = (_rows, *signs, _units, _statuses, _amounts, _currency, _dates, _notes)
    return [doubt for check in checks if layout.sample.rows for doubt in check(layout)]


def may_show_debts(layout: Layout, periods: Sequence[Period]) -> bool:
    """Return whether the amounts and the balances could both be reversed, as on a card statement.

    Such a file has at least as many charges as payments and refunds, and adds up with either sign.
    """
    if layout.options.unsigned or not layout.money.has_plain_signs:
        return False
    into = sum(value > 0 for value in layout.sample.values)
    out = sum(value < 0 for value in layout.sample.values)
    return into >= max(out, 1) and all(end >= 0 for _, end in periods)


def _rows(layout: Layout) -> Iterator[Doubt]:
    columns, sample = layout.columns, layout.sample
    places = {fold(name): at for at, name in enumerate(columns.names)}
    at = next((places[name] for name in ACCOUNT_NAMES if name in places), None)
    is_free = at in columns.unassigned() and not layout.selection.uses(at)
    if columns.is_statement and is_free and at is not None and len(sample.distinct(at)) > 1:
        sums: defaultdict[str, Decimal] = defaultdict(Decimal)
        for cells, value in zip(sample.rows, sample.net, strict=True):
            sums[cells[at]] = EXACT.add(sums[cells[at]], value)
        yield Doubt(
            "The file has rows of several accounts. Select the rows of this account with "
            f"{layout.selection.choices(at, sample.rows)}. If the column names the payers, pass "
            f"`--ignore-columns {columns.word(at)}`.",
            Proof.BALANCES if all(sums.values()) else Proof.NONE,
        )
    if HiddenRow in map(type, sample.rows) and not layout.grid.kept.has_hidden:
        yield Doubt("The sheet has hidden rows. Pass `--skip-rows hidden` or `--keep-rows hidden`.")


def _direction(layout: Layout) -> Iterator[Doubt]:
    """Ask about a card statement, on which the balances can have the reversed sign too."""
    columns, sample = layout.columns, layout.sample
    if not columns.is_statement or layout.options.unsigned or not layout.money.has_plain_signs:
        return
    into, out = sum(value > 0 for value in sample.values), sum(value < 0 for value in sample.values)
    is_card = into >= out and any(_CARD.search(fold(name)) for name in columns.names)
    is_checked = layout.inference.confirmed or ("balance" in columns.roles and into + out == 1)
    is_unchecked = layout.options.is_import and layout.options.balance == NO_COLUMN
    is_mostly_in = into > (out if is_unchecked else 2 * out)
    if into and (is_card or (is_mostly_in and not is_checked)):
        yield DIRECTION


def _sign_columns(layout: Layout) -> Iterator[Doubt]:
    """Ask about the columns with few values if no amount has a sign."""
    columns, options, rows = layout.columns, layout.options, layout.sample.rows
    is_open = options.sign is None and (options.is_import or not options.unsigned)
    is_unchecked = columns.is_statement and layout.inference.balance_at is None
    if not (is_open and is_unchecked and layout.money.has_no_signs):
        return
    texts = []
    for at in columns.unassigned():
        words = {sign_word(cells[at]) for cells in rows}
        is_pair = len(rows) == _DIRECTIONS and not options.unsigned  # No value can repeat.
        is_mark = len(words) < len(rows) or "" in words or is_pair
        is_text = at not in columns.currencies.originals and not re.search(r"\d", "".join(words))
        if 1 < len(words) <= MAX_SIGN_WORDS and is_mark and is_text:
            advice = columns.sign_choices(at, words)
            texts.append(f"If column {columns.names[at]!r} gives the direction, {advice}.")
    if texts:
        advice = "Otherwise pass `--sign-column none`, unless balances confirm the amounts."
        yield Doubt(" ".join(["No amount has a sign.", *texts[:_SHOWN], advice]))


def _debit_values(layout: Layout) -> Iterator[Doubt]:
    columns, options = layout.columns, layout.options
    if "sign" not in columns.roles:
        return
    words = {sign_word(columns.value("sign", cells)) for cells in layout.sample.rows}
    others = words - layout.money.debit_values
    unclear = others - CREDIT_WORDS
    is_open = options.debit_values and not options.unsigned
    if is_open and unclear and (others == words or others & CREDIT_WORDS):
        yield Doubt(
            f"Column {columns.name('sign')!r} has values that are not known to mean money in: "
            f"{_quoted(sorted(unclear))}. Add them to `--debit-values A,B`, or pass "
            "`--unsigned credit` if they are money in."
        )
    elif not options.debit_values and "-" in words and len(words) > 1 and unclear == words:
        yield Doubt(
            f"In column {columns.name('sign')!r}, '-' can be a minus sign or an empty cell. To "
            f"decide, {columns.sign_choices(columns.roles['sign'], words)}."
        )


def _units(layout: Layout) -> Iterator[Doubt]:
    options, sample = layout.options, layout.sample
    if options.units or not (options.moves_money and layout.money.has_only_integers):
        return
    largest = max(value.copy_abs() for value in sample.values)
    decimals = max(DECIMALS.get(code or "EUR") or 0 for code in sample.currencies)
    if largest >= _CENTS and decimals:
        yield Doubt(
            "No amount has decimals, so the amounts may be in minor units, such as cents. Pass "
            f"`--units minor` to read {largest:f} as {EXACT.scaleb(largest, -decimals):f}, or "
            "`--units major` to read it as written.",
            Proof.CLOSING_BALANCE,
        )


def _statuses(layout: Layout) -> Iterator[Doubt]:
    columns, at = layout.columns, layout.columns.status_at
    if at is None or layout.options.unsettled == "record":
        return
    known = SETTLED_WORDS | listed(layout.options.settled_values)
    if at == columns.roles.get("status"):  # `Table.read` reports the rows with these words.
        known |= UNSETTLED_WORDS
    if unknown := [status for status in layout.sample.distinct(at) if not listed(status) <= known]:
        yield Doubt(
            f"Column {columns.names[at]!r} has statuses that are not known to be settled: "
            f"{_quoted(unknown)}. List the statuses that moved money, and skip the other rows, "
            "with `--settled-values A,B --unsettled skip`."
        )


def _amounts(layout: Layout) -> Iterator[Doubt]:
    columns, sample, numbers = layout.columns, layout.sample, layout.sample.numbers
    explained = {at for others in columns.currencies.originals.values() for at in others}
    for gross, fee in permutations(list(numbers)[: arithmetic.MAX_COMPARED_COLUMNS], 2):
        if arithmetic.is_gross_and_fee(numbers[gross], numbers[fee], sample.values):
            explained |= {gross, fee}
    unclear = [
        at
        for at, values in numbers.items()
        if sample.is_amount(at) and at not in explained and at != layout.inference.balance_at
        if columns.names[at].lower() != "id" and columns.usual[at] != "balance"
        if not (arithmetic.repeats(values, sample.values) or arithmetic.repeats(values, sample.net))
    ]
    if unclear:
        ignored = shlex.quote(",".join(map(columns.selector, unclear)))
        names = _quoted(columns.names[at] for at in unclear)
        yield Doubt(
            f"These columns have amounts but no role: {names}. Pass `--fee COLUMN` for a fee that "
            "is not included in the amount, `--amount COLUMN` or `--balance COLUMN`, and list the "
            f"others as in `--ignore-columns {ignored}`."
        )


def _currency(layout: Layout) -> Iterator[Doubt]:
    at = layout.columns.roles.get("currency")
    if at is not None and not layout.options.currency and layout.columns.currencies.is_original(at):
        yield Doubt(layout.columns.original_currency_question(at), Proof.NONE)


def _dates(layout: Layout) -> Iterator[Doubt]:
    columns, options = layout.columns, layout.options
    if len(rivals := layout.inference.date_columns) > 1:
        choices = " or ".join(f"`--date {columns.word(at)}`" for at in rivals)
        yield Doubt(f"Several columns could be the booking date. Pass {choices}.", Proof.NONE)
    is_open = options.date is None and options.dates != "as-written" and "date" not in columns.roles
    if is_open and columns.is_statement and options.moves_money:
        text = "No column has dates that can be read. Pass `--date none` to book on today's date."
        yield Doubt(text, Proof.NONE)
    for role in () if options.moves_money else ("date", "fee"):
        if name := layout.inference.options.get(role):
            text = f"column {name!r} appears to be the {role}, but is not used"
            yield Doubt(f"{text}. Pass `--{role} {shlex.quote(name)}`.", Proof.NONE)


def _notes(layout: Layout) -> Iterator[Doubt]:
    """Ask before the payees of a list can read a column that is usually internal."""
    columns, options = layout.columns, layout.options
    is_open = options.is_import and options.memo is None and not columns.is_statement
    for at in [columns.roles.get("memo"), *columns.fallback_memos] if is_open else ():
        if (
            at is not None
            and fold(columns.names[at]) in {"note", "notes"}
            and layout.sample.cells(at)
        ):
            yield Doubt(
                f"Both parties can read a memo. Pass `--memo {columns.word(at)}` to record that "
                f"column, or `--ignore-columns {columns.word(at)}` if it is private.",
                Proof.NONE,
            )


def _quoted(values: Iterable[str]) -> str:
    shown = [repr(value[:40]) for value in islice(values, _SHOWN + 1)]
    return ", ".join([*shown[:_SHOWN], "..."] if len(shown) > _SHOWN else shown)
