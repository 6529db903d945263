"""Generates months of payments with a known truth, and reconciles them as the manual does.

The controller runs the real commands. It knows the truth as a person does after asking the bank,
but it acts only on the items that a report shows. Each report is checked against the rule: no
difference is hidden, no payment that the ledger has is offered for import, and no note explains
an amount that the controller did not see. Some lines cannot be connected with their entries by
any rule, so the controller imports only the lines that it has marked with `book`.
"""

import csv
import datetime as dt
import itertools
import json
from collections import defaultdict
from dataclasses import dataclass, field
from decimal import Decimal
from pathlib import Path
from random import Random

from bitnexus import NewTransfer
from bitnexus.cluster.bookkeeping.reconcile.report import DIFFERENCES
from tests.node.cli_stage import run

DAY = dt.timedelta(days=1)
DAYS = 5 * DAY
START = dt.date(2026, 1, 1)
PRICES = (Decimal("49.00"), Decimal("499.00"))
FAULTS = (
    *("late", "lost", "double", "return", "stranger", "short", "batch", "backdated", "fee"),
    *("runs", "wire", "scheduled"),
)
_ACCOUNTS = itertools.count()


@dataclass(eq=False)
class Payment:
    """One movement of money, as the bank has it and as the application records it."""

    day: dt.date
    reference: str | None
    parts: list[Decimal]
    """The amounts of the ledger's entries."""
    line: tuple[dt.date, Decimal, str] | None
    is_anonymous: bool = False
    """Whether the line has no reference at all."""
    is_run: bool = False
    """Whether each entry has its own reference."""
    recorded_on: dt.date | None = None
    transfers: list[str] = field(default_factory=list)
    is_resolved: bool = False
    """Whether the controller has imported, corrected or reversed the payment."""

    @property
    def difference(self):
        return 0 if self.is_resolved else (self.line[1] if self.line else 0) - sum(self.parts)


