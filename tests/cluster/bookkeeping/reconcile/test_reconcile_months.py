"""Reconciles generated months with planted differences, and small cases, without a ledger."""

import cProfile
from dataclasses import replace
from random import Random

import pytest

from bitnexus.cluster.bookkeeping.reconcile.items import Books, Item, Window, rank_entries, total
from bitnexus.cluster.bookkeeping.reconcile.report import DIFFERENCES, reconcile
from bitnexus.node.protocol.input.identifiers import id_to_uuid

MONTH = Window(100, 129, 5)


def line(day, amount, memo=""):
    return Item(day, amount, memo=memo)


def entry(day, amount, reference="", **more):
    return Item(day, amount, reference, **more)


def compare(lines, entries, window=MONTH, sign=1, *, is_detected=False, has_balance=True):
    """Reconcile one period of two complete histories."""
    entries = (
        [
            replace(one, amount=sign * one.amount, transfer=one.transfer or f"t{number}")
            for number, one in enumerate(sorted(entries, key=lambda one: one.day))
            if window.first - 5 - 31 * has_balance <= one.day <= window.last + window.days
        ],
        sign * total(one for one in entries if one.day <= window.last),
    )
    books = Books(None, *entries)
    rank_entries(books.entries, window)
    closing = total(one for one in lines if one.day <= window.last) if has_balance else None
    lines = [one for one in lines if window.first <= one.day <= window.last]
    return reconcile(lines, books, window, closing, None if is_detected else sign)


def payments(random, count, *, is_equal=False, delays=(-2, 0, 0, 1, 2, 5)):
    """Yield a bank line and its entries for three months. Equal amounts always have references."""
    for number, cents in enumerate(random.sample(range(1_000, 10**7), count)):
        day, reference = random.randrange(70, 160), f"INV-{number}"
        amount = 999 if is_equal else cents * random.choice((1, 1, -1))
        texts = [f"SEPA {reference} thanks", f"EREF+inv{number}", *["Transfer"] * (not is_equal)]
        text = random.choice(texts)
        is_batch = not is_equal and text != "Transfer" and random.random() < 0.1
        parts = [amount - 300, 100, 200] if is_batch else [amount]
        yield (
            line(day + random.choice(delays), amount, text),
            [entry(day, n, reference) for n in parts],
        )


def sides(pairs):
    return [one for one, _ in pairs], [one for _, some in pairs for one in some]


def differences(report):
    found = (one for one in report.findings if one.status in DIFFERENCES)
    return sorted((one.status, total(one.lines), total(one.entries)) for one in found)


@pytest.mark.parametrize("is_equal", [False, True])
@pytest.mark.parametrize("seed", range(20))
def test_exactly_the_planted_differences_are_reported(seed, is_equal):
    random, sign = Random(seed), (-1) ** seed
    pairs = list(payments(random, 300, is_equal=is_equal))
    lines, entries = sides(pairs)
    reports = [
        compare(lines, entries, one, sign, is_detected=True) for one in (MONTH, Window(130, 159, 5))
    ]
    assert [(0, sign < 0)] * 2 == [(one.differences, one.is_mirrored) for one in reports]
    leaving, arriving = (
        {
            one.reference
            for found in report.findings
            if found.status == status
            for one in found.entries
        }
        for report, status in zip(
            reports, ("in_transit_at_end", "in_transit_at_start"), strict=True
        )
    )
    assert (
        leaving
        == arriving
        == {a[0].reference for b, a in pairs if (a[0].day < 130) != (b.day < 130)}
    )

    first = 105 if is_equal else 100  # No balance shows which of several equal entries was early.
    inside = [
        (a, b[0])
        for a, b in pairs
        if len(b) == 1 and first <= min(a.day, b[0].day) and b[0].day < 125
    ]
    wrong = random.choice([one for one in inside if one[0].memo != "Transfer"])
    lost, unbooked, twice = random.sample([one for one in inside if one != wrong], 3)
    lines.remove(lost[0])
    if is_equal:  # A line with the amount of an open entry would be ambiguous.
        unbooked[0].amount = 998
    entries.remove(unbooked[1])
    entries.append(twice[1])
    wrong[0].amount += 9
    lines.append(line(random.randrange(100, 130), -450, "Fee"))
    planted = [("ledger_only", 0, one[1].amount) for one in (lost, twice)]
    planted += [("bank_only", unbooked[0].amount, 0), ("bank_only", -450, 0)]
    planted += [("amount_differs", wrong[0].amount, wrong[1].amount)]
    report = compare(lines, entries, sign=sign, is_detected=True)
    assert (sorted(planted), 0) == (differences(report), report.unexplained)


