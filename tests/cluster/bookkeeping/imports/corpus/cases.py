"""Generates imports whose right totals are known. A family and a seed determine a case.

The options of a case are true of its files, except that a user may pass the `--unsigned` that a
question offers, and may pass `--similar skip` although no row is a duplicate.
"""

import random
from collections import Counter
from datetime import date, timedelta
from decimal import Decimal
from itertools import accumulate
from typing import NamedTuple

from tests.cluster.bookkeeping.imports import bank_files
from tests.cluster.bookkeeping.imports.corpus import spellings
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
_SIGNED = ("minus", "plus and minus", "DR and CR", "two columns", "two columns", "sign column")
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
    opening: Decimal = Decimal(0)
    """The balance that the bank has before these imports, and that `totals` omits."""


def generate(family, seed):
    """Return a case of one of the `FAMILIES`."""
    return FAMILIES[family](random.Random(f"{family} {seed}"))


def with_opening(case):
    """Return a case in which the account already has the bank's earlier balance."""
    if not case.opening:
        return case
    deposit = Entry(date(2026, 1, 5), case.opening, "Deposit")
    steps = [_list([deposit], []), *case.steps]
    return Case(steps, case.account, _totals([deposit]) | case.totals, case.warning)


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


def balance_rows(rng):
    """A statement whose balances are rows with a date and an amount. A user may skip some."""
    layout = Layout.draw(rng, signs=rng.choice(_SIGNED), has_balance=rng.random() < 0.2)
    entries = draw_entries(rng, draw_signs(rng, 0.3))
    opening = rng.choice([OPENING, OPENING, Decimal("27109.05"), Decimal("-310.40")])
    closing = opening + sum(one.amount for one in entries)
    labels = rng.choice(spellings.BALANCE_LABELS + spellings.UNKNOWN_BALANCE_LABELS)
    ends = [(date(2026, 2, 28), opening), (date(2026, 3, 31), closing)]
    if not layout.has_balance and rng.random() < 0.15:  # In a T-account, both sides are equal.
        ends[1] = (ends[1][0], -closing)
    first, last = (
        Entry(day, amount, spellings.decorate(rng, label, day))
        for (day, amount), label in zip(ends, labels, strict=True)
    )
    shapes = [[first, *entries, last]] * 4
    if labels in spellings.BALANCE_LABELS:  # Without the other balance, only the label is evidence.
        shapes += [[first, *entries], [*entries, last]]
    rows = rng.choice(shapes)
    lines = rows[::-1] if layout.is_newest_first else rows
    numbers = [at for at, one in enumerate(lines, 2 + 2 * layout.has_title) if one in (first, last)]
    skipped = rng.sample(numbers, rng.choice([0, 0, 1, len(numbers)]))
    options = [*_unsigned(layout), *_opening_options(layout)]
    if skipped:
        options += ["--skip-rows", ",".join(map(str, skipped))]
    text = layout.write(rows, opening=opening, balance_rows=(first, last))
    step = _statement(layout, entries, options)._replace(text=text)
    opened = [entries[0]._replace(amount=opening)] if layout.has_balance else []
    case = Case([step], "bank", _totals(opened + entries), "may be a balance")
    return case if opened else case._replace(opening=opening)


def balance_places(rng):
    """A statement or a list whose balances are not only its first and its last row."""
    layout = Layout.draw(rng, signs=rng.choice(_SIGNED), has_balance=False, has_title=False)
    entries = draw_entries(rng, draw_signs(rng, 0.3))
    first_label, last_label = rng.choice(spellings.BALANCE_LABELS)

    def balance(label, count):
        day = entries[count - 1].day if count else date(2026, 2, 28)
        amount = OPENING + sum(entry.amount for entry in entries[:count])
        return Entry(day, amount, spellings.decorate(rng, label, day))

    first, last = balance(first_label, 0), balance(last_label, len(entries))
    available = last._replace(amount=last.amount + 500, memo="Available balance incl. overdraft")
    total = last._replace(amount=last.amount - OPENING, memo="Total of the operations")
    shapes = {
        "on top": [first, last, *entries],
        "available": [*entries, last, available],
        "total": [first, *entries, total, last],
        "between": [entries[0], balance(last_label, 1), *entries[1:]],
        "daily": [row for at, e in enumerate(entries, 1) for row in (e, balance(last_label, at))],
        "zero in the title": [first, *entries],
        "list": [first, *entries, last],
    }
    shape = rng.choice(list(shapes))
    step = _statement(layout, shapes[shape], _unsigned(layout))
    if shape == "zero in the title":
        title = f"Balance: {layout.number(last.amount)}\nBlocked balance: {layout.number(0)}\n"
        step = step._replace(text=title + step.text)
    elif shape == "list":
        step = step._replace(options=["--from", "=shop", "--to", "=bank", *step.options[4:]])
    return Case([step], "bank", _totals(entries), "may be a balance", OPENING)