def month_start(number):
    return dt.date(START.year + number // 12, number % 12 + 1, 1)


class Generator:
    """Draws the payments of consecutive months."""

    def __init__(self, seed):
        self.random, self.payments = Random(seed), []
        self._form = ("INV-{}", "R-{}", "2026{}")[seed % 3]
        self._numbers = itertools.count(10_001, 10)  # A garbled reference never ends with 1.

    def month(self, number, count):
        first, last = month_start(number), month_start(number + 1) - DAY
        edges = [first, last, last - DAYS, last - DAYS + DAY]
        self._recur("LEASE-4711", Decimal(-1500), last + DAY, first)
        self._recur("POLICY-815", Decimal(-320), last - 2 * DAY, first)
        edge = last, Decimal("7.77"), f"EDGE-{number}"  # Its entry is on the window's last day.
        self.payments.append(Payment(last + DAYS, edge[2], [edge[1]], edge))
        weights = (40, *[1] * len(FAULTS))
        for kind in (*FAULTS, *self.random.choices(("paid", *FAULTS), weights, k=count)):
            inner = first + self.random.randrange(last.day) * DAY
            day = self.random.choice(edges) if self.random.random() < 0.25 else inner
            amount = Decimal(self.random.randrange(1_000, 900_000)).scaleb(-2)
            self._draw(kind, day, self.random.choice((amount, amount, -amount, *PRICES)))

    def _recur(self, reference, amount, day, first):
        """Add a monthly debit. In every second month, the bank also repeats the last debit."""
        line = day + 3 * DAY, amount, f"{self._name()} {reference}"
        self.payments.append(Payment(day, reference, [amount], line))
        if first.month % 2 == 0:
            self._unrecorded(first + self.random.randrange(7, 20) * DAY, amount, reference)

    def _draw(self, kind, day, amount):
        soon = max(START, day + self.random.choice((-5, -2, 0, 1, 1, 2, 5)) * DAY)
        match kind:
            case "paid":
                self._pay(day, [amount], soon)
            case "late":
                self._pay(day, [amount], day + self.random.randrange(6, 60) * DAY)
            case "lost":
                self._pay(day, [amount], None)
            case "batch":
                self._pay(day, [amount, amount / 100 // 1 + 700, Decimal(3)], soon)
            case "backdated":
                self._pay(day, [amount], day + 41 * DAY).recorded_on = day + 40 * DAY
            case "short":
                payment = self._pay(day, [amount], soon, "exact")
                payment.line = (soon, amount - Decimal("1.25"), payment.line[2])
            case "double" | "return":  # The extra line has the amount of a payment that is lost.
                paid, extra = self._pay(day, [amount], soon, "exact"), soon + 7 * DAY
                amount, text = (amount, "Again") if kind == "double" else (-amount, "Return")
                self._unrecorded(extra, amount, f"{text} {paid.reference}")
                self._pay(extra - DAY, [amount], None)
            case _:
                self._draw_anonymous(kind, day, amount)

    def _draw_anonymous(self, kind, day, amount):
        match kind:
            case "stranger":
                self._pay(day, [-abs(amount)], None)
                self._unrecorded(day + 3 * DAY, -abs(amount), "Unknown Ltd").is_anonymous = True
            case "runs":  # The same payouts repeat after a week, and each run is one line.
                parts = [Decimal(-self.random.randrange(1_000, 90_000)).scaleb(-2) for _ in "abc"]
                for sent in (day, day + 7 * DAY):
                    self._pay(sent, parts, sent + DAY, "missing").is_run = True
            case "wire":  # A correspondent bank drops the reference and deducts its charges.
                payment = self._pay(day, [abs(amount) + 9_100], day + DAY, "missing")
                payment.line = (day + DAY, abs(amount) + 9_085, payment.line[2])
            case "scheduled":  # A stranger pays the amount of an entry with a future date.
                due, amount = day + 37 * DAY, abs(amount) + next(self._numbers)
                self._pay(due, [amount], due, "exact").recorded_on = day
                self._unrecorded(day, amount, "Garage rent").is_anonymous = True
            case "fee":
                self._unrecorded(day, Decimal("-4.50"), "Fee").is_anonymous = True

    def _pay(self, day, parts, arrival, style=None):
        reference = self._form.format(next(self._numbers))
        style = style or self.random.choices(("exact", "garbled", "missing"), (7, 2, 1))[0]
        shown = {"exact": reference, "garbled": f"{reference[:-1]}7", "missing": ""}[style]
        line = arrival and (arrival, sum(parts), f"{self._name()} {shown}".strip())
        self.payments.append(Payment(day, reference, parts, line, style == "missing"))
        return self.payments[-1]

    def _unrecorded(self, day, amount, text):
        self.payments.append(Payment(day, None, [], (day, amount, f"{text} {self._name()}")))
        return self.payments[-1]

    def _name(self):
        return "".join(self.random.choices("bcdfghklmnpstvw", k=8)).title()


class Controller:
    """Closes months in the current directory. The seed also selects the options."""

    def __init__(self, served, ledger, seed):
        self._ledger, self._generator = ledger, Generator(seed)
        self._environment = {"BITNEXUS_NODES": served.url, "BITNEXUS_TOKEN": served.tokens["admin"]}
        self._confirms, self._has_balance = seed % 2 == 0, seed % 4 != 1
        self._overlap = 12 * DAY * (seed % 5 in {2, 4})
        self._sign = 1 if seed % 7 == 2 else -1
        self._bank = f"generated-{next(_ACCOUNTS)}"
        self._other = f"{self._bank}:other"
        self._fees = f"{self._bank}:fees"
        for name in (self._bank, self._other, self._fees):
            ledger.open_account(name, currency="EUR", floor=None)
        self._payments, self._runs = self._generator.payments, 0
        self._options, self._previous, self._last = [], [], START
        self._by_text, self._by_transfer, self._has_imported = {}, {}, False

    def close_months(self, months, count):
        """Close months with payments, and then two months in which the last items clear."""
        for number in range(months):
            self._generator.month(number, count)
        for number in range(months + 2):
            report = self._close(number, gives_up=number == months + 1)
        assert not [one for one in report["items"] if one["status"] in DIFFERENCES]
        truth = sum(one.line[1] for one in self._payments if one.line)
        assert truth == self._sign * self._ledger.account(self._bank).balance, "wrong balance"
        assert not [one for one in self._payments if one.difference], "a difference was not named"
        fees = sum(one.line[1] for text, one in self._by_text.items() if text.startswith("Fee "))
        assert fees == -self._sign * self._ledger.account(self._fees).balance, "wrong account"

    def _close(self, number, *, gives_up):
        first = max(START, month_start(number) - self._overlap)
        self._last = month_start(number + 1) - DAY
        self._record(self._last + DAYS)
        self._has_imported = False
        self._write_statement(first)
        self._options = ["--from", first, "--to", self._last, *self._previous]
        self._options += ["--confirm-amounts" if self._confirms else "--no-confirm-amounts"]
        report, rows = self._reconcile()
        self._check_named(report)
        self._check_reused_notes(first, rows)
        for _ in range(8):
            if not (self._decide(rows) or self._resolve(report, rows, gives_up=gives_up)):
                break
            report, rows = self._reconcile(rows)
        assert report["reconciled"], f"{self._runs}.csv has differences that cannot be resolved"
        self._previous = ["--previous", f"{self._runs}.json"]
        return report

    def _record(self, today):
        due = [
            (one, self._transfer(part, one.day, one.reference + f"-{at}" * one.is_run))
            for one in self._payments
            if not one.transfers and (one.recorded_on or one.day) <= today
            for at, part in enumerate(one.parts)
        ]
        news = [new for _, new in due]
        for (one, _), result in zip(due, self._ledger.transfers(news) if news else (), strict=True):
            one.transfers.append(str(result.id))
            self._by_transfer[str(result.id)] = one

    def _transfer(self, amount, day, reference):
        source, target = (self._other, self._bank)[:: 1 if self._sign * amount > 0 else -1]
        return NewTransfer(
            source=source,
            target=target,
            amount=abs(amount),
            currency="EUR",
            date=day.isoformat(),
            reference=reference,
        )

    def _write_statement(self, first, withdrawn=()):
        self._by_text = {one.line[2]: one for one in self._payments if one.line}
        lines = sorted(one.line for one in self._by_text.values() if one.line[0] <= self._last)
        lines = [one for one in lines if one[0] < first or one[2] not in withdrawn]
        rows = [f"{day},{amount:+.2f},{text}" for day, amount, text in lines if day >= first]
        Path("statement.csv").write_text("\n".join(["Date,Amount,Text", *rows, ""]))
        self._balance = sum(amount for _, amount, _ in lines)

    def _reconcile(self, decided=None):
        self._runs += 1
        name, options = self._runs, [*self._options]
        options += ["--closing-balance", self._balance] * self._has_balance
        if decided:
            options += ["--decisions", self._save(f"{name}-decisions.csv", decided)]
        options += ["--json", "--output", f"{name}.csv", "--bank-only", f"{name}-missing.csv"]
        result = self._run("reconcile", "statement.csv", "--account", self._bank, *options)
        Path(f"{name}.json").write_text(result.stdout)
        report = json.loads(result.stdout)
        assert (0 if report["reconciled"] else 34) == result.code
        assert not Decimal(report["statement"].get("unexplained", 0)), f"{name}.json"
        has_bookings = any(row["decision"].startswith("book") for row in decided or ())
        for row in _read(f"{name}-missing.csv"):
            payment = self._by_text[row["memo"]]
            is_recorded = payment.transfers or payment.is_resolved
            is_excused = not has_bookings and self._is_unrecognizable(payment, report)
            assert is_excused or not is_recorded, f"offered for import: {payment}"
        return report, _read(f"{name}.csv")

    def _is_unrecognizable(self, payment, report):
        """Return whether a payment is a wire less charges, or a run amid other open payouts."""
        if not payment.is_run:
            return payment.is_anonymous and payment.difference
        return any(
            entry["date"] == str(payment.day)
            and Decimal(entry["amount"]) < 0
            and self._payment_of(entry) is not payment
            for item in report["items"]
            if item["age"] is not None
            for entry in item["ledger"]
        )

    def _save(self, name, rows):
        with Path(name).open("w", newline="") as stream:
            writer = csv.DictWriter(stream, list(rows[0]))
            writer.writeheader()
            writer.writerows(self._generator.random.sample(rows, len(rows)))
        return name

    def _payment_of(self, member):
        """Return the payment of a line or an entry in JSON or CSV. Imports keep the line's text."""
        return self._by_transfer.get(member.get("transfer")) or self._by_text[member["memo"]]

    def _check_named(self, report):
        """Check the first report of a month, before any decision."""
        named = set()
        for item in report["items"]:
            payments = set(map(self._payment_of, item["bank"] + item["ledger"]))
            if item["status"] in DIFFERENCES:
                named |= payments
            elif len(payments) > 1 and item["matched_by"] != "decision":
                is_anonymous = all(self._payment_of(one).is_anonymous for one in item["bank"])
                assert is_anonymous, f"false match: {item}"
                assert not self._confirms, f"a match by amount did not wait: {item}"
                assert "amount" == item["matched_by"]
                named |= payments
        for one in self._payments:
            has_arrived = one.line and one.line[0] <= self._last
            is_overdue = one.transfers and one.day <= self._last - DAYS and not one.is_resolved
            if one.difference if has_arrived else is_overdue:
                assert one in named, f"hidden difference: {one}"

    def _check_reused_notes(self, first, rows):
        """Explain all open entries, and pass that file after the bank withdraws short payments."""
        short = {row["memo"] for row in rows if row["status"] == "amount_differs" and row["bank"]}
        listed = [row for row in rows if row["status"] in DIFFERENCES]
        if not short:
            return
        differences = {row["item"]: row["difference"] for row in listed if row["difference"]}
        seen = {row["key"]: differences[row["item"]] for row in listed}
        notes = [row | {"decision": "explain seen" * bool(row["ledger"])} for row in listed]
        self._write_statement(first, short)
        options = [*self._options, "--closing-balance", self._balance, "--json"]
        options += ["--decisions", self._save(f"{self._runs}-notes.csv", notes)]
        result = self._run("reconcile", "statement.csv", "--account", self._bank, *options)
        self._write_statement(first)
        for item in (one for one in json.loads(result.stdout)["items"] if one["explained"]):
            amounts = {seen.get(one["key"]) for one in item["bank"] + item["ledger"]}
            assert {item["difference"]} == amounts, f"explained another amount: {item}"

    def _decide(self, rows):
        """Decide the ambiguous items and the wrong matches. Return whether there were any."""
        items, payments = defaultdict(list), defaultdict(list)
        for row in filter(_is_member, rows):
            items[row["item"]].append(row)
            payments[self._payment_of(row)].append(row)
        has_decided = False
        for item in items.values():
            own = set(map(self._payment_of, item))
            is_missed_run = item[0]["status"] == "bank_only" and self._payment_of(item[0]).is_run
            if item[0]["matched_by"] == "decision" or (
                len(own) == 1 and item[0]["status"] != "ambiguous" and not is_missed_run
            ):
                continue
            has_decided = True
            for payment in own:
                members = payments[payment]
                bank, ledger = (
                    sum(Decimal(r[side] or 0) for r in members) for side in ("bank", "ledger")
                )
                decision = "accept" if members == item else f"pair {members[0]['key']}"
                for row in members:
                    if bank == ledger:
                        row["decision"] = decision
                    elif row in item and not (bank and ledger):
                        row["decision"] = "reject"
        return has_decided

    def _resolve(self, report, rows, *, gives_up):
        """Import, correct, reverse or explain each difference. Return whether there were any."""
        by_key = {row["key"]: row for row in filter(_is_member, rows)}
        listed = [one for one in report["items"] if one["status"] in DIFFERENCES]
        has_changed = self._book(rows)
        for item in listed:
            payment = self._payment_of(entry := (item["ledger"] + item["bank"])[0])
            if not payment.parts:
                continue
            if item["bank"]:
                correction = self._transfer(payment.difference, self._last, payment.reference)
                (result,) = self._ledger.transfers([correction])
            elif not payment.line and (gives_up or item["age"] > 45):
                result = self._ledger.reverse(entry["transfer"], date=self._last.isoformat())
            else:
                has_changed |= not item["explained"]
                by_key[entry["key"]]["decision"] = "explain asked the bank"
                continue
            self._by_transfer[str(result.id)] = payment
            payment.is_resolved = has_changed = True
        return has_changed

    def _book(self, rows):
        """Mark the lines that the ledger lacks, and import them. Return whether there were any."""
        lines = [row for row in rows if row["status"] == "bank_only"]
        lines = [row for row in lines if not self._payment_of(row).parts]
        if not lines:
            return False
        assert not self._has_imported, "the month needs a second import"
        for row in lines:
            account = self._fees if row["memo"].startswith("Fee ") else self._other
            row["decision"] = f"book {account}"
        self._reconcile(rows)
        words = ["import", f"{self._runs}-missing.csv", "--account", self._bank, "--from", "book"]
        if (result := self._run(*words)).code == 21:  # The controller rejected similar entries.
            result = self._run(*words, "--similar", "record")
        assert 0 == result.code, result.stderr
        for row in lines:
            self._payment_of(row).is_resolved = self._has_imported = True
        self._check_second_booking(max(lines, key=lambda row: row["date"]), rows)
        return True

    def _check_second_booking(self, row, rows):
        """Enter an imported line again by hand, on the last day, and then reverse that entry."""
        day, amount, text = self._payment_of(row).line
        if day < self._last - DAYS or text.startswith("Fee "):
            return
        (second,) = self._ledger.transfers([self._transfer(amount, self._last, None)])
        self._by_transfer[second.id] = mistake = Payment(self._last, None, [], None)
        for item in self._reconcile(rows)[0]["items"]:
            if mistake in map(self._payment_of, item["ledger"]) and not item["bank"]:
                assert item["status"] in DIFFERENCES, f"a second booking is in transit: {item}"
        reversal = self._ledger.reverse(second.id, date=self._last.isoformat())
        self._by_transfer[reversal.id] = mistake

    def _run(self, *words):
        result = run(*words, env=self._environment)
        assert result.code in {0, 21, 34}, result.stderr
        return result


def _is_member(row):
    return row["bank"] or row["ledger"]


def _read(name):
    return list(csv.DictReader(Path(name).read_text("utf-8-sig").splitlines()))
