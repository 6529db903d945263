"""Reads the JSON report of the last reconciliation, and carries its open items forward."""

import datetime as dt
from collections import Counter
from contextlib import aclosing
from dataclasses import dataclass, field
from decimal import Decimal
from hashlib import sha256
from typing import BinaryIO, Final

import msgspec

from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.lookups import PAGE_SIZE
from bitnexus.cluster.bookkeeping.imports.transfer_lookup import Clue, get_transfers
from bitnexus.cluster.bookkeeping.imports.transfers import OPENING_MEMO
from bitnexus.cluster.bookkeeping.reconcile.candidates import Decisions
from bitnexus.cluster.bookkeeping.reconcile.items import (
    Books,
    Item,
    Window,
    date_of,
    entry_of,
    rank_entries,
    units,
)
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Statement
from bitnexus.node.system.files.text import TextFileError, utf8_chunks

_CLEARED: Final = ("matched", "in_transit_at_start", "reversed")


class _Member(msgspec.Struct):
    """A line or an entry of a saved report."""

    key: str
    date: dt.date
    amount: Decimal
    reference: str | None
    memo: str | None
    details: tuple[str, ...]
    row: int = 0
    transfer: str = ""
    note: str | None = None
    rejected: set[str] = set()
    partner: str | None = None
    may_have_cleared: bool = False
    fee: Decimal = Decimal(0)

    def item(self, decimals: int, sign: int) -> Item:
        amount = units(self.amount, decimals, "the previous report's amount")
        texts = self.reference or "", self.memo or "", self.details
        signed = sign * amount if self.transfer else amount
        day = self.date.toordinal()
        return Item(day, signed, *texts, self.row, self.transfer, key=self.key, fee=self.fee)


class _Finding(msgspec.Struct):
    status: str
    matched_by: str | None
    bank: list[_Member]
    ledger: list[_Member]


class SavedReport(msgspec.Struct, rename={"first": "from", "last": "to"}):
    """The fields of `reconcile --json` that the next period needs."""

    account: str
    currency: str
    cluster_id: str
    first: dt.date
    last: dt.date
    read_index: int
    mirrored: bool | None
    unconfirmed_before: dt.date | None
    statement: dict[str, Decimal]
    items: list[_Finding]
    checksum: str
    is_edited: bool = False
    """Set by `read_report` if the checksum does not fit."""

    def mismatch(self, page: Statement, cluster_id: str, window: Window) -> str | None:
        """Return why a reconciliation cannot continue this report, or None if it can."""
        for name, saved, own in (
            ("account", self.account, page.account),
            ("currency", self.currency, page.currency),
            ("cluster", self.cluster_id, cluster_id),
        ):
            if saved != own:
                return f"the report is for the {name} {saved}, not {own}"
        if self.read_index > page.read_index:
            return (
                f"the report is as of block {self.read_index}, but the account was read as of "
                f"block {page.read_index}. Pass an earlier report"
            )
        first, last = date_of(window.first), date_of(window.last)
        if first < self.first or last < self.last:
            return (
                f"the report covers {self.first} to {self.last}, and this period, {first} to "
                f"{last}, starts or ends earlier. Pass an earlier report, or `--from` and `--to`"
            )
        if window.first > self.last.toordinal() + 1:
            return (
                f"the report ends on {self.last}, but this period starts on {first}. Reconcile the "
                "days between first. If the bank has no lines on those days, pass "
                f"`--from {self.last + dt.timedelta(days=1)}`"
            )
        if self.is_edited:
            return "the report was edited. Reconcile that period again, with `--decisions`"
        return None

    def needs_balance(self, lines: list[Item], window: Window, decimals: int) -> str | None:
        """Return the difference that a statement without a balance would hide, if there is one."""
        if amount := self.statement.get("unexplained"):
            return (
                f"the report has an unexplained difference of {amount:f}. Pass `--closing-balance`"
            )
        remaining = Counter((one.day, one.amount) for one in lines)
        for saved in (one for found in self.items for one in found.bank):
            line = saved.item(decimals, 1)
            remaining[line.day, line.amount] -= 1
            if line.day >= window.first and remaining[line.day, line.amount] < 0:
                return (
                    f"the report has a line of {saved.amount:f} on {saved.date}, which this "
                    "statement lacks. Download the whole period, or pass `--closing-balance`"
                )
        return None


