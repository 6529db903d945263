"""Finds the transfers that one import recorded, and orders their reversals.

Overlapping files give a row the same id, so the id does not show which import recorded the row.
Each transfer therefore has a mark in its metadata, which is a digest of its import's rows.
"""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property
from typing import Final, NamedTuple

import msgspec

from bitnexus.cluster.bookkeeping.imports.balances import Period, exact_sum, rounded
from bitnexus.cluster.bookkeeping.imports.kept_ids import add_kept_attempts
from bitnexus.cluster.bookkeeping.imports.lookups import PAGE_SIZE
from bitnexus.cluster.bookkeeping.imports.restated import Restated
from bitnexus.cluster.bookkeeping.imports.transfers import (
    MOVED_MEMO,
    OPENING_MEMO,
    Row,
    latest_attempts,
    mark_of,
    merge_attempt,
)
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Transfer
from bitnexus.node.protocol.amounts import EXACT

_PASSES: Final = 3
"""How often a reversal is tried against the floors. Other reversals can provide its funds."""


def import_mark(rows: Iterable[Row]) -> str:
    """Return the mark of an import. Changing this function prevents undoing earlier imports."""
    total = 0
    for row in rows:
        changes = sorted((name, f"{one.normalize(EXACT):f}") for name, one in row.changes.items())
        total ^= int.from_bytes(
            hashlib.sha256(msgspec.json.encode((row.key, changes))).digest()[:8]
        )
    return f"{total:016x}"


class Target(NamedTuple):
    """A transfer to reverse, and its row. An opening balance has no row."""

    line: int | None
    transfer: Transfer

    def change(self, account: str) -> Decimal:
        """Return what the transfer added to an account, less its partial reversals."""
        return exact_sum(one.amount for one in self.transfer.remaining if one.account == account)


@dataclass
class Imported:
    """The transfers of one import."""

    mark: str
    restated: Restated
    copy: int
    """The copy of the file, which is 0 unless `--again` recorded it."""
    row_count: int
    targets: list[Target] = field(default_factory=list)
    """The transfers that are not reversed yet."""
    reversed: int = 0
    foreign: int = 0
    """How many rows were recorded from another file or with other options."""
    is_unmarked: bool = False
    """Whether version 0.3 recorded the rows, so that an overlapping file may have done so."""
    is_duplicated: bool = False
    """Whether version 0.12 recorded a row under both keys. Each reading is then its own import."""

    async def find_rows(self, ledger: LedgerClient, rows: Callable[[], Iterator[Row]]) -> None:
        """Look up the transfer of each row."""
        attempts = await latest_attempts(ledger, rows())
        await add_kept_attempts(ledger, rows(), attempts, is_kept=False)
        posted = (one.transfer for one in attempts.values() if one.transfer.status == "posted")
        if sum(mark_of(transfer) == self.mark for transfer in posted) < self.row_count:
            others = await self.restated.attempts(ledger, rows(), (), self.copy)
            both = attempts.keys() & others.keys()
            self.is_duplicated = any(attempts[line].overlaps(others[line]) for line in both)
            for line in () if self.is_duplicated else others:
                merge_attempt(attempts, line, others[line])
        marks = {mark_of(one.transfer) for one in attempts.values()}
        self.is_unmarked = None in marks and not any(map(self._is_own, marks))
        for row in (row for row in rows() if row.line in attempts):
            transfer = attempts[row.line].transfer
            amounts = {one.account: one.amount for one in transfer.postings}
            if self._has_mark(transfer) and amounts == row.changes:
                self._add(Target(row.line, transfer))
            else:
                self.foreign += transfer.status == "posted"

    async def find_openings(
        self,
        ledger: LedgerClient,
        account: str,
        first_day: str | None,
        source: str | None,
        periods: Sequence[Period],
    ) -> None:
        """Look up the opening balance, and the cancellations that depend on it.

        These transfers have random ids, and any client can copy a mark. The date and the amount
        must therefore agree with the file too.
        """
        amounts = {rounded(one.opening) for one in periods}
        has_rows = bool(self.targets or self.reversed)
        own: list[Target] = []
        others: defaultdict[str, list[Target]] = defaultdict(list)
        async for page in ledger.statement(account, since=first_day, page_size=PAGE_SIZE):
            for entry in page.rows:
                if entry.transfer is None or not (entry.memo or "").startswith(OPENING_MEMO):
                    continue
                one = Target(None, await ledger.get_transfer(entry.transfer))
                # Version 0.3 recorded an opening balance only as the first entry of an account.
                is_first = (entry.version, entry.counterparties) == (2, [source])
                is_old = is_first and first_day in {None, entry.date} and has_rows
                # Version 0.4 used some balances that are now rejected.
                is_unstated = not amounts and entry.counterparties == [source]
                is_stated = is_unstated or rounded(entry.amount) in amounts
                is_stated &= first_day in {None, entry.date}
                is_opening = entry.memo == OPENING_MEMO and is_stated
                is_new = is_opening or entry.memo == f"{MOVED_MEMO}{first_day}"
                if self._has_mark(one.transfer) and (is_old if self.is_unmarked else is_new):
                    own.append(one)
                elif entry.status == "posted" and entry.kind == "transfer":
                    others[entry.date].append(one)
        rows = {one.transfer.id for one in self.targets}
        has_earlier = any(day <= (first_day or day) for day in others)
        if first_day and any(target.transfer.memo != OPENING_MEMO for target in own):
            has_earlier = has_earlier or await _has_opening_before(ledger, account, first_day)
        for one in (one for one in own if one.transfer.id not in rows):
            if one.transfer.memo == OPENING_MEMO:
                self._add(one)
                self.targets += _cancellation(one, others[one.transfer.date], account)
            elif not has_earlier:  # otherwise the cancelled balance would count twice
                self._add(one)

    def _has_mark(self, transfer: Transfer) -> bool:
        mark = mark_of(transfer)
        return mark is None if self.is_unmarked else self._is_own(mark)

    def _is_own(self, mark: str | None) -> bool:
        if mark == self.mark:
            return True
        return mark is not None and not self.is_duplicated and mark == self._restated_mark

    @cached_property
    def _restated_mark(self) -> str:
        return import_mark(self.restated.rows(self.copy))

    def _add(self, target: Target) -> None:
        if target.transfer.status == "posted":
            self.targets.append(target)
        self.reversed += target.transfer.status == "reversed"


