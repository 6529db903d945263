"""Writes the ledger as a journal for hledger (https://hledger.org/hledger.html#journal).

Each posting asserts the running balance that the node computed by booking date, and a last entry
asserts the recorded balances. The format has no quoting, so characters that it would interpret are
percent-encoded. Postings are sorted in a temporary database, so memory does not limit their number.
"""

from __future__ import annotations

import re
import sqlite3
from itertools import groupby
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from decimal import Decimal

    from bitnexus.cluster.bookkeeping.reports.authors import Authors
    from bitnexus.node.protocol.account_types import Statement, StatementRow, TrialBalance

_ALWAYS: Final = r"%(?=[0-9A-Fa-f]{2})|[^\S ]|[\x00-\x1f\x7f-\x9f]|^ | \Z"
_IN_ACCOUNT: Final = re.compile(_ALWAYS + r"|;|(?<= ) |^[(\[*!#:]|:(?=:|\Z)")
_IN_MEMO: Final = re.compile(_ALWAYS + r"|[;|]")
_IN_TAG: Final = re.compile(_ALWAYS + r"|[,\[]")


class Journal:
    """Collects the statements of all accounts, and writes their transfers by booking date."""

    def __init__(self, balances: TrialBalance, authors: Authors | None = None) -> None:
        self.count = 0
        """How many transfers `entries` has yielded."""
        self._balances = balances
        self._authors = authors
        self._postings = sqlite3.connect("")  # a temporary file
        self._postings.execute("CREATE TABLE postings (date, block, position, heading, line)")

    def add(self, page: Statement) -> None:
        """Add a page of a statement by booking date. Holds move no money and are omitted."""
        name = _escaped(_IN_ACCOUNT, page.account)
        for one in page.rows:
            if one.amount:
                line = _posting(name, f"{one.amount:f}", one.balance, one.currency)
                row = one.date, one.index, one.position, _heading(one, self._authors), line
                self._postings.execute("INSERT INTO postings VALUES (?, ?, ?, ?, ?)", row)

    def entries(self) -> Iterator[str]:
        """Yield the text of the journal in pieces."""
        accounts = self._balances.accounts
        names = [_escaped(_IN_ACCOUNT, one.account) for one in accounts]
        yield f"; The ledger as of block {self._balances.read_index}\ndecimal-mark .\n\n"
        decimals = dict(sorted((one.currency, one.decimals) for one in accounts))
        for currency, count in decimals.items():
            yield f"commodity 1000.{'0' * count} {_commodity(currency)}\n"
        yield from (f"account {name}\n" for name in names)
        last = None
        rows = self._postings.execute(
            "SELECT * FROM postings ORDER BY date, block, position, rowid"
        )
        for (last, _, _, heading), lines in groupby(rows, key=lambda row: row[:4]):
            self.count += 1
            yield f"\n{last} {heading}\n{''.join(row[4] for row in lines)}"
        if last is not None:
            yield f"\n{last} * Balances as of block {self._balances.read_index}\n"
            for name, one in zip(names, accounts, strict=True):
                yield _posting(name, "0", one.balance, one.currency)

    def close(self) -> None:
        """Delete the temporary database."""
        self._postings.close()


def _heading(row: StatementRow, authors: Authors | None) -> str:
    """Format the first line after the date. After the id in parentheses, any memo is plain text."""
    tags: Sequence[tuple[str, str | None]] = (
        ("reference", row.reference),
        ("kind", None if row.kind == "transfer" else row.kind),
        ("reversed-by", row.ended_by),
        *(() if authors is None else authors.tags(str(row.transfer), row.index)),
    )
    comment = ", ".join(f"{name}: {_escaped(_IN_TAG, text)}" for name, text in tags if text)
    heading = f"* ({row.transfer}) {_escaped(_IN_MEMO, row.memo or '')}".rstrip()
    return f"{heading}  ; {comment}" if comment else heading


def _posting(name: str, amount: str, balance: Decimal, currency: str) -> str:
    commodity = _commodity(currency)
    return f"    {name:<32}  {amount:>12} {commodity} = {balance:f} {commodity}\n"


def _commodity(currency: str) -> str:
    if currency == "AUTO":  # hledger reads this symbol as a missing amount, even in quotes
        return '"%41UTO"'
    return currency if currency.isalpha() else f'"{currency}"'


def _escaped(special: re.Pattern[str], text: str) -> str:
    return special.sub(lambda found: "".join(f"%{byte:02X}" for byte in found[0].encode()), text)
