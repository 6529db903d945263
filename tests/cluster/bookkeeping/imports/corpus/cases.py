"""Generates imports whose right totals are known. A family and a seed determine a case.

The options of a case are true of its files, except that a user may pass the `--unsigned` that a
question offers, and may pass `--similar skip` although no row is a duplicate.
"""

import random
from collections import Counter
from datetime import date, timedelta
from decimal import Decimal
from typing import NamedTuple

from tests.cluster.bookkeeping.imports import bank_files
from tests.cluster.bookkeeping.imports.corpus.files import (
    OPENING,
    Entry,
    Layout,
    draw_entries,
    draw_signs,
    write_csv,
)

_APRIL = date(2026, 4, 1)
_OPENING_FROM = ["--opening-from", "equity"]
_MARKS_IN = ("Payment", "*", "Credit", "Gutschrift", "CR", "C", "+", "Refund", "x", "Y", "入金")
_MARKS_OUT = ("-", "DR", "D", "Debit", "Belastung", "Charge", "*", "Purchase", "Af", "Lastschrift")
_NOTES = ("SPRING", "trade fair", "*", "Y", "Travel", "Deposit", "Income", "Credit", "C", "USD")


class Step(NamedTuple):
    """One `bitnexus import` of a file."""

    text: str
    options: list
    is_from_0_9: bool = False
    """Whether the transfers lack the key `bitnexus_statement`, as those of 0.9.0 do."""


class Case(NamedTuple):
    """Imports into an empty ledger, and their right result."""

    steps: list
    account: str
    totals: dict
    """The right change of `account` on each day."""
    warning: str = "warning: "
    """The text that a warning must contain to be about this case's risk."""


def generate(family, seed):
    """Return a case of one of the `FAMILIES`."""
    return FAMILIES[family](random.Random(f"{family} {seed}"))


def layouts(rng):
    """A statement with any notation of signs and dates, and with columns that change nothing."""
    notations = ["minus", "minus", "plus and minus", "trailing minus", "parentheses", "DR and CR"]
    signs = rng.choice([*notations, "only CR", "two columns", "two columns", "sign column"])
    layout, options = Layout.draw(rng, signs=signs), []
    if order := rng.choice([None, None, None, "day-first", "month-first"]):
        layout = layout._replace(dates="%d/%m/%Y" if order == "day-first" else "%m/%d/%Y")
        options += rng.choice([[], ["--dates", order]])
    if signs in {"minus", "only CR"}:
        options += rng.choice([[], ["--unsigned", "credit" if signs == "minus" else "debit"]])
    entries = draw_entries(rng, draw_signs(rng, rng.choice([0.2, 0.5, 0.8])))
    columns = [
        ("Reference", [f"R{rng.randrange(10**6)}" for _ in entries]),
        ("Value date", [(one.day + timedelta(1)).strftime(layout.dates) for one in entries]),
        ("Category", [rng.choice(["Home", "Travel", "Income", ""]) for _ in entries]),
        ("Status", ["Completed" for _ in entries]),
        ("Account number", ["12345678" for _ in entries]),
        (
            "Source Account",
            [rng.choice(["Ada", "Bob"]) if one.amount > 0 else "" for one in entries],
        ),
        ("Memo", [rng.choice(["", "", "gift"]) for _ in entries]),
    ]
    columns = [one for one in columns if rng.random() < 0.25]
    return _single(layout, entries, columns, options)


def marks(rng):
    """A statement with unsigned amounts, in which a column marks one direction or both."""
    marked = rng.choice([1, 1, -1])
    mark = rng.choice(_MARKS_IN if marked == 1 else _MARKS_OUT)
    blank = rng.choice(["", "", "", "", "-", "Other"]) if mark != "-" else ""
    layout = Layout.draw(rng, signs="unsigned", has_balance=rng.random() < 0.15)
    entries = draw_entries(rng, draw_signs(rng, 0.3))
    cells = [mark if one.amount * marked > 0 else blank for one in entries]
    heading = rng.choice(["Type", "Type", "", "Flag", "Art", "Note", "Info", "Credit", "Sign"])
    answer = ["--sign-column", str(4 + layout.has_balance + layout.has_currency)]
    answer += ["--debit-values", (blank or "empty") if marked == 1 else mark]
    options = rng.choice([[], ["--unsigned", "debit"], ["--unsigned", "credit"], answer])
    case = _single(layout, entries, [(heading, cells)], options)
    return case._replace(warning="--sign-column")