def schedule(
    targets: list[Target], headroom: dict[str, Decimal]
) -> tuple[list[Target], list[Target]]:
    """Order the reversals newest first, so that no account falls below its floor.

    `headroom` is the amount that each account with a floor can lose. Returns the ordered transfers,
    and the transfers that cannot be reversed.
    """
    headroom = dict(headroom)
    ordered: list[Target] = []
    pending = sorted(targets, key=lambda one: (-one.transfer.index, -one.transfer.position))
    for _ in range(_PASSES):
        current, pending = pending, []
        for target in current:
            names = {one.account for one in target.transfer.postings if one.account in headroom}
            changes = {name: target.change(name) for name in names}
            if any(amount > 0 and amount > headroom[name] for name, amount in changes.items()):
                pending.append(target)
                continue
            ordered.append(target)
            for name, amount in changes.items():
                headroom[name] = EXACT.subtract(headroom[name], amount)
    return ordered, pending


async def _has_opening_before(ledger: LedgerClient, account: str, day: str) -> bool:
    """Return whether an opening balance or its cancellation is in effect before a day."""
    async for page in ledger.statement(account, until=day, page_size=PAGE_SIZE):
        for entry in page.rows:
            is_posted = entry.status == "posted" and entry.kind == "transfer"
            if is_posted and entry.date < day and (entry.memo or "").startswith(OPENING_MEMO):
                return True
    return False


def _cancellation(opening: Target, others: list[Target], account: str) -> list[Target]:
    """Return the transfer with which an earlier statement cancelled an opening balance."""
    amount = opening.change(account)
    if any(one.change(account) == amount for one in others):
        return []  # a later import recorded the same balance, and the cancellation belongs to it
    cancellations = (one for one in others if (one.transfer.memo or "").startswith(MOVED_MEMO))
    return [one for one in cancellations if one.change(account) == amount.copy_negate()][:1]
