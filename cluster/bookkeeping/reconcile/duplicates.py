"""Finds the rows of an import that another writer has already recorded in the account."""

from collections.abc import Collection, Iterable, Iterator, Mapping

from bitnexus.cluster.bookkeeping.imports.entries import Fault
from bitnexus.cluster.bookkeeping.imports.matching import Match as KnownRow
from bitnexus.cluster.bookkeeping.imports.transfer_lookup import Clue, existing_transfers
from bitnexus.cluster.bookkeeping.imports.transfers import Row, mark_of
from bitnexus.cluster.bookkeeping.imports.writers import OtherImports, is_from_other_statement
from bitnexus.cluster.bookkeeping.reconcile.items import (
    DEFAULT_DAYS,
    Item,
    Window,
    bank_line,
    date_of,
    day_of,
    read_books,
)
from bitnexus.cluster.bookkeeping.reconcile.matcher import Match, match
from bitnexus.cluster.bookkeeping.reconcile.references import References
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.input.uuid7 import uuid_text


async def find_duplicates(
    ledger: LedgerClient,
    account: str,
    rows: Iterable[Row],
    days: Collection[str],
    known: Mapping[int, KnownRow],
) -> list[Fault]:
    """Match the rows that are not `known` with both signs. `days` has the dates of all rows."""
    window = Window(day_of(min(days)), day_of(max(days)), DEFAULT_DAYS)
    books = await read_books(ledger, account, window)
    used = {uuid_text(one.identifier) for one in known.values() if one.identifier}
    entries = [one for one in books.entries if not (one.transfer in used or one.partner)]
    lines, counter_accounts = [], set()
    for row in rows if entries else ():
        if row.line not in known:
            lines.append(bank_line(row, books.page))
            counter_accounts.add(row.other)
    references, books = References(lines, entries), books._replace(entries=entries)
    imported: set[str] = set()
    suspected: set[str] = set()
    other_imports = OtherImports(ledger, account)

    async def check_writers(matched: Iterable[Item]) -> None:
        clues = {}
        for entry in matched:
            # Within the period, an import with other counter-accounts counts as another writer.
            is_inside = window.first <= entry.day <= window.last
            if not (is_inside and counter_accounts.isdisjoint(entry.details)):
                clues[entry.transfer] = Clue([account], str(date_of(entry.day)))
        for transfer in (await existing_transfers(ledger, clues)).values():
            if mark_of(transfer) and not is_from_other_statement(transfer, account):
                imported.add(transfer.id)
            if await other_imports.include(transfer):
                suspected.add(transfer.id)

    found_rows: dict[int, str] = {}
    for sign in (1, -1):
        matches = match(lines, books.with_sign(sign).entries, references, window.days)
        await check_writers(one for found in matches for one in found.entries)
        matched = {one.transfer for found in matches for one in found.entries}
        others = (matched - imported) | (suspected if sign == 1 else set())
        found_rows = dict(_duplicates(matches, others)) | found_rows
    return [Fault(*pair) for pair in sorted(found_rows.items())]


def _duplicates(matches: list[Match], transfers: set[str]) -> Iterator[Fault]:
    """Yield the rows that match one of the given transfers."""
    for found in matches:
        entries = (one for one in found.entries if one.transfer in transfers)
        for line, entry in zip(found.lines, entries, strict=False):
            # With the same reference, a similar amount is the same payment less a fee.
            is_similar = 2 * abs(line.amount - entry.amount) < abs(entry.amount)
            if found.outcome == "matched" or is_similar:
                day = date_of(entry.day)
                yield Fault(
                    line.row, f"matches transfer {entry.transfer} of {day} by {found.basis}"
                )
