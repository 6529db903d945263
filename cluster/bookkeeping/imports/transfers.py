"""Converts the rows of a table to transfers, and finds the transfers that are already recorded.

A table's `user` is the account that receives a positive amount, and its `kind` is the other
account. A transfer's id is derived from its row's key, which `staging` determines. A decline is
final, so each retry of a row uses that row's next key. So does a row whose import was undone.
"""

import re
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from datetime import date
from decimal import Decimal
from functools import lru_cache
from itertools import islice
from typing import Final, NamedTuple
from uuid import UUID

import msgspec

from bitnexus.cluster.bookkeeping.imports.entries import ImportEntry
from bitnexus.cluster.bookkeeping.imports.lookups import PAGE_SIZE, for_each
from bitnexus.cluster.bookkeeping.imports.matching import Match
from bitnexus.cluster.bookkeeping.imports.series import series_key
from bitnexus.cluster.bookkeeping.imports.staging import KEY_PREFIX, normalized
from bitnexus.cluster.bookkeeping.imports.tables import ROLE_KEYS, Record, Table
from bitnexus.cluster.bookkeeping.imports.transfer_lookup import (
    LOOKUPS_PER_PAGE,
    Clue,
    Payment,
    existing_transfers,
    get_transfers,
)
from bitnexus.consensus.accounts.operations import MAX_MEMO_BYTES
from bitnexus.consensus.block import decode_transaction
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Statement, StatementRow, Transfer
from bitnexus.node.protocol.amounts import EXACT
from bitnexus.node.protocol.input.account_requests import NewPosting, NewTransfer
from bitnexus.node.protocol.input.operations import IMPORT_ROW_KEY, id_of_key
from bitnexus.node.protocol.input.uuid7 import uuid_text

OPENING_MEMO: Final = "Opening balance"
"""The start of the memo that marks a transfer as an opening balance."""
MOVED_MEMO: Final = f"{OPENING_MEMO} moved to "
"""The start of the memo of a transfer that cancels an opening balance. The new date follows."""
MARK_KEY: Final = "bitnexus_import"
"""The metadata key that identifies the import of a transfer, or the undo of a reversal."""
STATEMENT_KEY: Final = "bitnexus_statement"
"""The metadata key for the account from whose statement a transfer was imported."""
TRANSIT_DAYS: Final = 5
"""Covers a payment that is sent on the day before a weekend with two bank holidays."""
_REDATED_DAYS: Final = 7
"""How far a bank may move the date of an entry that keeps its id."""
_COMPARED_TEXTS: Final = 100
"""With how many entries of its date and amount a row's text is compared."""
_DERIVED_KEY: Final = re.compile(rf"{KEY_PREFIX}[0-9a-f]{{32}}:")
_LOOKED_UP_ROWS: Final = 100_000
"""How many rows `latest_attempts` keeps in memory."""
_SHOWN_CHARACTERS: Final = 100
_SHOWN_ROLES: Final = ("date", "memo", "reference", "debit", "credit", "amount", "currency")


