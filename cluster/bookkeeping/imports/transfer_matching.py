"""Classifies the rows of an import of transfers as new, known, similar, declined or undone."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from decimal import Decimal
from operator import eq
from typing import BinaryIO, Final
from uuid import UUID

from bitnexus.cluster.bookkeeping.imports.former import match_former_readings
from bitnexus.cluster.bookkeeping.imports.kept_ids import add_kept_attempts
from bitnexus.cluster.bookkeeping.imports.matching import Match, Matches, doubt_undated
from bitnexus.cluster.bookkeeping.imports.restated import Restated
from bitnexus.cluster.bookkeeping.imports.staging import Staging
from bitnexus.cluster.bookkeeping.imports.tables import Table
from bitnexus.cluster.bookkeeping.imports.transfer_lookup import Clue, existing_transfers
from bitnexus.cluster.bookkeeping.imports.transfers import (
    Attempt,
    PostedEntries,
    Row,
    latest_attempts,
    merge_attempt,
)
from bitnexus.cluster.bookkeeping.imports.writers import is_from_other_statement
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.input.uuid7 import uuid_text

DECLINED: Final = Match(None)


class TransferMatcher:
    """Matches staged rows with recorded transfers, and keeps each row's latest attempt."""

    def __init__(
        self,
        table: Table,
        staging: Staging,
        scratch: BinaryIO,
        *,
        statement_of: str | None,
        has_ids: bool,
        keeps_ids: bool,
    ) -> None:
        self.declined: dict[int, Attempt] = {}
        """The rows whose latest attempt was declined."""
        self.undone: dict[int, Attempt] = {}
        """The rows whose latest attempt was undone. They are new, but need their next key."""
        self.spent_ids: set[int] = set()
        """The rows whose value in the column `id` already identifies a transfer."""
        self.reversed = 0
        """How many known rows were reversed without `--undo`."""
        self._table, self._staging, self._scratch = table, staging, scratch
        self._statement_of, self._has_ids, self._keeps_ids = statement_of, has_ids, keeps_ids

    async def match(
        self,
        ledger: LedgerClient,
        posted: PostedEntries,
        missing: set[str],
        restated: Restated,
        *,
        retries_declined: bool,
    ) -> Matches:
        """Classify the rows. A declined row is known, as `DECLINED`.

        The rows of `missing` accounts cannot have been recorded under derived ids.
        """
        matches = Matches()
        for one in self._staging:
            row = Row.of(one.entry)
            place = row.account, row.id_of()
            if not (one.has_own_id or posted.is_reversed(*place)) and (
                match := posted.take(*place)
            ):
                matches.known[row.line] = match
        attempts = await self._attempts(ledger, posted, matches, missing, restated)
        self.undone = {line: one for line, one in attempts.items() if one.is_undone}
        recorded = attempts.keys() - self.undone.keys()
        for one in (one for one in self._staging if one.row in recorded):
            row, transfer = Row.of(one.entry), attempts[one.row].transfer
            if transfer.status == "declined":
                self.declined[row.line] = attempts[row.line]
                continue
            self.reversed += transfer.status == "reversed"
            is_changed = (one.has_own_id or row.line in self.spent_ids) and not row.equals(transfer)
            if is_changed:
                await posted.complete(ledger, row.account)  # the transfer may have another payer
            match = posted.take(row.account, transfer.id) or Match(UUID(transfer.id).bytes)
            (matches.conflicts if is_changed else matches.known)[row.line] = match
        if self._statement_of not in missing:
            await match_former_readings(
                ledger, self._table, self._scratch, self._rows, matches, restated
            )
            for match in matches.known.values():
                if match.identifier is not None and self._statement_of is not None:
                    posted.take(self._statement_of, uuid_text(match.identifier))
        await self._match_similar(ledger, posted, matches, retries_declined=retries_declined)
        doubt_undated(self._table, self._staging, matches)
        for line in self.declined.keys() - matches.similar.keys():
            matches.known.setdefault(line, DECLINED)
        return matches

    async def match_copy(self, ledger: LedgerClient, matches: Matches, copy: int) -> None:
        """Replace the attempts with those of a copy that `--again` recorded."""
        attempts = (await latest_attempts(ledger, self._rows(copy))).items()
        self.undone = {line: one for line, one in attempts if one.is_undone}
        for line in self.undone:
            matches.known.pop(line, None)
        self.declined = {line: one for line, one in attempts if one.transfer.reason}
        matches.known |= dict.fromkeys(self.declined, DECLINED)

    def sends_id(self, row: Row, copy: int) -> bool:
        """Return whether a new row is recorded under the value of its column `id`."""
        return self._keeps_ids and not copy and row.line not in self.spent_ids

    async def _match_similar(
        self,
        ledger: LedgerClient,
        posted: PostedEntries,
        matches: Matches,
        *,
        retries_declined: bool,
    ) -> None:
        """Match by date and amount first, so that a reused id cannot take another row's entry."""

        def open_rows() -> Iterator[Row]:
            decided = {*matches.known, *matches.conflicts, *matches.similar}
            decided.update(() if retries_declined else self.declined)
            return (Row.of(one.entry) for one in self._staging if one.row not in decided)

        needs_other = self._statement_of is None
        for texts_match in (eq, _one_contains_other, None):
            for row in () if posted.is_empty else open_rows():
                if near := posted.take_near(row, needs_other=needs_other, texts_match=texts_match):
                    (matches.known if near[1] else matches.similar)[row.line] = near[0]
        for row in open_rows() if self._table.has_unique_references else ():
            if match := posted.take_referenced(row):
                matches.similar[row.line] = match
        if self._statement_of is not None and not posted.is_empty:
            matches.similar |= await _match_in_transit(
                ledger, self._statement_of, open_rows(), posted
            )

    async def _attempts(
        self,
        ledger: LedgerClient,
        posted: PostedEntries,
        matches: Matches,
        missing: set[str],
        restated: Restated,
    ) -> dict[int, Attempt]:
        """Look up the rows that are not known yet, under their derived ids and the file's ids."""
        rows = (row for row in self._rows() if missing.isdisjoint((row.account, row.debited)))
        attempts = await latest_attempts(
            ledger, (row for row in rows if row.line not in matches.known)
        )
        known = {*matches.known, *(line for line in attempts if attempts[line].is_in_effect)}
        unknown = (row for row in self._rows() if row.line not in known)
        if posted.has_unreadable_accounts or posted.resembles_any(unknown):
            for line, attempt in (await restated.attempts(ledger, self._rows(), known)).items():
                merge_attempt(attempts, line, attempt)
        is_kept = self._keeps_ids
        if self._has_ids:
            rows = (row for row in self._rows() if is_kept or set(row.accounts) - missing)
            rows = (row for row in rows if row.line not in matches.known)
            self.spent_ids = await add_kept_attempts(ledger, rows, attempts, is_kept=is_kept)
        return attempts

    def _rows(self, copy: int = 0) -> Iterator[Row]:
        return (Row.of(one.entry) for one in self._staging.rows(copy))


async def _match_in_transit(
    ledger: LedgerClient, account: str, rows: Iterable[Row], posted: PostedEntries
) -> dict[int, Match]:
    """Match rows with the transfers that the counter-account's statement has on a nearby day."""
    lines: defaultdict[tuple[str, str, Decimal], list[int]] = defaultdict(list)
    for row in rows:
        if row.date and any(
            posted.in_transit(account, *(place := (row.other, row.date, row.amount)))
        ):
            lines[place].append(row.line)
    near = {key: Clue([account]) for place in lines for key in posted.in_transit(account, *place)}
    transfers = await existing_transfers(ledger, near)
    foreign = {key for key in near if is_from_other_statement(transfers[key], account)}
    found: dict[int, Match] = {}
    for place in sorted(lines):
        ids = (one for one in posted.in_transit(account, *place) if one in foreign)
        for line, transfer_id in zip(lines[place], ids, strict=False):
            if match := posted.take(account, transfer_id):
                found[line] = match
    return found


def _one_contains_other(first: str, second: str) -> bool:
    return bool(first and second) and (first in second or second in first)