def balance_payments(rng):
    """A statement whose payments resemble balances, by their memos or by their amounts."""
    layout = Layout.draw(rng, signs=rng.choice(_SIGNED))
    entries = draw_entries(rng, draw_signs(rng, 0.3))
    kinds = ["memo", "memo", "payout", "payout", "sum", "zero", "round", "new account", "total"]
    kind = rng.choice(kinds)
    if kind == "round":
        memo, days = rng.choice(spellings.ROUND_MEMOS), sorted(rng.choices(range(28), k=30))
        for at, day in enumerate(days):
            amount = Decimal(rng.choice([-200, -100, -50, 100, 150, 200, 300])).quantize(OPENING)
            text = memo.format(at) if amount > 0 else "Supplier"
            entries.append(Entry(_APRIL + timedelta(day), amount, text))
        entries = entries[-len(days) :]
    elif kind == "new account":
        deposit = Entry(date(2026, 2, 28), OPENING, rng.choice(spellings.FIRST_DEPOSITS))
        entries.insert(0, deposit)
        step = _statement(layout, entries, _unsigned(layout), opening=0)
        return Case([step], "bank", _totals(entries))
    elif kind == "total":
        layout = layout._replace(has_balance=False, is_newest_first=False, has_title=False)
        entries[0] = entries[0]._replace(memo=rng.choice(spellings.BALANCE_MEMOS))
        total = Entry(date(2026, 3, 31), sum(entry.amount for entry in entries), "Total")
        options = [*_unsigned(layout), "--skip-rows", str(len(entries) + 2)]
        return Case([_statement(layout, [*entries, total], options)], "bank", _totals(entries))
    elif kind == "memo":
        for at in rng.sample([0, 1, -1], rng.randint(1, 3)):
            entries[at] = entries[at]._replace(memo=rng.choice(spellings.BALANCE_MEMOS))
    elif kind == "zero":
        label = spellings.decorate(rng, "Closing balance", entries[-1].day)
        entries.append(Entry(entries[-1].day, Decimal("0.00"), label))
    else:
        total = sum(one.amount for one in entries) + (OPENING if layout.has_balance else 0)
        memo = rng.choice(spellings.PAYOUTS)
        entries.append(Entry(date(2026, 3, 31), -total if kind == "payout" else total, memo))
    return _single(layout, entries, [], _unsigned(layout))


def currencies(rng):
    """A statement that states currencies for its debits and for its credits. Some may be USD."""
    entries = draw_entries(rng, draw_signs(rng, rng.choice([0.2, 0.5, 0.8])))
    foreign = rng.sample(entries, rng.choice([0, 0, 1, 1, 2, len(entries)]))
    debit, debit_code, credit, credit_code = rng.choice(spellings.CURRENCY_HEADINGS)
    order = rng.choice([(0, 1, 2, 3), (0, 1, 2, 3), (1, 0, 3, 2), (0, 2, 1, 3)])
    unused = rng.choice([("", ""), ("", ""), ("0.00", ""), ("", "EUR")])
    spell = rng.choice(spellings.CURRENCY_SPELLINGS).get
    rows = [["Date", "Text", debit, debit_code, credit, credit_code]]
    for one in entries:
        used = (abs(one.amount), spell("USD" if one in foreign else "EUR"))
        rows.append([one.day, one.memo, *(used + unused if one.amount < 0 else unused + used)])
    text = write_csv([[*row[:2], *(row[2 + at] for at in order)] for row in rows], rng.choice(",;"))
    columns = [str(3 + order.index(at)) for at in range(4)]
    options = ["--debit", columns[0], "--credit", columns[2]]
    currency = rng.choice([None, None, "=EUR", "=EUR", "none", columns[1], columns[3]])
    options += ["--currency", currency] if currency else []
    if len(foreign) < len(entries) and rng.random() < 0.2:
        options += ["--where", "currency=EUR"]
    own = [one for one in entries if one not in foreign]
    return _after_deposit(text, options, own)._replace(warning="gives the currency")


