"""Writes bank entries as CSV files, in the layouts that ordinary banks use."""

import csv
import io
from datetime import date, timedelta
from decimal import Decimal
from typing import NamedTuple

OPENING = Decimal("1200.00")
HEADINGS = {
    "English": "Date,Description,Amount,Paid out,Paid in,Debit/Credit,Balance,Currency",
    "German": "Buchungstag,Verwendungszweck,Betrag,Soll,Haben,Soll/Haben,Saldo,Währung",
    "French": "Date,Libellé,Montant,Débit,Crédit,D/C,Solde,Devise",
    "Dutch": "Datum,Omschrijving,Bedrag,Af,Bij,Af Bij,Saldo,Munt",
}
_ROLES = ("date", "memo", "amount", "debit", "credit", "sign", "balance", "currency")
_SIGN_WORDS = {"English": "DR CR", "German": "S H", "French": "D C", "Dutch": "Af Bij"}
_PAYEES = ("Grocer", "Fuel", "Rent", "Café Müller", "Smith, Jones & Co", "Invoice", "Books")


class Entry(NamedTuple):
    """A payment. Money out is negative."""

    day: date
    amount: Decimal
    memo: str


class Layout(NamedTuple):
    """How a bank writes its statements."""

    language: str = "English"
    dates: str = "%Y-%m-%d"
    signs: str = "minus"
    has_balance: bool = False
    is_newest_first: bool = False
    has_currency: bool = False
    has_title: bool = False

    @classmethod
    def draw(cls, rng, **fixed):
        """Return a random layout with the given fields."""
        drawn = cls(
            language=rng.choice(["English", *HEADINGS]),
            dates=rng.choice(["%Y-%m-%d", "%Y-%m-%d", "%d.%m.%Y", "%d %b %Y"]),
            has_balance=rng.random() < 0.3,
            is_newest_first=rng.random() < 0.3,
            has_currency=rng.random() < 0.3,
            has_title=rng.random() < 0.2,
        )
        return drawn._replace(**fixed)

    @property
    def options(self):
        """The options that every statement of this layout needs."""
        return [] if self.has_currency else ["--currency", "=EUR"]

    def number(self, value):
        """Return an amount with the decimal mark and the digit groups of the language."""
        text = f"{value:,.2f}"
        return text if self.language == "English" else text.translate(str.maketrans(",.", ".,"))

    def write(self, entries, columns=(), opening=OPENING, balance_rows=()):
        """Return a statement. Each of the further `columns` is a heading and a list of cells.

        The entries in `balance_rows` are not payments, and have no running balance.
        """
        rows = []
        for entry in entries:
            opening += 0 if entry in balance_rows else entry.amount
            row = {"date": entry.day.strftime(self.dates), "memo": entry.memo}
            row |= self._amount_cells(entry.amount)
            if self.has_currency:
                row["currency"] = "EUR"
            if self.has_balance:
                row["balance"] = "" if entry in balance_rows else self.number(opening)
            rows.append(row)
        names = dict(zip(_ROLES, HEADINGS[self.language].split(","), strict=True))
        header = [*(names[role] for role in rows[0]), *(name for name, _ in columns)]
        body = [
            [*row.values(), *(cells[at] for _, cells in columns)] for at, row in enumerate(rows)
        ]
        if self.is_newest_first:
            body.reverse()
        title = [["Account statement"], []] if self.has_title else []
        return write_csv([*title, header, *body], "," if self.language == "English" else ";")

    def _amount_cells(self, amount):
        size = self.number(abs(amount))
        out, into = _SIGN_WORDS[self.language].split()
        money_out, money_in = {
            "minus": ({"amount": f"-{size}"}, {"amount": size}),
            "plus and minus": ({"amount": f"-{size}"}, {"amount": f"+{size}"}),
            "trailing minus": ({"amount": f"{size}-"}, {"amount": size}),
            "parentheses": ({"amount": f"({size})"}, {"amount": size}),
            "DR and CR": ({"amount": f"{size} DR"}, {"amount": f"{size} CR"}),
            "only CR": ({"amount": size}, {"amount": f"{size} CR"}),
            "inverted": ({"amount": size}, {"amount": f"-{size}"}),
            "unsigned": ({"amount": size}, {"amount": size}),
            "two columns": ({"debit": size, "credit": ""}, {"debit": "", "credit": size}),
            "sign column": ({"amount": size, "sign": out}, {"amount": size, "sign": into}),
        }[self.signs]
        return money_out if amount < 0 else money_in


def draw_entries(rng, signs, first=date(2026, 3, 1)):
    """Return an entry for each sign, oldest first, within the 28 days from `first`."""
    days = sorted(rng.randrange(28) for _ in signs)
    return [
        Entry(
            first + timedelta(day),
            sign * Decimal(rng.randrange(101, rng.choice([9_000, 250_000]))).scaleb(-2),
            f"{rng.choice(_PAYEES)} {rng.randrange(100, 1_000)}",
        )
        for day, sign in zip(days, signs, strict=True)
    ]


def draw_signs(rng, share_in):
    """Return 3 to 12 signs, with both directions and about the given share of money in."""
    signs = [1, -1, *(1 if rng.random() < share_in else -1 for _ in range(rng.randint(1, 10)))]
    rng.shuffle(signs)
    return signs


def write_csv(rows, delimiter=","):
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter).writerows(rows)
    return text.getvalue()