class Row(msgspec.Struct, kw_only=True, gc=False):
    """A row that moves `amount` from `other` to `account`, or back if `amount` is negative."""

    line: int = 0
    key: str = ""
    id: str | None = None
    """The value in the column `id`. See `kept_ids.py`."""
    account: str
    other: str
    amount: Decimal
    currency: str | None = None
    date: str | None = None
    memo: str | None = None
    has_fallback_memo: bool = False
    """Whether `memo` replaces an empty cell. Version 0.9 and earlier read no memo for the row."""
    reference: str | None = None
    metadata: dict[str, str] | None = None
    details: dict[str, str] | None = None
    """The other cells, which are matched with references but are not recorded."""
    fee: Decimal = Decimal(0)
    """What `fee_account` receives from `other`, in addition to `amount`."""
    fee_account: str | None = None
    has_derived_key: bool = False
    """Whether `key` depends on the row's account, date and amount."""
    is_redated: bool = False
    """Whether `key` depends on the date that an earlier version read, instead of `date`."""

    @classmethod
    def of(cls, entry: ImportEntry) -> Row:
        """Decode a row that was staged with `staged_record`."""
        row = _ROW_DECODER.decode(decode_transaction(entry.raw).payload)
        row.line = entry.line
        row.key = series_key(entry.id_bytes)
        row.has_derived_key = _DERIVED_KEY.match(entry.key or "") is not None
        return row

    @property
    def accounts(self) -> list[str]:
        """The accounts that the row names."""
        return [self.account, self.other, *filter(None, [self.fee_account])]

    @property
    def changes(self) -> dict[str, Decimal]:
        """The amount that each account receives."""
        changes = {self.account: self.amount}
        for name, amount in (
            (self.other, EXACT.add(self.amount, self.fee).copy_negate()),
            (self.fee_account or "", self.fee),
        ):
            changes[name] = EXACT.add(changes.get(name, 0), amount)
        return {name: amount for name, amount in changes.items() if amount}

    @property
    def debited(self) -> str:
        """The account that the money leaves, or the first such account by name."""
        if self.fee:
            return min(name for name, amount in self.changes.items() if amount < 0)
        return self.other if self.amount > 0 else self.account

    def clue(self, attempt: int) -> Clue:
        """Return what is certain about the transfer of an attempt, whichever file recorded it."""
        # Only a key that is made from the column `id` does not depend on the account.
        has_account = self.amount and (self.has_derived_key or self.id is None)
        debited = self.debited
        return Clue(
            (self.account, debited) if has_account else (debited,),
            self.date if self.has_derived_key and not self.is_redated else None,
            payment=Payment(debited, row_key=self._key(attempt)),
        )

    def transfer(self, currency: str, mark: str = "") -> NewTransfer:
        """Return the transfer without an id."""
        currency = self.currency or currency
        new = NewTransfer(
            source=self.debited,
            target=self.account if self.amount > 0 else self.other,
            amount=f"{self.amount.copy_abs():f}",
            currency=currency,
            date=self.date,
            memo=row_memo(self.memo) if self.key else self.memo,
            reference=self.reference,
            metadata={**(self.metadata or {}), MARK_KEY: mark},
        )
        if not self.fee:
            return new
        postings = [
            NewPosting(account=name, amount=f"{amount:f}", currency=currency)
            for name, amount in self.changes.items()
        ]
        simple = dict.fromkeys(("source", "target", "amount", "currency"))
        return msgspec.structs.replace(new, **simple, postings=postings)

    def id_of(self, attempt: int = 0, debited: str | None = None) -> str:
        """Return the id of an attempt. It depends on the debited account."""
        return uuid_text(id_of_key("transfer", debited or self.debited, self._key(attempt)))

    def identified(self, new: NewTransfer, attempt: int, *, is_scoped: bool) -> NewTransfer:
        """Give the transfer the id of an attempt. A scoped token must show the key of that id."""
        proof = {IMPORT_ROW_KEY: self._key(attempt)} if is_scoped else {}
        return msgspec.structs.replace(new, id=self.id_of(attempt), metadata=new.metadata | proof)

    def equals(self, transfer: Transfer) -> bool:
        """Return whether a recorded transfer has this row's accounts, amount and details."""
        amounts = {one.account: one.amount for one in transfer.postings}
        memo = transfer.memo if self.has_fallback_memo and not _folded(transfer.memo) else self.memo
        details = (self.date or transfer.date, row_memo(memo), self.reference)
        is_equal = amounts == self.changes
        return is_equal and details == (transfer.date, row_memo(transfer.memo), transfer.reference)

    def _key(self, attempt: int) -> str:
        return f"{self.key}:{attempt}" if attempt else self.key


_ROW_DECODER: Final = msgspec.msgpack.Decoder(Row)


