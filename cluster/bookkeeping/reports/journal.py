"""Writes the ledger as a journal for hledger (https://hledger.org/hledger.html#journal).

Each posting asserts the running balance by booking date, and a last entry asserts the balances that
the node reports. The format has no quoting, so characters that it would interpret are
percent-encoded. A temporary database sorts the transfers, so memory does not limit their number.
"""

import re
import sqlite3
from collections.abc import Iterable, Iterator
from decimal import Decimal
from typing import Final

import msgspec

from bitnexus.cluster.bookkeeping.reports.audit_trail import AuditTrail, recording_time
from bitnexus.node.protocol.account_types import Transfer, TrialBalance
from bitnexus.node.protocol.amounts import EXACT

_CHANGES: Final = msgspec.msgpack.Decoder(list[tuple[int, Decimal]])
_MOVING_KINDS: Final = frozenset({"transfer", "capture", "reverse"})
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
    rf"|[{_LIKE_SEMICOLON}{_LIKE_COMMA}](?=.*(?:signer|hold-key|author|forced):)"
)
"""Matches what can reorder a heading or imitate its tags, but not the punctuation of prose."""


class Journal:
    """Collects all transfers up to the block of `balances`, and writes them by booking date."""

    def __init__(
        self, balances: TrialBalance, trail: AuditTrail | None = None, *, is_mirrored: bool = False
    ) -> None:
        """With `is_mirrored`, money that leaves an account is positive: a debit in hledger."""
        self.count = 0
        """How many transfers `entries` has yielded."""
        self._balances, self._trail, self._is_mirrored = balances, trail, is_mirrored
        self._numbers = {row.account: number for number, row in enumerate(balances.accounts)}
        self._database = sqlite3.connect("")  # a temporary file
        self._database.executescript(
            "CREATE TABLE transfers (date, block, position, id, heading, own_tags, audit_tags,"
            " changes, has_author, UNIQUE (block, position) ON CONFLICT IGNORE);"
            "CREATE TABLE reversals (id PRIMARY KEY ON CONFLICT IGNORE, reversal);"
            "CREATE TABLE tags (block, position, text, UNIQUE (block, position));"
        )

    def add(self, transfers: Iterable[Transfer]) -> None:
        """Add transfers in any order. Repetitions, declines and holds are omitted."""
        rows, reversals = [], []
        for transfer in transfers:
            if transfer.reason or transfer.kind not in _MOVING_KINDS:
                continue
            if transfer.original_after and transfer.original_after.status == "reversed":
                reversals.append((transfer.original, transfer.id))
            if changes := self._changes(transfer):
                rows.append(self._row(transfer, changes))
        self._database.executemany("INSERT INTO transfers VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)
        self._database.executemany("INSERT INTO reversals VALUES (?, ?)", reversals)

    def add_tags(self, index: int, position: int, tags: list[tuple[str, str]]) -> None:
        """Put tags before all other tags of a transfer, once per transfer."""
        row = index, position, self._tags_text(tags)
        self._database.execute("INSERT INTO tags VALUES (?, ?, ?)", row)

    def count_without_author(self) -> int:
        """Return how many transfers lack the tag `author`."""
        rows = self._database.execute("SELECT count(*) FROM transfers WHERE NOT has_author")
        return int(rows.fetchone()[0])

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
        running = [Decimal(0)] * len(accounts)
        rows = self._database.execute(
            "SELECT date, heading, changes, text, own_tags, 'reversed-by: ' || reversal, audit_tags"
            " FROM transfers LEFT JOIN reversals USING (id) LEFT JOIN tags USING (block, position)"
            " ORDER BY date, block, position"
        )
        for last, heading, changes, *tags in rows:
            self.count += 1
            comment = ", ".join(filter(None, tags))
            text = f"\n{last}{heading}  ; {comment}\n" if comment else f"\n{last}{heading}\n"
            for number, amount in _CHANGES.decode(changes):
                running[number] = EXACT.add(running[number], amount)
                text += _posting(
                    names[number], f"{amount:f}", running[number], accounts[number].currency
                )
            yield text
        if last is not None:
            yield f"\n{last} * Balances as of block {self._balances.read_index}\n"
            for name, one in zip(names, accounts, strict=True):
                yield _posting(name, "0", self._signed(one.balance), one.currency)

    def close(self) -> None:
        """Delete the temporary database."""
        self._database.close()

    def _changes(self, transfer: Transfer) -> list[tuple[int, Decimal]]:
        """Return the numbers of the accounts whose balances changed, with the signed amounts."""
        amounts: dict[str, Decimal] = {}
        for posting in transfer.postings:
            amounts[posting.account] = EXACT.add(amounts.get(posting.account, 0), posting.amount)
        return sorted(
            (self._numbers[name], self._signed(amount))
            for name, amount in amounts.items()
            if amount
        )

    def _row(self, transfer: Transfer, changes: list[tuple[int, Decimal]]) -> tuple[object, ...]:
        """Return a row of `transfers`. After the id, any memo is plain text."""
        second_date = f"={recording_time(transfer).date()}" if self._trail else ""
        heading = f"{second_date} * ({transfer.id}) {self._text(_IN_MEMO, transfer.memo or '')}"
        kind = "" if transfer.kind == "transfer" else transfer.kind
        own_tags = [("reference", transfer.reference or ""), ("kind", kind)]
        if transfer.forced:
            own_tags.append(("forced", "yes"))
        audit_tags = self._trail.tags(transfer) if self._trail else []
        return (
            transfer.date,
            transfer.index,
            transfer.position,
            transfer.id,
            heading.rstrip(),
            self._tags_text(own_tags),
            self._tags_text(audit_tags),
            msgspec.msgpack.encode(changes),
            "author" in dict(audit_tags),
        )

    def _tags_text(self, tags: list[tuple[str, str]]) -> str:
        return ", ".join([f"{name}: {self._text(_IN_TAG, text)}" for name, text in tags if text])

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
