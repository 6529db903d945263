"""The note in which members attest one page of a short statement proof.

Hashes show that an entry is in the chain, but not that a period has no other entry. Members
therefore sign the period's balances and the list of its entries. Each page has its own note, so
neither signing nor verifying ever needs more than one page. Signed cursors link the pages.
"""

from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Final, NamedTuple

from bitnexus.consensus.accounts.results import AccountState
from bitnexus.node.proofs.shapes import PeriodRow, PeriodSummary
from bitnexus.node.proofs.signed_head import Head

_ORIGIN: Final = "bitnexus-period/"
type _Place = tuple[int, int]


class Cursor(NamedTuple):
    """An entry's booking date and its place in the chain. The tuples sort in booking order."""

    date: str
    block: int
    position: int

    @classmethod
    def parse(cls, text: str) -> Cursor:
        """Parse a text that matches `CURSOR_PATTERN`."""
        date, block, position = text.split(".")
        return cls(date, int(block), int(position))

    def __str__(self) -> str:
        return f"{self.date}.{self.block}.{self.position}"


class DatedEntry(NamedTuple):
    """An entry, with the balance and the held amount in units after it in booking order."""

    cursor: Cursor
    version: int
    balance: int
    held: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PeriodPage:
    """A period's figures in a member's own books, and its entries from `after` through `next`."""

    newest: AccountState
    extremes: tuple[int, int, int]
    """The lowest and the highest recorded balance, and the highest recorded held amount."""
    opening: tuple[int, int]
    closing: tuple[int, int]
    """The balance and the held amount in units."""
    entries: list[DatedEntry]
    after: Cursor | None
    next: Cursor | None

    def through(self, end: Cursor) -> PeriodPage:
        """Return a shorter page that ends at `end`."""
        assert self.next is None or end <= self.next, "a page cannot be extended"
        return replace(self, entries=[one for one in self.entries if one.cursor <= end], next=end)

    def summary(self, timestamp_us: int) -> PeriodSummary:
        """Return the summary without its note. `timestamp_us` is the time of the head."""
        shown = [0, self.opening[0], self.closing[0], *(one.balance for one in self.entries)]
        held = [self.opening[1], self.closing[1], *(one.held for one in self.entries)]
        lowest, highest, highest_held = self.extremes
        return PeriodSummary(
            timestamp_us=timestamp_us,
            currency=self.newest.currency,
            decimals=self.newest.decimals,
            opening_balance=str(self.opening[0]),
            opening_held=str(self.opening[1]),
            closing_balance=str(self.closing[0]),
            closing_held=str(self.closing[1]),
            recorded_balance=str(self.newest.balance),
            # An extreme of another month is disclosed only if an amount on this page exceeds it.
            lowest=str(max(lowest, min(shown))),
            highest=str(min(highest, max(shown))),
            highest_held=str(min(highest_held, max(held))),
            after=self.after and str(self.after),
            next=self.next and str(self.next),
            rows=[
                PeriodRow(version=one.version, date=one.cursor.date, held=str(one.held))
                for one in self.entries
            ],
            note="",
        )


def period_text(
    cluster_id: bytes,
    head: Head,
    summary: PeriodSummary,
    *,
    account: str,
    balance_only: bool,
    dates: tuple[str | None, str | None, _Place | None, _Place | None],
    last_change: int,
) -> str:
    """Return the text of the note. `dates` has the fields of a `DatedPeriod`.

    `last_change` is the index of the last block in `members`. Without it, a holder could omit
    membership changes, and present one signature of three as "1 of 1 members".
    """
    first, last, lock, first_lock = dates
    rows = "".join(f"{row.version} {row.date} {row.held}\n" for row in summary.rows)
    extremes = summary.lowest, summary.highest, summary.highest_held
    lines = [
        ("account", account.encode().hex(), summary.currency, summary.decimals),
        ("members", last_change),
        ("time", summary.timestamp_us),
        ("balance" if balance_only else "statement", first, last),
        ("opening", summary.opening_balance, summary.opening_held),
        ("closing", summary.closing_balance, summary.closing_held),
        ("recorded", summary.recorded_balance, *extremes),
        ("lock", *(lock or (None, None))),
        ("rows", summary.after, summary.next, sha256(rows.encode()).hexdigest()),
    ]
    if first_lock is not None:
        lines.append(("first-lock", *first_lock))
    texts = (" ".join("-" if one is None else str(one) for one in line) for line in lines)
    return Head(_ORIGIN + cluster_id.hex(), head.size, head.root).text + "\n".join(texts) + "\n"