def unconverted(rng):
    """A statement with amounts in USD, which only a heading, a title or another column shows."""
    entries = draw_entries(rng, draw_signs(rng, 0.3))
    amount_name, code_name = rng.choice([*spellings.DOLLAR_HEADINGS, ("Amount", None)])
    count = rng.choice([1, len(entries) - 1, len(entries)]) if code_name else len(entries)
    foreign, home = rng.sample(entries, count), rng.choice(["", "EUR"])
    columns = {"Date": [entry.day for entry in entries], "Text": [entry.memo for entry in entries]}
    columns[amount_name] = [f"{entry.amount:+}" for entry in entries]
    if code_name:
        columns[code_name] = ["USD" if entry in foreign else home for entry in entries]
    options = ["--amount", "3", *rng.choice([[], ["--currency", "=EUR"]])]
    further = rng.choice([None, None, "Balance", "Original amount", "VAT"])
    if further == "Balance":
        columns[further] = list(accumulate((entry.amount for entry in entries), initial=OPENING))[
            1:
        ]
    elif further == "Original amount":
        columns[further] = columns[amount_name]
    elif further == "VAT":
        columns[further] = [f"{abs(entry.amount) / 6:.2f}" for entry in entries]
        options += ["--ignore-columns", further]
    text = write_csv([list(columns), *zip(*columns.values(), strict=True)])
    if (amount_name, code_name) == ("Amount", None):
        text = f"{rng.choice(spellings.DOLLAR_TITLES)}\n{text}"
    case = _after_deposit(text, options, [entry for entry in entries if entry not in foreign])
    return case._replace(warning="gives the currency")


def original_currencies(rng):
    """A statement in EUR with a column for the original currency of its card payments."""
    layout = Layout.draw(rng, signs=rng.choice(_SIGNED), has_balance=False)
    entries = draw_entries(rng, draw_signs(rng, 0.2))
    share, home = rng.choice([0.3, 0.6, 1]), rng.choice(["", "", "EUR"])
    codes = [
        rng.choice(["USD", "GBP"]) if one.amount < 0 and rng.random() < share else home
        for one in entries
    ]
    amounts = [
        layout.number(abs(one.amount) * (1 if code == "EUR" else Decimal("1.2"))) if code else ""
        for one, code in zip(entries, codes, strict=True)
    ]
    amount_name, code_name = rng.choice(spellings.ORIGINAL_HEADINGS)
    columns = [(amount_name, amounts), (code_name, codes)]
    columns = rng.choice([columns, columns, columns[::-1], columns[1:]])
    if rng.random() < 0.2:  # A backslash is a yen sign only in Shift JIS.
        columns.append(("Document", [f"\\{rng.randrange(10**4, 10**5)}" for _ in entries]))
    options = rng.choice([[], layout.options, layout.options, ["--currency", "none"]])
    return _after_deposit(layout.write(entries, columns), [*options, *_unsigned(layout)], entries)


FAMILIES = {
    one.__name__: one
    for one in (
        *(layouts, marks, notes, lists, sequels, own_accounts, formats),
        *(balance_rows, balance_places, balance_payments),
        *(currencies, unconverted, original_currencies),
    )
}
SIZES = {
    "layouts": 250,
    "marks": 450,
    "notes": 260,
    "lists": 40,
    "sequels": 100,
    "own_accounts": 100,
    "formats": 40,
    "balance_rows": 200,
    "balance_places": 100,
    "balance_payments": 160,
    "currencies": 140,
    "unconverted": 100,
    "original_currencies": 80,
}
"""The number of seeds of each family."""


def _single(layout, entries, columns, options):
    step = _statement(layout, entries, [*options, *_opening_options(layout)], columns)
    return Case([step], "bank", _totals(_opening(layout, entries) + entries))


def _statement(layout, entries, options, columns=(), opening=OPENING):
    given = ["--account", "bank", "--counter-account", "shop", *layout.options, *options]
    return Step(layout.write(entries, columns, opening), given)


def _after_deposit(text, options, entries):
    """Return a case that imports a statement into an existing account in EUR."""
    deposit = Entry(date(2026, 1, 5), OPENING, "Deposit")
    step = Step(text, ["--account", "bank", "--counter-account", "shop", *options])
    return Case([_list([deposit], []), step], "bank", _totals([deposit, *entries]))


def _unsigned(layout):
    return ["--unsigned", "credit"] if layout.signs == "minus" else []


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