def notes(rng):
    """A statement with a partly filled column that does not give the direction."""
    kind = rng.choice(["sales", "charges", "card", "signed"])
    signs = draw_signs(rng, 0.2)
    if kind in {"sales", "charges"}:
        signs = [1 if kind == "sales" else -1] * len(signs)
    is_inverted = kind in {"charges", "card"}
    layout = Layout.draw(rng, signs="inverted" if is_inverted else "minus")
    entries = draw_entries(rng, signs)
    words = rng.sample(_NOTES, rng.randint(1, 3))
    cells = [rng.choice(words) if rng.random() < 0.4 else "" for _ in entries]
    heading = rng.choice(["Type", "", "Notes", "Coupon", "Customer", "Tag"])
    unsigned = ["--unsigned", "debit" if is_inverted else "credit"]
    options = rng.choice([[], unsigned, unsigned, [*unsigned, "--sign-column", "none"]])
    case = _single(layout, entries, [(heading, cells)], options)
    return case._replace(warning="--unsigned")


def lists(rng):
    """A list of transfers, which a second list may continue or overlap."""
    entries = draw_entries(rng, draw_signs(rng, 0.6))
    entries += _subscriptions(rng, date(2026, 3, 29))
    has_ids = rng.random() < 0.5
    options = rng.choice([[], ["--keep-ids"], ["--id-from", "id"]]) if has_ids else []
    end = rng.choice([len(entries), rng.randrange(1, len(entries))])
    parts = [entries[:end]]
    if end < len(entries):
        parts.append(entries[rng.choice([end, rng.randrange(end)]) :])
    steps = [_list(part, options, has_ids=has_ids) for part in parts]
    return Case(steps, "bank", _totals(entries))


def sequels(rng):
    """A statement that follows a list or a statement, with the same price on nearby days."""
    first = rng.choice(["list", "list", "statement", "statement of 0.9.0"])
    layout = Layout.draw(rng, has_balance=first != "list" and rng.random() < 0.3)
    march = draw_entries(rng, draw_signs(rng, 0.3)) + _subscriptions(rng, date(2026, 3, 29))
    april = _subscriptions(rng, _APRIL) + draw_entries(rng, draw_signs(rng, 0.2), date(2026, 4, 4))
    signed = ["--unsigned", "credit"]
    if first == "list":
        step = _list(march, [], has_cash=rng.random() < 0.7)
        expected = _totals(march + april)
    else:
        step = _statement(layout, march, [*signed, *_opening_options(layout)])
        step = step._replace(is_from_0_9=first != "statement")
        expected = _totals([*_opening(layout, march), *march, *april])
    overlap = march[-rng.randint(1, 3) :] if rng.random() < 0.3 else []
    before = OPENING + sum(one.amount for one in march) - sum(one.amount for one in overlap)
    options = rng.choice([[], ["--similar", "skip"]])
    second = _statement(layout, overlap + april, [*signed, *options], opening=before)
    return Case([step, second], "bank", expected)


