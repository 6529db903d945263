"""Plans and records the transfers of a bank statement or of a list of transfers."""

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from decimal import Decimal
from functools import cached_property, partial
from itertools import chain, groupby, islice
from typing import BinaryIO, Final, NoReturn, Protocol
from uuid import UUID

import msgspec

from bitnexus.cluster.bookkeeping.imports.accounts import NO_CURRENCY, ImportAccounts
from bitnexus.cluster.bookkeeping.imports.balances import Period, exact_sum, rounded, total_of
from bitnexus.cluster.bookkeeping.imports.entries import Fault
from bitnexus.cluster.bookkeeping.imports.entries import ImportEntry as Entry
from bitnexus.cluster.bookkeeping.imports.errors import CellError, TableError
from bitnexus.cluster.bookkeeping.imports.explanations import explain_difference
from bitnexus.cluster.bookkeeping.imports.former import misdated_rows
from bitnexus.cluster.bookkeeping.imports.kept_ids import IdColumn, may_use_id
from bitnexus.cluster.bookkeeping.imports.lookups import Rights, read_rights
from bitnexus.cluster.bookkeeping.imports.matching import Match, Matches, last_copy
from bitnexus.cluster.bookkeeping.imports.options import CONSTANT, TransferOptions
from bitnexus.cluster.bookkeeping.imports.reconciliation import History, Plan, Reconciliation
from bitnexus.cluster.bookkeeping.imports.restated import Restated
from bitnexus.cluster.bookkeeping.imports.staging import StagedRow
from bitnexus.cluster.bookkeeping.imports.tables import BOOKING_COLUMNS, Record, Skipped, Table
from bitnexus.cluster.bookkeeping.imports.totals import Totals
from bitnexus.cluster.bookkeeping.imports.transfer_matching import DECLINED, TransferMatcher
from bitnexus.cluster.bookkeeping.imports.transfer_recording import TransferRecorder
from bitnexus.cluster.bookkeeping.imports.transfers import (
    OPENING_MEMO,
    Attempt,
    PostedEntries,
    Row,
    entry_text,
    latest_attempts,
    staged_record,
)
from bitnexus.cluster.bookkeeping.imports.undo import Imported, import_mark
from bitnexus.cluster.bookkeeping.reconcile.duplicates import find_duplicates
from bitnexus.cluster.bookkeeping.recording.report import ImportReport, Summary
from bitnexus.cluster.bookkeeping.recording.table_import import ImportOptions, TableImport
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.output import counted, print_line, progress_bar, write_json
from bitnexus.consensus.currencies import DECIMALS
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.client.errors import NotFoundError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Transfer
from bitnexus.node.protocol.amounts import EXACT
from bitnexus.node.protocol.input.account_requests import NewTransfer, encode_transfer
from bitnexus.node.protocol.input.operations import open_operation
from bitnexus.node.protocol.shapes import NewTransaction

_SHOWN_ACCOUNTS: Final = 10
_OPENING_ADVICE: Final = (
    "open it if necessary, and record that balance with "
    f"`bitnexus transfer FROM TO AMOUNT CURRENCY --memo {OPENING_MEMO!r} --date DATE`"
)


class TransferImportOptions(ImportOptions, Protocol):
    """The options of `bitnexus import` that apply after the file is read."""

    @property
    def dry_run(self) -> bool: ...
    @property
    def floor(self) -> str | None: ...
    @property
    def keep_ids(self) -> bool: ...
    @property
    def open_accounts(self) -> bool: ...
    @property
    def opening_from(self) -> str | None: ...
    @property
    def retry_declined(self) -> bool: ...


