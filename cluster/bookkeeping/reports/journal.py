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

from bitnexus.cluster.bookkeeping.reports.audit_trail import recording_day
from bitnexus.node.protocol.amounts import EXACT

if TYPE_CHECKING:
    from collections.abc import Iterator
    from decimal import Decimal

    from bitnexus.cluster.bookkeeping.reports.audit_trail import AuditTrail
    from bitnexus.node.protocol.account_types import Statement, StatementRow, TrialBalance

_ALWAYS: Final = r"%(?=[0-9A-Fa-f]{2})|[^\S ]|[\x00-\x1f\x7f-\x9f]|^ | \Z"
_IN_ACCOUNT: Final = re.compile(_ALWAYS + r"|;|(?<= ) |^[(\[*!#:]|:(?=:|\Z)")
_IN_MEMO: Final = re.compile(_ALWAYS + r"|[;|]")
_IN_TAG: Final = re.compile(_ALWAYS + r"|[,\[]")
_IN_SPREADSHEET: Final = re.compile(r"^[=+\-@\uff1d\uff0b\uff0d\uff20]|;")
"""Matches the start of a formula, and a separator. hledger copies both to a CSV file unchanged."""
_LIKE_SEMICOLON: Final = r"\u037e\u061b\ufe14\ufe54\uff1b"
_LIKE_COMMA: Final = r"\u060c\u201a\ufe50\uff0c"
_IMITATION: Final = re.compile(
    r"[\u202a-\u202e\u2066-\u2069]"
    rf"|[{_LIKE_SEMICOLON}{_LIKE_COMMA}](?=.*(?:signer|hold-key|author):)"
)
"""Matches what can reorder a heading or imitate its tags, but not the punctuation of prose."""


class Journal:
    """Collects the statements of all accounts, and writes their transfers by booking date."""

    def __init__(
        self, balances: TrialBalance, trail: AuditTrail | None = None, *, is_mirrored: bool = False
    ) -> None:
        """With `is_mirrored`, money that leaves an account is positive: a debit in hledger."""
        self.count = 0
        """How many transfers `entries` has yielded."""
        self._balances, self._trail, self._is_mirrored = balances, trail, is_mirrored
        self._postings = sqlite3.connect("")  # a temporary file
        self._postings.execute(
            "CREATE TABLE postings (date, block, position, heading, line, has_author)"
        )
        self._postings.execute(
            "CREATE TABLE tags (block, position, text, UNIQUE (block, position))"
        )

    def add(self, page: Statement) -> None:
        """Add a page of a statement by booking date. Holds move no money and are omitted."""
        name = self._text(_IN_ACCOUNT, page.account)
        for one in page.rows:
            if one.amount:
                tags = self._trail.tags(one) if self._trail else []
                amount, balance = self._signed(one.amount), self._signed(one.balance)
                line = _posting(name, f"{amount:f}", balance, one.currency)
                row = one.date, one.index, one.position, self._heading(one, tags), line
                self._postings.execute(
                    "INSERT INTO postings VALUES (?, ?, ?, ?, ?, ?)", (*row, "author" in dict(tags))
                )

    def add_tags(self, index: int, position: int, tags: list[tuple[str, str]]) -> None:
        """Put tags before those that the audit trail gives to a transfer, once per transfer."""
        text = "".join(f"{name}: {self._text(_IN_TAG, value)}, " for name, value in tags)
        self._postings.execute("INSERT INTO tags VALUES (?, ?, ?)", (index, position, text))

    def count_without_author(self) -> int:
        """Return how many transfers lack the tag `author`."""
        transfers = "SELECT DISTINCT block, position FROM postings WHERE NOT has_author"
        return sum(1 for _ in self._postings.execute(transfers))

    def entries(self) -> Iterator[str]:
        """Yield the text of the journal in pieces."""
        accounts = self._balances.accounts
        names = [self._text(_IN_ACCOUNT, one.account) for one in accounts]
        yield f"; The ledger as of block {self._balances.read_index}\n"
        if self._is_mirrored:
            yield "; A debit is money that left an account\n"
        if self._trail:
            yield f"; Transfers without an author: {self.count_without_author()}\n"
        yield "decimal-mark .\n\n"
        decimals = dict(sorted((one.currency, one.decimals) for one in accounts))
        for currency, count in decimals.items():
            yield f"commodity 1000.{'0' * count} {_commodity(currency)}\n"
        yield from (f"account {name}\n" for name in names)
        last = None
        rows = self._postings.execute(
            # With an audit trail, a heading has one semicolon, which starts its tags.
            "SELECT date, block, position, replace(heading, '; ', '; ' || coalesce(text, '')), line"
            " FROM postings LEFT JOIN tags USING (block, position)"
            " ORDER BY date, block, position, postings.rowid"
        )
        for (last, _, _, heading), lines in groupby(rows, key=lambda row: row[:4]):
            self.count += 1
            yield f"\n{last}{heading}\n{''.join(row[4] for row in lines)}"
        if last is not None:
            yield f"\n{last} * Balances as of block {self._balances.read_index}\n"
            for name, one in zip(names, accounts, strict=True):
                yield _posting(name, "0", self._signed(one.balance), one.currency)

    def close(self) -> None:
        """Delete the temporary database."""
        self._postings.close()

    def _heading(self, row: StatementRow, audit_tags: list[tuple[str, str]]) -> str:
        """Format the first line after the date. After the id, any memo is plain text."""
        tags = [
            ("reference", row.reference),
            ("kind", None if row.kind == "transfer" else row.kind),
            ("reversed-by", row.ended_by),
            *audit_tags,
        ]
        comment = ", ".join(f"{name}: {self._text(_IN_TAG, text)}" for name, text in tags if text)
        second_date = f"={recording_day(row)}" if self._trail else ""
        heading = (
            f"{second_date} * ({row.transfer}) {self._text(_IN_MEMO, row.memo or '')}".rstrip()
        )
        return f"{heading}  ; {comment}" if comment else heading

    def _text(self, special: re.Pattern[str], text: str) -> str:
        text = _escaped(special, text)
        if self._trail is None:
            return text
        if special is not _IN_ACCOUNT:  # a posting has no tags
            text = _escaped(_IMITATION, text)
        return _escaped(_IN_SPREADSHEET, text)

    def _signed(self, amount: Decimal) -> Decimal:
        return EXACT.minus(amount) if self._is_mirrored else amount


def _posting(name: str, amount: str, balance: Decimal, currency: str) -> str:
    commodity = _commodity(currency)
    return f"    {name:<32}  {amount:>12} {commodity} = {balance:f} {commodity}\n"


def _commodity(currency: str) -> str:
    if currency == "AUTO":  # hledger reads this symbol as a missing amount, even in quotes
        return '"%41UTO"'
    return currency if currency.isalpha() else f'"{currency}"'


def _escaped(special: re.Pattern[str], text: str) -> str:
    return special.sub(lambda found: "".join(f"%{byte:02X}" for byte in found[0].encode()), text)