CASES = {
    "two candidates": ([line(110, 5)], [entry(109, 5), entry(110, 5)], "ambiguous"),
    "two lines": ([line(110, 5, "a"), line(110, 5, "b")], [entry(110, 5)], "ambiguous"),
    "as many": ([line(110, 5), line(111, 5)], [entry(109, 5), entry(110, 5)], "matched"),
    "too late": ([line(116, 5)], [entry(110, 5)], "ambiguous"),
    "just in time": ([line(115, 5)], [entry(110, 5)], "matched"),
    "just early enough": ([line(105, 5)], [entry(110, 5)], "matched"),
    "too early": ([line(104, 5)], [entry(110, 5)], "ambiguous"),
    "first and last day": (
        [line(100, 5), line(129, 6)],
        [entry(100, 5), entry(129, 6)],
        "matched matched",
    ),
    "another series": ([line(110, 5, "mandate M-7")], [entry(110, 5, "R-1")], "matched"),
    "the same series": ([line(110, 5, "r 2")], [entry(110, 5, "R-1")], "ambiguous"),
    "a number as long": ([line(110, 5, "no. 12354")], [entry(110, 5, "12345")], "ambiguous"),
    "a grouped number": ([line(110, 5, "2026/18")], [entry(110, 5, "2026-17")], "ambiguous"),
    "a shorter number": ([line(110, 5, "1234")], [entry(110, 5, "12345")], "matched"),
    "a short reference": ([line(110, 5, "1243")], [entry(110, 5, "1234")], "matched"),
    "a date is no number": ([line(110, 5, "2026-03-01")], [entry(110, 5, "20260017")], "matched"),
    "a return and another refund": (
        [line(103, 5, "A1"), line(110, -5, "Return A1")],
        [entry(102, 5, "A1"), entry(110, -5)],
        "ambiguous matched",
    ),
    "a garbled batch": (
        [line(110, 9, "RUN")],
        [entry(109, 4, "RUN-1"), entry(109, 5, "RUN-1")],
        "ambiguous",
    ),
    "a garbled batch with a part that fits another line": (
        [line(110, 9, "RUN"), line(110, 4)],
        [entry(109, 4, "RUN-1"), entry(109, 5, "RUN-1")],
        "ambiguous matched",
    ),
    "a garbled batch with a suggested part": (
        [line(110, 9, "RUN"), line(110, 4, "RUN-7")],
        [entry(109, 4, "RUN-1"), entry(109, 5, "RUN-1")],
        "ambiguous",
    ),
    "a garbled instalment": (
        [line(110, 4, "A1"), line(120, 5, "rest")],
        [entry(109, 9, "A1")],
        "ambiguous",
    ),
    "recorded much later": ([line(120, 5)], [entry(134, 5)], "ambiguous"),
    "late with a reference": ([line(120, 5, "A1")], [entry(80, 5, "A1")], "in_transit_at_start"),
    "never arrived": ([], [entry(98, 5)], "ledger_only"),
    "last day in transit": ([], [entry(124, 5), entry(125, 6)], "in_transit_at_end ledger_only"),
    "debited again": ([line(99, 5, "A1"), line(101, 5, "A1")], [entry(98, 5, "A1")], "bank_only"),
    "old error": ([line(50, 7)], [], "unexplained"),
    "old error corrected": ([line(50, 7)], [entry(112, 7)], "in_transit_at_start"),
    "two invoices": (
        [line(110, 9, "A1, A2")],
        [entry(108, 4, "A1"), entry(109, 5, "A2")],
        "matched",
    ),
    "instalments": ([line(110, 4, "A1"), line(120, 5, "A1")], [entry(109, 9, "A1")], "matched"),
    "a chance word": ([line(110, 4, "fee 17")], [entry(110, 9, "17")], "bank_only ledger_only"),
    "daily batches": (
        [line(110, 3, "B1"), line(111, 9, "B1")],
        [entry(109, 1, "B1"), entry(109, 2, "B1"), entry(110, 4, "B1"), entry(110, 5, "B1")],
        "matched matched",
    ),
    "reversed and booked again": (
        [line(110, 5)],
        [entry(108, 5, partner="r"), entry(109, -5, transfer="r"), entry(109, 5)],
        "matched reversed reversed",
    ),
    "refunded": (
        [line(110, 5, "A1"), line(111, -5, "A1")],
        [entry(109, 5, "A1", partner="r"), entry(110, -5, "A1", transfer="r")],
        "matched matched",
    ),
    "refund never sent": (
        [line(110, 5, "A1")],
        [entry(109, 5, "A1", partner="r"), entry(110, -5, "A1", transfer="r")],
        "ledger_only matched",
    ),
    "recorded twice": ([line(128, 5, "A1")], [entry(127, 5, "A1")] * 2, "ledger_only matched"),
    "equal sales": ([line(128, 5)], [entry(127, 5)] * 2, "in_transit_at_end matched"),
    "equal to a later mistake": (
        [line(128, 5)],
        [entry(131, 5, partner="r"), entry(131, -5, transfer="r")],
        "ambiguous",
    ),
    "reversed next month": (
        [],
        [entry(90, 5, partner="r"), entry(110, -5, transfer="r")],
        "reversed reversed",
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_case(name):
    lines, entries, expected = CASES[name]
    report = compare(lines, entries)
    statuses = sorted(one.status for one in report.findings)
    assert expected.split() == statuses + ["unexplained"] * bool(report.unexplained)


@pytest.mark.parametrize(
    ("reference", "text", "is_found"),
    [
        ("INV-17", "/ROC/inv 17.", True),
        ("INV-17", "INV-170", False),
        ("INV-17", "INV-1 7 March", False),
        ("RF18539007547034", "RF18 5390 0754 7034", True),
        ("", "EREF+ORDER-17, thanks", True),
        ("", f"id {id_to_uuid('order-17').hex.upper()}", True),
    ],
)
def test_a_reference_or_id_within_text(reference, text, is_found):
    recorded = entry(110, 9, reference, transfer=str(id_to_uuid("order-17")))
    report = compare([line(110, 8, text)], [recorded])
    assert is_found == (report.findings[0].status == "amount_differs")


@pytest.mark.parametrize("seed", range(5))
def test_colliding_items_are_each_reported_once_and_add_up(seed):
    random = Random(seed)

    def items(make):
        choices = range(100, 130), (-2, 1, 2, 3), ("", "", "A1", "A2", "A1 A2", "7")
        return [make(*map(random.choice, choices)) for _ in range(random.randrange(12))]

    for _ in range(100):
        lines, entries = items(line), items(entry)
        report = compare(lines, entries)
        listed = [one for found in report.findings for one in (*found.lines, *found.entries)]
        assert len(lines) + len(entries) == len(listed) == len(set(listed))
        assert 0 == report.unexplained == total(lines) - report.expected_balance
        assert all(
            total(f.lines) == total(f.entries) for f in report.findings if f.status == "matched"
        )


@pytest.mark.parametrize("reference", ["", "RUN-1", "INV-{}"])
def test_work_is_linear_if_all_amounts_are_equal(reference):
    def calls(count):
        entries = [entry(100 + n % 25, 999, reference.format(n)) for n in range(count)]
        lines = [line(one.day + 1, 999, f"SEPA {one.reference}") for one in entries[1:]]
        with cProfile.Profile() as profile:
            assert 1 == compare(lines, entries, is_detected=True).differences
        return sum(one.callcount for one in profile.getstats())

    assert calls(2_000) < 12 * calls(200)