def staged_record(table: Table, record: Record, fee_account: str | None = None) -> Record:
    """Replace a record's payload with the fields of a `Row`.

    Only the listed columns become metadata, because both parties can read it and it is permanent.
    """
    payload, columns = record.payload, table.columns
    ignored = {key for key, at in table.unrecorded.items() if at in columns.ignored}
    omitted = {*ROLE_KEYS, *ignored, *map(columns.name, (*_SHOWN_ROLES, "balance"))}
    details = {name: cell for name, cell in payload.items() if cell and name not in omitted}
    metadata = {name: cell for name, cell in details.items() if name not in table.unrecorded}
    private = {"memo", "reference"} & ignored
    fields = {
        name: payload[name] for name in ROLE_KEYS if payload.get(name) and name not in private
    }
    texts = (record.cells[at].strip() for at in columns.fallback_memos)
    if not fields.get("memo", "").strip() and (text := next(filter(None, texts), None)):
        memo = text.encode()[:MAX_MEMO_BYTES].decode(errors="ignore")
        fields |= {"memo": memo, "has_fallback_memo": True}
    if record.day is None:
        fields.pop("date", None)
    if record.id_day not in {None, record.day}:
        fields["is_redated"] = True
    fields |= {"account": record.user, "other": record.kind, "details": details or None}
    if record.fee and fee_account not in {None, record.kind}:
        fields |= {"fee": f"{record.fee:f}", "fee_account": fee_account}
    return record._replace(kind="transfer", payload={**fields, "metadata": metadata or None})


class Attempt(NamedTuple):
    """The latest recorded attempt of a row, counted from 0."""

    number: int
    """The number of the last derived key that is spent, or -1 if only another id is spent."""
    transfer: Transfer
    is_undone: bool = False
    """Whether `--undo` reversed the transfer. A row that was reversed otherwise stays known."""
    ended_index: int | None = None
    """The block of the operation that ended the transfer."""

    @property
    def is_in_effect(self) -> bool:
        """Whether the transfer was neither declined nor undone."""
        return not (self.is_undone or self.transfer.reason)

    def overlaps(self, other: Attempt) -> bool:
        """Return whether both transfers were posted at the same time."""
        first, second = sorted((self, other), key=lambda attempt: attempt.transfer.index)
        if first.transfer.reason or second.transfer.reason:
            return False
        return first.ended_index is None or first.ended_index > second.transfer.index


def merge_attempt(attempts: dict[int, Attempt], line: int, other: Attempt) -> None:
    """Use a row's attempt under another id, if that attempt is in effect or is the latest."""
    own = attempts.get(line)
    if own is None:
        attempts[line] = other._replace(number=-1)
    elif not own.is_in_effect and (other.is_in_effect or other.transfer.index > own.transfer.index):
        attempts[line] = other._replace(number=own.number)


def mark_of(transfer: Transfer) -> str | None:
    """Return the mark of the import that recorded a transfer, if it has one."""
    return transfer.metadata.get(MARK_KEY) if isinstance(transfer.metadata, dict) else None


async def read_attempts(ledger: LedgerClient, clues: Mapping[str, Clue]) -> dict[str, Attempt]:
    """Return the transfers with the given ids as first attempts, omitting the unused ids."""
    transfers = await get_transfers(ledger, clues)
    ended = {
        transfer.ended_by: Clue(clues[key].accounts, is_certain=False)
        for key, transfer in transfers.items()
        if transfer.ended_by
    }
    reversals = await existing_transfers(ledger, ended)
    attempts = {key: Attempt(0, transfer) for key, transfer in transfers.items()}
    for key, transfer in transfers.items():
        if reversal := reversals.get(transfer.ended_by or ""):
            attempts[key] = Attempt(0, transfer, bool(mark_of(reversal)), reversal.index)
    return attempts


async def latest_attempts(ledger: LedgerClient, rows: Iterable[Row]) -> dict[int, Attempt]:
    """Look up each row's keys in turn. Return the attempts by line, omitting new rows."""
    found: dict[int, Attempt] = {}
    remaining = iter(rows)
    while pending := list(islice(remaining, _LOOKED_UP_ROWS)):
        number = 0
        while pending:
            keyed = [(row.id_of(number), row) for row in pending]
            attempts = await read_attempts(ledger, {key: row.clue(number) for key, row in keyed})
            pending = []
            for key, row in keyed:
                if (attempt := attempts.get(key)) is not None:
                    found[row.line] = attempt._replace(number=number)
                    if attempt.transfer.status == "declined" or attempt.is_undone:
                        pending.append(row)
            number += 1
    return found


