"""Invents the bank's statement for the demo's last complete month, for `bitnexus reconcile`.

The bank books each payment one day after the ledger, and combines the payouts in one line. It also
has interest and a fee, which the ledger lacks.
"""

import datetime as dt
from collections import defaultdict
from decimal import Decimal
from typing import Final

from bitnexus.cluster.bookkeeping.reports.tables import csv_line
from bitnexus.node.client.ledger import LedgerClient

STATEMENT_FILE: Final = "bank-statement.csv"
_DELAY: Final = dt.timedelta(days=1)


async def bank_statement(ledger: LedgerClient, today: dt.date) -> bytes:
    """Return the statement that `bank:eur` mirrors in the month before `today`, as CSV."""
    last = today - dt.timedelta(days=today.day)
    since, until = last.replace(day=1) - _DELAY, last - _DELAY
    amounts: defaultdict[tuple[dt.date, str], Decimal] = defaultdict(Decimal)
    async for page in ledger.statement("bank:eur", since=since, until=until):
        for row in (row for row in page.rows if row.amount):
            kind = "SEPA CREDIT" if row.amount < 0 else "SEPA BATCH"
            amounts[row.booking_date + _DELAY, f"{kind} {row.reference}"] -= row.amount
    amounts[last, "Interest"] = Decimal("3.17")
    amounts[last, "Account fee"] = Decimal("-12.90")
    lines = [csv_line(("Date", "Text", "Amount", "Currency", "Balance"))]
    balance = -page.opening_balance
    for (day, text), amount in amounts.items():
        balance += amount
        lines.append(csv_line((day, text, amount, "EUR", balance)))
    return b"".join(lines)