def own_accounts(rng):
    """The statements of two accounts, which both contain the transfers between the accounts."""
    first = rng.choice(["statement", "statement", "statement of 0.9.0"])
    method = rng.choice(["direct", "direct", "transit"])
    delay = rng.choice([0, 1, 3, 5])
    sent = [
        Entry(date(2026, 3, 2 + 8 * at), Decimal(rng.choice(["-50.50", "-70.25", "20.75"])), "Own")
        for at in range(rng.randint(1, 3))
    ]
    received = [Entry(one.day + timedelta(delay), -one.amount, "From checking") for one in sent]
    has_others = rng.random() < 0.8
    bought = draw_entries(rng, [-1] * rng.randint(1, 4)) if has_others else []
    interest = [Entry(date(2026, 3, 31), Decimal("1.23"), "Interest")]
    layout, steps = Layout.draw(rng, has_balance=False), []
    options = rng.choice([[], ["--similar", "skip"]])
    for account, other, own, rest in (
        ("checking", "savings", sent, bought),
        ("savings", "checking", received, interest),
    ):
        rows = sorted(own + rest)
        names = [
            (other if method == "direct" else method) if one in own else "shop" for one in rows
        ]
        given = ["--account", account, "--from", "Book", "--unsigned", "credit", *layout.options]
        steps.append(Step(layout.write(rows, [("Book", names)]), given))
    steps[0] = steps[0]._replace(is_from_0_9=first != "statement")
    steps[1].options.extend(options)
    if method == "direct":  # Each transfer counts once, on the day of the first import.
        received = [one._replace(amount=-one.amount) for one in sent]
    return Case(steps, "savings", _totals(received + interest), "possible duplicate")


def formats(rng):
    """Two overlapping downloads in bank formats. The first may be undone before the second."""
    entries = draw_entries(rng, draw_signs(rng, 0.3))
    rows = [(str(one.day), str(one.amount), f"E{at}", one.memo) for at, one in enumerate(entries)]
    writers = [bank_files.camt, bank_files.mt940, bank_files.ofx, bank_files.ofx_xml]
    first = rng.choice(writers)
    second = rng.choice([first, rng.choice(writers)])
    given = ["--account", "bank", "--counter-account", "shop", *_OPENING_FROM]
    steps = [Step(first(rows[: rng.randrange(1, len(rows))], str(OPENING)), given)]
    if rng.random() < 0.3:
        steps.append(Step(steps[0].text, [*given, "--undo", "--yes"]))
    options = rng.choice([[], ["--similar", "skip"]])
    steps.append(Step(second(rows, str(OPENING)), [*given, *options]))
    return Case(steps, "bank", _totals([entries[0]._replace(amount=OPENING), *entries]))


FAMILIES = {
    one.__name__: one for one in (layouts, marks, notes, lists, sequels, own_accounts, formats)
}
SIZES = {
    "layouts": 250,
    "marks": 450,
    "notes": 260,
    "lists": 40,
    "sequels": 100,
    "own_accounts": 100,
    "formats": 40,
}
"""The number of seeds of each family."""


def _single(layout, entries, columns, options):
    step = _statement(layout, entries, [*options, *_opening_options(layout)], columns)
    return Case([step], "bank", _totals(_opening(layout, entries) + entries))


def _statement(layout, entries, options, columns=(), opening=OPENING):
    given = ["--account", "bank", "--counter-account", "shop", *layout.options, *options]
    return Step(layout.write(entries, columns, opening), given)


def _opening_options(layout):
    return _OPENING_FROM if layout.has_balance else []


def _opening(layout, entries):
    return [entries[0]._replace(amount=OPENING)] if layout.has_balance else []


def _list(entries, options, *, has_ids=False, has_cash=False):
    rows = [["date", "from", "to", "amount", "currency", "memo", "id"]]
    if has_cash:
        rows.append(["2026-03-01", "shop", "cash", "20.50", "EUR", "Market stall", "stall"])
    for day, amount, memo in entries:
        accounts = ["shop", "bank"] if amount > 0 else ["bank", "shop"]
        rows.append([day, *accounts, abs(amount), "EUR", memo, f"pay-{day}-{abs(amount)}"])
    return Step(write_csv(rows if has_ids else [row[:-1] for row in rows]), list(options))


def _subscriptions(rng, first):
    """Return the payments of one price by different customers, on up to three days in a row."""
    days = sorted(rng.sample(range(3), rng.randint(1, 3)))
    return [
        Entry(first + timedelta(day), Decimal("9.99"), f"Customer {rng.randrange(1_000)}")
        for day in days
    ]


def _totals(entries):
    totals = Counter()
    for one in entries:
        totals[str(one.day)] += one.amount
    return {day: f"{total:.2f}" for day, total in totals.items() if total}