class TransferImport(TableImport):
    """A bank statement or a list of transfers that was read completely and has no invalid row."""

    def __init__(
        self,
        table: Table,
        scratch: BinaryIO,
        request: TransferImportOptions,
        report: ImportReport,
        options: TransferOptions,
    ) -> None:
        self.summary = Summary()
        self._ids = IdColumn(table, is_kept=request.keep_ids)
        self._accounts = ImportAccounts()
        self._wanted = request
        self._statement_of = options.account
        """The account of a bank statement, or None for a list of transfers."""
        self._fee_account = options.fee_account
        self._scratch = scratch
        self._is_scoped = False
        self._details: dict[str, str] = {}
        """Each column without a role that a row fills, with a value."""
        self._days: set[str] = set()
        self._is_descending = True
        """Whether no row has a later date than the row above it."""
        self._ends = "", ""
        """The dates of the file's first and last row."""
        self._history: History | None = None
        self._opening = Decimal(0)
        """The account's balance, which a row may state instead of a payment."""
        self._may_repeat = False
        """Whether an entry has a row's accounts and amount, and a nearby date."""
        self._plan: Plan | None = None
        self._drift = Decimal(0)
        """What other clients added to the closing balance while the rows were recorded."""
        self._results: list[tuple[int, object]] = []
        """The --json results that are not printed yet, because they appear in file order."""
        if not table.columns.has_amount:
            detail = "no column contains the amount. Pass `--amount COLUMN`"
            raise CommandError(f"{report.file}: {detail}", ExitCode.INPUT)
        if options.fee_account is not None and "fee" not in table.columns.roles:
            detail = "--fee-account needs a column of fees. Pass `--fee COLUMN`"
            raise CommandError(f"{report.file}: {detail}", ExitCode.INPUT)
        if (
            options.counter_account is not None
            and tuple(table.layout.grid.header.cells) == BOOKING_COLUMNS
        ):
            detail = "the column `book` names each row's counter-account"
            advice = "Pass `--from book` instead of `--counter-account`"
            raise CommandError(f"{report.file}: {detail}. {advice}", ExitCode.USAGE)
        super().__init__(table, scratch, request, report)
        self._matcher = TransferMatcher(
            table,
            self.staging,
            scratch,
            statement_of=options.account,
            has_ids=bool(self._ids.name),
            keeps_ids=request.keep_ids,
        )

    @property
    def declined(self) -> dict[int, Attempt]:
        """The rows whose latest attempt was declined."""
        return self._matcher.declined

    @property
    def moves_opening(self) -> bool:
        """Whether a later opening balance must be cancelled, even if no row is new."""
        return self._plan is not None and bool(self._plan.after)

    async def compare(self, ledger: LedgerClient) -> None:
        """Check the rows against the accounts and their entries. Raises CommandError."""
        rights = await read_rights(ledger)
        self._check_rights(rights, self._rows())
        existing = await self._check_accounts(ledger, rights)
        await self._keep_recorded_dates(ledger)
        posted = await self._read_posted(ledger, rights)
        matches = await self._matcher.match(
            ledger,
            posted,
            set(self._accounts.missing),
            self._restated,
            retries_declined=self._wanted.retry_declined,
        )
        await self._choose_copy(ledger, matches)
        self.matches, self._is_compared = matches, True
        await self._read_history(ledger, is_readable=self._statement_of in existing)
        if self._history is not None and not (matches.similar or self._table.balances.has_closing):
            opening = self._balance_before(self._history)
            if not posted.has_amount(opening):  # Otherwise such a row may be a duplicate.
                self._opening = opening
            self._may_repeat = not posted.is_empty and any(
                any(posted.in_transit(row.account, row.other, row.date, row.amount))
                for row in self._rows()
                if row.date and row.line not in matches.known
            )
        if self.new_count > len(matches.similar | matches.conflicts):
            self.ask()
        is_settled = self._settle_by_balance()
        if self._statement_of in existing and self._days and self.new_count and not is_settled:
            await self._check_duplicates(ledger, self._statement_of)
        self._resolve()
        for line in list(self.declined):
            if matches.known.get(line, DECLINED) != DECLINED:
                del self.declined[line]  # a similar transfer stands in for it
            elif self._wanted.retry_declined:
                matches.known.pop(line, None)
        if self.new_count or self._table.options.closing_balance:
            self.ask()
        self._reconcile(posted)
        self._check_ids_are_kept()
        for name in self._accounts.missing if self._wanted.dry_run else ():
            self._report.note(f"would open {self._new_account_text(name)}")

    async def rehearse(self, ledger: LedgerClient) -> None:
        """Run `compare`, and send one row as a dry run, so that the node checks its format."""
        await self.compare(ledger)
        for entry in islice(self._new_entries(), 1):
            row = Row.of(entry)
            currency = row.currency or self._accounts.currency_of(row)
            postings = [(name, amount, currency) for name, amount in row.changes.items()]
            async with ledger.atomic(dry_run=True) as operations:
                operations.transfer(postings=postings, date=row.date)

    async def record(self, ledger: LedgerClient, *, signatures: int) -> None:
        """Open the missing accounts, and record the new rows, one ordered batch at a time."""
        async for name in self._accounts.open_missing(ledger, self._floor):
            self._report.note(f"opened {self._new_account_text(name)}")
        if self._plan is not None and self._history is not None:
            for row in self._plan.before:
                await self._recorder.record_opening(ledger, row, self._history.version)
        known = deque(sorted(self.matches.known))
        self.summary.known = len(self.matches.known.keys() - self.declined.keys())
        self.summary.skipped = len(self.staging.skipped)
        entries = (one.entry for one in self._oldest_first() if one.row not in self.matches.known)
        try:
            with progress_bar("import", total=self.new_count) as move:
                async for results in self._recorder.record_rows(ledger, entries, signatures):
                    for line, transfer in results.items():
                        self._show_known(known, line)
                        self._note(line, transfer)
                    move(self.summary.recorded)
                    if not self._is_newest_first:
                        self._print_results()
            self._show_known(known, None)
        finally:
            self._print_results()
        # Until the rows are recorded, the account may lack the funds for this step.
        for row in self._plan.after if self._plan else ():
            await self._recorder.record_opening(ledger, row, None)
        if self._statement_of and self._history and self._plan and self._table.balances.periods:
            account = await ledger.account(self._statement_of, at=self._history.last, by="date")
            lacking = exact_sum(row.amount for row in self._rows() if row.line in self.declined)
            self._drift = EXACT.subtract(EXACT.add(account.balance, lacking), self._plan.closing)

    async def find_imported(self, ledger: LedgerClient) -> Imported:
        """Return the transfers that this command recorded. Raises CommandError."""
        rights = await read_rights(ledger)
        self._check_rights(rights, ())
        for row in islice(self._rows(), 1):
            await self._accounts.read(ledger, filter(rights.allows, row.accounts))
        for staging in (self.staging, self._restated.staging) if self._wanted.again else ():
            copy, _ = await last_copy(staging, partial(self._recorded, ledger))
            self._copy = max(self._copy, copy)
        imported = Imported(self._mark, self._restated, self._copy, self.staging.count)
        await imported.find_rows(ledger, lambda: self._rows(self._copy))
        day, source = min(self._days, default=None), self._wanted.opening_from
        if self._statement_of is not None and (source or self._table.balances.periods):
            with suppress(NotFoundError):
                await imported.find_openings(
                    ledger, self._statement_of, day, source, self._table.balances.periods
                )
        return imported

    def end(self) -> None:
        """List the declined rows of this run and of earlier runs. Raises CommandError if any."""
        is_retried = self._wanted.dry_run and self._wanted.retry_declined
        notes = [(line, _decline_text(one.transfer)) for line, one in sorted(self.declined.items())]
        self._report.note_rows(notes, "would retry declined" if is_retried else "declined")
        if not (self._wanted.dry_run or self._report.as_json):
            print_line(f"{self.summary}{f', {len(notes):,} declined' * bool(notes)}")
        for line in self._totals(0 if is_retried else len(notes)).lines():
            self._report.note(line)
        if mismatch := self._table.balances.mismatch:  # `ask` stops a file with new rows.
            self._refuse(mismatch.removesuffix("."))
        if self._drift:
            raise CommandError(
                f"{self._report.file}: the rows were recorded, but the balance of "
                f"{self._statement_of} also changed by {self._drift:f} during the import. "
                "If another import recorded the same rows, reverse one import with `--undo`.",
                ExitCode.REFUSED,
            )
        if notes and not is_retried:
            detail = f"declined: {counted(len(notes), 'row')} of {self._report.file}"
            advice = "Remove the cause, and run the command again with `--retry-declined`."
            raise CommandError(f"{detail}. {advice}", ExitCode.DECLINED)

    @cached_property
    def _recorder(self) -> TransferRecorder:
        return TransferRecorder(
            self._matcher,
            self._accounts,
            self._mark,
            self._copy,
            is_statement=self._statement_of is not None,
            is_scoped=self._is_scoped,
        )

    @cached_property
    def _mark(self) -> str:
        return import_mark(self._rows(self._copy))

    @cached_property
    def _restated(self) -> Restated:
        """The other reading, in the currency of the first row's accounts. Read them first."""
        first = next(self._rows(), None)
        currencies = map(self._accounts.currencies.get, first.accounts if first else ())
        currency = next(filter(None, currencies), None)
        return Restated(self._table, self._scratch, currency, self._fee_account)

    @property
    def _is_confirmed(self) -> bool:
        """Whether the rows connect two balances, neither of which was computed from the rows."""
        plan, history = self._plan, self._history
        if self._table.balances.is_confirmed or not (
            plan and history and self._table.balances.periods
        ):
            return self._table.balances.is_confirmed
        if plan.before or self._mark in history.marks:
            return False
        if not (history.marks and self.matches.known):
            return True
        return import_mark(self._restated.rows(self._copy)) not in history.marks

    @property
    def _floor(self) -> str | None:
        floor = self._wanted.floor
        return None if floor is None or floor.lower() == "none" else floor

    def _new_account_text(self, name: str) -> str:
        floor = "without a floor" if self._floor is None else f"with the floor {self._floor}"
        return f"{name} in {self._accounts.currencies[name]} {floor}"

    @property
    def _is_newest_first(self) -> bool:
        first, last = self._ends
        if self._statement_of is None:
            return first > last and self._is_descending
        return first > last or (first == last and self._table.balances.direction < 0)

    def _oldest_first(self) -> Iterator[StagedRow]:
        rows = self.staging.rows(self._copy, is_reversed=self._is_newest_first)
        if (
            self._is_newest_first and self._table.balances.direction > 0
        ):  # Only the days are reversed.
            days = groupby(rows, lambda one: Row.of(one.entry).date)
            return chain.from_iterable(reversed(list(day)) for _, day in days)
        return rows

    def _outcomes(self) -> Iterator[Record | Skipped | Fault]:
        for outcome in self._table.read():
            yield self._checked(outcome) if isinstance(outcome, Record) else outcome

    def _checked(self, record: Record) -> Record | Skipped | Fault:
        staged = staged_record(self._table, record, self._fee_account)
        row = msgspec.convert({**staged.payload, "key": "key"}, Row)
        if not (row.amount or row.fee):
            return Skipped(record.row, "the amount is zero")
        if row.amount < 0 and self._statement_of is None:
            detail = "the amount is negative. For a bank statement, pass `--account NAME`"
            return Fault(record.row, detail)
        try:
            encode_transfer(row.transfer(NO_CURRENCY))
            if identifier := self._ids.read(record):
                staged.payload["id"] = identifier
        except (CellError, InvalidTransactionError) as error:
            return Fault(record.row, str(error))
        self._details |= row.details or {}
        if row.date:
            self._days.add(row.date)
            self._is_descending &= row.date <= (self._ends[1] or row.date)
            self._ends = self._ends[0] or row.date, row.date
        return staged

    def _rows(self, copy: int = 0) -> Iterator[Row]:
        return (Row.of(one.entry) for one in self.staging.rows(copy))

    def _document(self, entry: Entry) -> NewTransfer:
        return self._recorder.request(entry)

    def _check_ids_are_kept(self) -> None:
        """Raise CommandError if new rows would lose their ids without a decision."""
        columns, name = self._table.columns, self._ids.name
        if name is None or columns.names.index(name) in columns.ignored:
            return
        new_rows = (row for row in self._rows() if row.line not in self.matches.known)
        if self._wanted.keep_ids:
            if faults := [
                Fault(row.line, f"a declined transfer has spent the id {row.id!r}")
                for row in new_rows
                if row.line in self.declined and row.line in self._matcher.spent_ids
            ]:
                advice = (
                    ". A retry needs another id, so your application could pay again. Write new "
                    f"ids into these rows, or add `--ignore-columns {name}` to derive their ids."
                )
                self._report.refuse(faults, ExitCode.INPUT, advice)
        elif self._statement_of is None and any(row.id for row in new_rows):
            raise CommandError(
                f"{self._report.file}: the list has a column {name!r}; nothing was recorded. Pass "
                "`--keep-ids` if it has your application's ids, so that a request with such an id "
                f"cannot pay again. For row numbers, pass `--ignore-columns {name}`.",
                ExitCode.INPUT,
            )

    def _questions(self) -> list[str]:
        is_new = self._statement_of in self._accounts.missing
        questions = self._table.questions(
            self._accounts.currencies.get,
            self._opening,
            may_repeat=self._may_repeat,
            is_first=is_new or (self._history is not None and self._history.is_empty),
        )
        if questions and is_new:
            questions += self._new_account_advice()
        return questions

    def _conflict_advice(self) -> str:
        if self._matcher.spent_ids.isdisjoint(self.matches.conflicts):
            return super()._conflict_advice()
        return (
            ". If these are new transfers whose ids are equal only by chance, rename the column "
            f"{self._ids.name!r} and import without `--keep-ids`. Otherwise, correct the file, or "
            "pass `--similar skip` to omit these rows."
        )

    def _sample(self, entry: Entry) -> NewTransaction:
        row = Row.of(entry)
        new = msgspec.structs.replace(row, fee=Decimal(0)).transfer(self._accounts.currency_of(row))
        amount = new.amount if self._statement_of is None else f"{row.amount:f}"
        currency = None if new.currency == NO_CURRENCY else new.currency
        fields = {"date": row.date, "amount": amount, "currency": currency, "memo": row.memo}
        fields["fee"] = f"{row.fee:f} to {row.fee_account}" if row.fee else None
        payload = {name: value for name, value in fields.items() if value}
        first, second = f"from {new.source}", f"to {new.target}"
        if self._statement_of is not None:  # the sign of the amount refers to this account
            first, second = row.account, second if row.amount < 0 else first
        return NewTransaction(user_id=first, kind=second, payload=payload)

    def _row_text(self, entry: Entry) -> str:
        row = Row.of(entry)
        return entry_text(row.date, row.amount, row.other, row.memo)

    def _roles(self) -> list[tuple[str, str]]:
        names = {"to": "account", "from": "counter-account"} if self._statement_of else {}
        roles = {names.get(role, role): column for role, column in super()._roles()}
        unrecorded = self._table.unrecorded
        if keys := ", ".join(repr(key) for key in self._details if key not in unrecorded):
            roles["metadata"] = f"{keys}. Metadata cannot be erased"
        if keys := ", ".join(repr(key) for key in self._details if key in unrecorded):
            roles["not recorded"] = f"{keys}. To record a column, list it in --metadata-columns"
        return list(roles.items())

    def _check_rights(self, rights: Rights, rows: Iterable[Row]) -> None:
        if "read" not in rights.may or {"pay", "transfer"}.isdisjoint(rights.may):
            detail = "the token needs the rights `pay` and `read`; nothing was recorded"
            raise CommandError(f"{self._report.file}: {detail}", ExitCode.NOT_ALLOWED)
        self._is_scoped = bool(rights.users)
        faults = []
        for row in rows if rights.users else ():
            if not rights.allows(row.debited):
                detail = f"the token is not scoped to the account {row.debited!r}"
                faults.append(Fault(row.line, detail))
            elif self._wanted.keep_ids and not may_use_id(rights, row.id or ""):
                faults.append(Fault(row.line, f"the token is not scoped to the id {row.id!r}"))
        if faults:
            self._report.refuse(faults, ExitCode.NOT_ALLOWED)

    async def _check_accounts(self, ledger: LedgerClient, rights: Rights) -> set[str]:
        """Check that every amount fits its accounts. Return the accounts that could be read."""
        names = {name for row in self._rows() for name in row.accounts}
        names |= {self._wanted.opening_from} if names and self._wanted.opening_from else set()
        if self._statement_of and self._table.options.closing_balance:  # The file may have no row.
            names.add(self._statement_of)
        await self._accounts.read(ledger, filter(rights.allows, names))
        if self._accounts.missing and not self.staging.count:
            self._refuse(f"the file has no rows, and the ledger lacks {self._statement_of}")
        if self._accounts.missing and not self._wanted.open_accounts:
            shown = ", ".join(map(self._with_first_row, self._accounts.missing[:_SHOWN_ACCOUNTS]))
            detail = f"the ledger lacks {counted(len(self._accounts.missing), 'account')}: {shown}"
            advice = "nothing was recorded. Check the names, or pass `--open-accounts`."
            if self._statement_of in self._accounts.missing:
                questions = self._table.questions(is_first=True)
                advice = " ".join([advice, *self._new_account_advice(), *questions])
            raise CommandError(f"{self._report.file}: {detail}; {advice}", ExitCode.NOT_FOUND)
        if self._accounts.missing and self._statement_of is None and self._wanted.floor is None:
            shown = ", ".join(map(repr, self._accounts.missing[:_SHOWN_ACCOUNTS]))
            raise CommandError(
                f"{self._report.file}: the new accounts need a floor: {shown}; nothing was "
                "recorded. Pass `--floor 0` for wallets, after you open the accounts that fund "
                "them, or `--floor none` if every new account may be overdrawn without limit.",
                ExitCode.INPUT,
            )
        if (
            self._accounts.missing
            and (self._floor or "-").startswith("-")
            and "manage" not in rights.may
            and not {"transfer", "administer"} <= set(rights.may)
        ):
            detail = "opening an account below a floor of 0 needs the right `manage`"
            raise CommandError(f"{detail}. Pass `--floor 0`.", ExitCode.NOT_ALLOWED)
        misfits = ((row.line, self._accounts.misfit(row)) for row in self._rows())
        faults = [Fault(line, detail) for line, detail in misfits if detail]
        if faults:
            self.ask()
            self._report.refuse(faults, ExitCode.INPUT)
        for name in self._accounts.missing:  # validate each account before the first is opened
            default = self._accounts.currencies.get(self._statement_of or "", NO_CURRENCY)
            open_operation(
                name,
                currency=self._accounts.currencies.setdefault(name, default),
                floor=self._floor,
            )
        return set(self._accounts.existing)

    def _with_first_row(self, account: str) -> str:
        """Quote an account's name, with its first row unless an option names the account."""
        options = self._table.options
        if CONSTANT + account not in {options.user, options.kind}:
            for row in self._rows():
                if account in {row.account, row.other}:
                    return f"{account!r} in row {row.line}"
        return repr(account)

    def _new_account_advice(self) -> Iterator[str]:
        """Yield the other options that a statement needs if its account is new."""
        balances = self._table.balances
        if not any(row.currency for row in self._table.movements):
            yield "The file has no currency, so pass the account's as `--currency =CODE`."
        can_open = balances.has_opening or balances.is_single_row or not self._table.needs_balances
        opening = balances.periods[0].opening if balances.periods and can_open else None
        if opening and self._wanted.opening_from is None:
            yield "Pass `--opening-from ACCOUNT` to record the file's opening balance."
        elif not (can_open or balances.mismatch or balances.invalid_row):
            yield f"If the account had a balance before the first row, {_OPENING_ADVICE}."

    async def _keep_recorded_dates(self, ledger: LedgerClient) -> None:
        """If rows are recorded on another day, use that day for the period."""
        if days := await misdated_rows(ledger, self._table, self._rows()):
            self._days = {days.get(row.line) or row.date or "" for row in self._rows()}

    async def _read_posted(self, ledger: LedgerClient, rights: Rights) -> PostedEntries:
        """Read the entries with which the rows are compared."""
        posted = PostedEntries(
            self._days,
            is_statement=self._statement_of is not None,
            has_unique_references=self._table.has_unique_references,
        )
        if rights.users:
            posted.has_unreadable_accounts = not all(
                rights.allows(row.account) for row in self._rows()
            )
        used = {name for name, account in self._accounts.existing.items() if account.version > 1}
        pairs = {(row.other, row.account) for row in self._rows()} if used else set()
        payers = {payer for payer, _ in pairs}
        payees = {payee for _, payee in pairs} & used
        if self._statement_of is None and all(map(rights.allows, payers)):
            await posted.read_list(ledger, payers & used, payees)
        else:
            await posted.read(ledger, payees)
        return posted

    async def _check_duplicates(self, ledger: LedgerClient, account: str) -> None:
        """Raise CommandError if another writer may have recorded a new row."""
        wanted, matches = self._wanted, self.matches
        if wanted.again or wanted.similar == "record":
            return
        known = matches.known | matches.conflicts | (matches.similar if wanted.similar else {})
        found = await find_duplicates(ledger, account, self._rows(), self._days, known)
        faults = [fault for fault in found if fault.line not in self._table.new_rows]
        if all(fault.line in matches.similar for fault in faults):
            return  # `_resolve` reports these rows.
        advice = (
            ". Another writer may have recorded these payments. Compare the file with `bitnexus "
            "reconcile`, whose `--bank-only` saves the missing rows, or pass `--similar record` if "
            f"all rows are new. {self._row_advice([fault.line for fault in faults])}"
        )
        self._refuse_pairs(faults, ExitCode.ALREADY_THERE, advice)

    async def _recorded(self, ledger: LedgerClient, rows: Iterable[StagedRow]) -> dict[int, Match]:
        attempts = await latest_attempts(ledger, (Row.of(one.entry) for one in rows))
        return {line: Match(UUID(one.transfer.id).bytes) for line, one in attempts.items()}

    async def _choose_copy(self, ledger: LedgerClient, matches: Matches) -> None:
        copy, _ = await last_copy(self.staging, partial(self._recorded, ledger))
        if copy and not self._wanted.again:
            last = (await latest_attempts(ledger, self._rows(copy))).values()
            if any(one.is_undone for one in last):
                return  # Only `--again` records an undone copy again.
        await super()._choose_copy(ledger, matches)
        if self._copy:  # the declines of an earlier copy no longer count
            await self._matcher.match_copy(ledger, matches, self._copy)

    async def _read_history(self, ledger: LedgerClient, *, is_readable: bool) -> None:
        name = self._statement_of
        if name is not None and (is_readable or name in self._accounts.missing):
            days = min(self._days, default=None), max(self._days, default=None)
            decimals = DECIMALS.get(self._accounts.currencies[name]) or 0
            self._history = History(*days, decimals, balance=Decimal(0).scaleb(-decimals))
            if is_readable:
                await self._history.read(ledger, name)

    def _reached(self, history: History) -> Decimal:
        """Return the account's balance on the last day, once all open rows are recorded."""
        known = self.matches.known
        rows = (row for row in self._rows() if known.get(row.line, DECLINED) == DECLINED)
        return EXACT.add(history.balance, exact_sum(row.amount for row in rows))

    def _balance_before(self, history: History) -> Decimal:
        """Return the account's balance on the last day without the file's rows."""
        return EXACT.subtract(self._reached(history), total_of(self._table.movements))

    def _settle_by_balance(self) -> bool:
        """Decide the possible duplicates by the closing balance. Return whether that succeeds."""
        history, table, similar = self._history, self._table, self.matches.similar
        # A later entry could be the same payment, and the closing balance would not show it.
        if history is None or history.has_later or self.matches.conflicts or self._wanted.again:
            return False
        doubted = exact_sum(row.amount for row in self._rows() if row.line in similar)
        is_checked = table.needs_balances and table.is_dated and table.balances.has_closing
        if not is_checked or (similar and not doubted):
            return False
        reached = self._reached(history)
        closings = {rounded(period.closing) for period in table.balances.periods}
        if rounded(EXACT.subtract(reached, doubted)) in closings:
            self.matches.known |= similar
        elif rounded(reached) not in closings:
            return False
        similar.clear()
        return True

    def _reconcile(self, posted: PostedEntries) -> None:
        """Check the statement against the account's history. Raises CommandError."""
        name, history, source = self._statement_of, self._history, self._wanted.opening_from
        balances, known = self._table.balances, self.matches.known
        is_unconfirmed = self._table.needs_balances and not balances.is_confirmed
        if source is not None and self.staging.count and not (history and balances.periods):
            self._refuse(
                "--opening-from needs a bank statement with balances. Omit the option, and record "
                "any opening balance with `bitnexus transfer`"
            )
        if name is None or history is None:
            if is_unconfirmed and self.new_count:
                self._refuse(f"the file has no opening balance, and the token cannot read {name}")
            return

        def rows() -> Iterator[tuple[Row, bool]]:
            for one in self._oldest_first():
                yield Row.of(one.entry), known.get(one.row, DECLINED) == DECLINED

        unmatched = exact_sum(posted.amounts_on(history.last))
        can_open = not is_unconfirmed or (balances.is_single_row and history.is_empty)
        allowed = source if can_open else None  # A computed opening balance always fits.
        try:
            plan = Reconciliation(name, history, rows, unmatched, allowed).plan(balances.periods)
        except TableError as error:
            if self.is_repeat and not (balances.is_running or self._table.options.closing_balance):
                return  # Version 0.13 imported such a file without checking its balances.
            is_computed = not can_open and balances.periods
            self._refuse(self._difference(name, history) if is_computed else str(error))
        if source is not None and not can_open and history.is_empty and self.new_count:
            self._refuse(
                "--opening-from needs an opening balance in the file. If a row has that balance, "
                "pass its text as `--balance-rows TEXT`, and otherwise omit --opening-from"
            )
        self._plan, currency = plan, self._accounts.currencies[name]
        for row in self._plan.before:
            self._report.note(f"opening balance: {row.amount:f} {currency} from {row.other}")
        for row in self._plan.after:
            self._report.note(f"opening balance of {row.date}: moved back to {history.first}")

    def _difference(self, name: str, history: History) -> str:
        """Explain why the account does not reach the closing balance."""
        table, opening = self._table, self._balance_before(history)
        period = Period(opening, table.balances.periods[0].closing)
        others = [doubt.text for doubt in table.doubts(self._accounts.currencies.get, opening)]
        lacking = EXACT.subtract(period.closing, self._reached(history))
        others += (
            f"Row {row.line} is known, and has that amount. If it is a second, equal payment, "
            "record it with `bitnexus transfer` first."
            for row in self._rows()
            if row.line in self.matches.known and row.amount == lacking
        )
        if table.options.closing_balance is None:
            others.append("To use another balance, pass `--balance none --closing-balance AMOUNT`.")
        if history.has_earlier or history.oldest:
            others.append(
                "If the account has some rows already, omit them with `--skip-rows ROWS`."
            )
            others.append("If it lacks earlier periods, import them first.")
        if not history.has_earlier:
            others.append(
                "The file states no opening balance for --opening-from. If the account had a "
                f"balance before the first row, {_OPENING_ADVICE}."
            )
        text = explain_difference(
            table.layout, table.movements, period, f"balance of {name}", others
        )
        return text.removesuffix(".")

    def _refuse(self, detail: str) -> NoReturn:
        raise CommandError(f"{self._report.file}: {detail}; nothing was recorded", ExitCode.INPUT)

    def _totals(self, declined: int) -> Totals:
        """Return the figures of all rows that are or would be recorded."""
        totals = Totals(self._table.balances, self._table.options)
        name, lacking = self._statement_of, Decimal(0)
        for row in self._rows():
            currency = row.currency or self._accounts.currencies.get(row.account)
            if declined and row.line in self.declined:
                lacking = EXACT.add(lacking, row.amount)
                continue
            totals.add(row.amount, currency)
            if name is None:
                totals.add(row.amount.copy_negate(), currency)
        totals.check += "; nothing confirmed the amounts" * (not self._is_confirmed)
        if name is None or self._plan is None or self._history is None:
            totals.check += "; no account was compared with it" * bool(self._table.balances.periods)
            return totals
        closing, history = EXACT.subtract(self._plan.closing, lacking), self._history
        closing = EXACT.add(closing, self._drift) if self._drift else closing
        currency, day = (
            self._accounts.currencies[name],
            f" on {history.last}" if history.last else "",
        )
        totals.closing = f"{closing:f} {currency} in {name}{day}"
        moved = (row.amount for row in self._plan.after if (row.date or "") > (history.last or ""))
        if later := exact_sum([history.later, *moved]):
            totals.closing += f", and {EXACT.add(closing, later):f} {currency} with later entries"
        if self._table.balances.periods and declined:
            totals.check = f"failed, because {name} lacks {counted(declined, 'declined row')}"
        elif self._drift:
            change = f"{self._drift:f} {currency}"
            totals.check = f"failed, because other transfers changed {name} by {change}"
        elif self._plan.excess:
            excess = f"{self._plan.excess:f} {currency} in other transfers of that day"
            totals.check = f"{name} differs from the file by {excess}"
        elif self._table.balances.periods and self._is_confirmed:
            pending = " once every row is recorded" * self._wanted.dry_run
            totals.check = f"{name} matches the file{pending}"
            if count := self._matcher.reversed:
                totals.check += f", except for {counted(count, 'row')} reversed later"
        return totals

    def _note(self, line: int, transfer: Transfer) -> None:
        if transfer.status != "declined":
            self.summary.count(transfer.index)
        if self._report.as_json:
            self._results.append((line, {"line": line, "id": transfer.id, "transfer": transfer}))

    def _print_results(self) -> None:
        for _, result in sorted(self._results, key=lambda pair: pair[0]):
            write_json(result)
        self._results.clear()

    def _show_known(self, lines: deque[int], before: int | None) -> None:
        while self._report.as_json and lines and (before is None or lines[0] < before):
            line = lines.popleft()
            identifier, result = self.matches.known[line].identifier, {"line": line, "known": True}
            if identifier is None:
                transfer = self.declined[line].transfer
                self._results.append((line, {**result, "id": transfer.id, "transfer": transfer}))
            else:
                self._results.append((line, {**result, "id": UUID(bytes=identifier)}))


def _decline_text(transfer: Transfer) -> str:
    text = f"{(transfer.reason or '').replace('_', ' ')} in account {transfer.account!r}"
    return text if transfer.available is None else f"{text} ({transfer.available:f} available)"