@dataclass(slots=True)
class Carried:
    """The part of the previous report that still matters. Entries have the account's sign."""

    lines: list[Item] = field(default_factory=list)
    entries: list[Item] = field(default_factory=list)
    candidates: list[Item] = field(default_factory=list)
    """Older entries that were suggested for a line, but may have cleared long ago."""
    early: set[str] = field(default_factory=set)
    """The keys of entries of the period that the bank had before the first report."""
    decisions: Decisions = field(default_factory=Decisions)
    unconfirmed_before: int | None = None


def checksum(document: object) -> str:
    """Return a checksum of a JSON document that does not depend on its layout."""
    return sha256(msgspec.json.encode(document, order="sorted")).hexdigest()


def read_report(stream: BinaryIO) -> SavedReport:
    """Decode a saved report. Raises TableError."""
    try:
        if not (text := b"".join(utf8_chunks(stream))):
            raise TableError(
                "the file is empty, because the command that wrote it failed or because this "
                "command's output is redirected to it. Reconcile that period again with `--json`"
            )
        document = msgspec.json.decode(text)
        report = msgspec.convert(document, SavedReport)
    except TextFileError as error:
        raise TableError(f"{error}. `--previous` needs the output of `--json`") from error
    except msgspec.DecodeError as error:
        raise TableError(
            f"not a report of `bitnexus reconcile --json`, version 0.6 or later ({error}). "
            "Reconcile that period again, and save the output under a new name"
        ) from error
    report.is_edited = document.pop("checksum") != checksum(document)
    return report


def carry(report: SavedReport, window: Window, decimals: int) -> Carried:
    """Return the items before the period that have not cleared wholly before it."""
    carried, first, sign = Carried(), date_of(window.first), -1 if report.mirrored else 1
    if report.unconfirmed_before:
        carried.unconfirmed_before = report.unconfirmed_before.toordinal()
    recent = {one.transfer for found in report.items for one in found.ledger if one.date >= first}
    for found in report.items:
        members = [*found.bank, *found.ledger]
        is_recent = any(one.date >= first for one in members)
        is_recent |= found.status == "reversed" and members[0].partner in recent
        if found.status in _CLEARED and not is_recent:
            continue
        if found.matched_by == "decision":
            carried.decisions.pairs.append({one.key for one in members})
        elif found.status == "in_transit_at_start" and not found.bank:
            carried.early.update(one.key for one in members)
        notes = {one.key: one.note for one in members if one.note}
        carried.decisions.notes |= notes
        carried.decisions.scopes |= dict.fromkeys(notes, frozenset(notes))
        for one in members:
            if one.rejected:
                carried.decisions.rejected[one.key] = one.rejected
            if one.date < first:
                entries = carried.candidates if one.may_have_cleared else carried.entries
                (entries if one.transfer else carried.lines).append(one.item(decimals, sign))
    return carried


async def with_carried(
    ledger: LedgerClient, books: Books, window: Window, carried: Carried, since_index: int
) -> Books:
    """Replace the entries before the period with those that are carried or were backdated."""
    earlier = [*carried.entries, *await _backdated(ledger, books.page, window, since_index)]
    entries = sorted(earlier, key=lambda one: one.day)
    entries += (
        one
        for one in books.entries
        if one.day > window.first or (one.day == window.first and not _is_opening(one))
    )
    amounts = {one.amount for one in entries}
    reversible = [entry for entry in earlier if -entry.amount in amounts]
    clue = Clue([books.page.account], is_certain=False)  # the previous report can be wrong
    transfers = await get_transfers(ledger, {entry.transfer: clue for entry in reversible})
    for entry in reversible:
        if entry.transfer not in transfers:
            detail = f"the ledger lacks transfer {entry.transfer} of the previous report"
            raise TableError(f"{detail}. Reconcile that period again")
        entry.partner = transfers[entry.transfer].ended_by or ""
    rank_entries(entries, window._replace(first=0))
    return books._replace(entries=entries).with_older([*books.entries, *carried.candidates])


async def _backdated(
    ledger: LedgerClient, page: Statement, window: Window, since_index: int
) -> list[Item]:
    """Read the entries that were recorded after a block and are dated before the period."""
    found = []
    async with aclosing(ledger.entries(page.account, page_size=PAGE_SIZE)) as newest_first:  # type: ignore[type-var] # it is a generator
        async for row in newest_first:
            if row.index <= since_index:
                break
            if row.amount and row.index <= page.read_index:
                found.append(entry_of(row, page.decimals))
    return [one for one in reversed(found) if one.day < window.first and not _is_opening(one)]


def _is_opening(entry: Item) -> bool:
    return entry.memo.startswith(OPENING_MEMO)