class _Posted(NamedTuple):
    """An entry of one of the file's accounts."""

    date: str
    amount: Decimal
    others: list[str]
    description: str
    is_reversed: bool
    memo: str | None


class PostedEntries:
    """The entries of the file's accounts in the file's period that no row accounts for yet."""

    def __init__(self, days: set[str], *, is_statement: bool, has_unique_references: bool) -> None:
        """The period covers `days`, and for a statement also the days around them."""
        since, until = min(days, default=None), max(days, default=None)
        if since and until and (is_statement or has_unique_references):
            margin = _REDATED_DAYS if has_unique_references else TRANSIT_DAYS
            since, until = _shifted(since, -margin), _shifted(until, margin)
        self._since, self._until = since, until
        self._has_unique_references = has_unique_references
        self.has_unreadable_accounts = False
        """True if the token cannot read the entries of some rows."""
        self._added: set[tuple[str, str]] = set()
        self._partial: set[str] = set()
        """The payees that have only their entries with the file's payers."""
        self._entries: dict[tuple[str, str], _Posted] = {}
        """By account and transfer id."""
        self._near: defaultdict[tuple[str, str, Decimal], list[str]] = defaultdict(list)
        self._referenced: defaultdict[tuple[object, ...], list[str]] = defaultdict(list)
        """By account, reference, and either the date or the amount."""

    async def read(self, ledger: LedgerClient, names: Iterable[str]) -> None:
        """Add the entries of existing accounts."""

        async def scan(name: str) -> None:
            async for page in self._pages(ledger, name):
                for one in page.rows:
                    self._add(name, one)

        await for_each(names, scan)

    async def read_list(self, ledger: LedgerClient, payers: set[str], payees: set[str]) -> None:
        """Add the entries of existing payees with existing payers, and possibly other entries.

        Only such an entry can match a row of a list by date and amount. It also appears in the
        payer's statement, so a few payers replace the statements of many payees.
        """
        pages_left = len(payees) // LOOKUPS_PER_PAGE
        if self._has_unique_references or 2 * len(payers) > len(payees) or not pages_left:
            return await self.read(ledger, payees)
        entries: list[tuple[str, StatementRow]] = []
        unclear = payees & payers
        for payer in payers:
            async for page in self._pages(ledger, payer):
                if page.next is not None and not (pages_left := pages_left - 1):
                    return await self.read(ledger, payees)
                for entry in page.rows:
                    if len(entry.counterparties) > 1:
                        unclear.update(payees.intersection(entry.counterparties))
                    elif not payees.isdisjoint(entry.counterparties):
                        entries.append((payer, entry))
        entries.sort(key=lambda pair: (pair[1].date, pair[1].index, pair[1].position))
        for payer, entry in entries:
            if (payee := entry.counterparties[0]) not in unclear:
                amount = entry.amount.copy_negate()
                self._add(
                    payee, msgspec.structs.replace(entry, amount=amount, counterparties=[payer])
                )
        self._partial = payees - unclear
        return await self.read(ledger, unclear)

    async def complete(self, ledger: LedgerClient, name: str) -> None:
        """Add the entries of an account that `read_list` has omitted."""
        if name in self._partial:
            self._partial.remove(name)
            await self.read(ledger, [name])

    def take(self, account: str, transfer_id: str) -> Match | None:
        """Account for the entry of a transfer, if there is such an entry."""
        entry = self._entries.pop((account, transfer_id), None)
        return entry and Match(UUID(transfer_id).bytes, entry.description)

    def is_reversed(self, account: str, transfer_id: str) -> bool:
        """Return whether the entry of a transfer exists and is reversed."""
        entry = self._entries.get((account, transfer_id))
        return entry is not None and entry.is_reversed

    @property
    def is_empty(self) -> bool:
        """True if no entry remains."""
        return not self._entries

    def resembles_any(self, rows: Iterable[Row]) -> bool:
        """Return whether a posted or reversed entry has a row's amount, and its date if any."""
        entries = {
            (account, entry.amount, day)
            for (account, _), entry in self._entries.items()
            for day in (entry.date, None)
        }
        return bool(entries) and any((row.account, row.amount, row.date) in entries for row in rows)

    def take_near(
        self, row: Row, *, needs_other: bool, texts_match: Callable[[str, str], bool] | None
    ) -> tuple[Match, bool] | None:
        """Take an entry with the row's date and amount. Also return whether it has the row's key.

        It has that key if the row was imported with another counter-account. `texts_match`, if
        given, must accept both memos, which it receives without case and spaces.
        """
        ids = self._near.get((row.account, row.date or "", row.amount), [])
        while ids and (row.account, ids[-1]) not in self._entries:
            ids.pop()
        for transfer_id in islice(reversed(ids), _COMPARED_TEXTS if texts_match else None):
            entry = self._entries.get((row.account, transfer_id))
            if entry is None or (needs_other and row.other not in entry.others):
                continue
            if texts_match is None or texts_match(_folded(entry.memo), _folded(row.memo)):
                match = self.take(row.account, transfer_id)
                return match and (match, transfer_id == row.id_of(debited=entry.others[0]))
        return None

    def take_referenced(self, row: Row) -> Match | None:
        """Take an entry with the row's bank id, and with either its date or its amount."""
        for kept in (row.date, row.amount):
            ids = self._referenced.get((row.account, row.reference, kept), [])
            while ids:
                if entry := self._entries.pop((row.account, transfer_id := ids.pop()), None):
                    texts = {normalized(one or "") for one in (entry.memo, row.memo)}
                    return Match(UUID(transfer_id).bytes, entry.description, len(texts) > 1)
        return None

    def in_transit(self, account: str, other: str, day: str, amount: Decimal) -> Iterator[str]:
        """Yield the ids of the entries with these accounts and amount near a day, oldest first."""
        for days in range(-TRANSIT_DAYS, TRANSIT_DAYS + 1):
            for transfer_id in self._near.get((account, _shifted(day, days), amount), ()):
                entry = self._entries.get((account, transfer_id))
                if entry is not None and other in entry.others:
                    yield transfer_id

    def has_amount(self, amount: Decimal) -> bool:
        """Return whether a remaining entry has an amount."""
        return any(entry.amount == amount for entry in self._entries.values())

    def amounts_on(self, day: str | None) -> list[Decimal]:
        """Return the amounts of the remaining entries of a day."""
        return [one.amount for one in self._entries.values() if one.date == day]

    def _pages(self, ledger: LedgerClient, name: str) -> AsyncIterator[Statement]:
        return ledger.statement(name, since=self._since, until=self._until, page_size=PAGE_SIZE)

    def _add(self, account: str, row: StatementRow) -> None:
        if not row.amount or row.transfer is None or (row.memo or "").startswith(OPENING_MEMO):
            return
        if (account, row.transfer) in self._added:
            return
        self._added.add((account, row.transfer))
        text = entry_text(row.date, row.amount, *row.counterparties[:1], row.memo)
        text += f" (block {row.index})"
        is_reversed = row.status == "reversed"
        posted = _Posted(row.date, row.amount, row.counterparties, text, is_reversed, row.memo)
        self._entries[account, row.transfer] = posted
        if not is_reversed and row.kind != "reverse":
            self._near[account, row.date, row.amount].append(row.transfer)
            if row.reference and self._has_unique_references:
                for kept in (row.date, row.amount):
                    self._referenced[account, row.reference, kept].append(row.transfer)


def _folded(memo: str | None) -> str:
    return "".join((memo or "").casefold().split())


def entry_text(day: str | None, amount: Decimal, *texts: str | None) -> str:
    """Return a row or an entry as one short line."""
    return " | ".join(filter(None, (day, f"{amount:f}", *texts)))[:_SHOWN_CHARACTERS]


def row_memo(memo: str | None) -> str | None:
    """Return a row's memo in a form that does not mark an opening balance. Payers write memos."""
    return memo[0].lower() + memo[1:] if memo and memo.startswith(OPENING_MEMO) else memo


@lru_cache(maxsize=4096)
def _shifted(day: str, days: int) -> str:
    ordinal = date.fromisoformat(day).toordinal() + days
    return date.fromordinal(min(max(1, ordinal), date.max.toordinal())).isoformat()
