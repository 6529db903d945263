"""Decides which rows of a table an import records, or stops if the user must decide."""

import shlex
import sys
from collections.abc import AsyncIterator, Callable, Container, Iterable, Iterator
from decimal import Decimal
from functools import partial
from itertools import islice
from typing import BinaryIO, Literal, NoReturn, Protocol

from bitnexus.cluster.bookkeeping.imports.entries import Fault, batches
from bitnexus.cluster.bookkeeping.imports.entries import ImportEntry as Entry
from bitnexus.cluster.bookkeeping.imports.header import used_width
from bitnexus.cluster.bookkeeping.imports.lookups import committed, read_rights
from bitnexus.cluster.bookkeeping.imports.matching import (
    Match,
    Matches,
    last_copy,
    match_rows,
    payload_text,
)
from bitnexus.cluster.bookkeeping.imports.preview import Preview
from bitnexus.cluster.bookkeeping.imports.questions import joined, other_questions
from bitnexus.cluster.bookkeeping.imports.staging import StagedRow, Staging
from bitnexus.cluster.bookkeeping.imports.tables import Record, Skipped, Table
from bitnexus.cluster.bookkeeping.recording.report import (
    SHOWN_FAULTS,
    ImportReport,
    lists_rows,
    unchecked,
)
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.output import (
    counted,
    print_fields,
    print_line,
    progress_bar,
    warn,
    write_json,
)
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.shapes import NewTransaction


class ImportOptions(Protocol):
    """The options that determine what happens to rows that may already be recorded."""

    @property
    def again(self) -> bool: ...
    @property
    def rest(self) -> bool: ...
    @property
    def similar(self) -> Literal["skip", "record"] | None: ...


class TableImport:
    """A table that was read completely and has no invalid row."""

    def __init__(
        self, table: Table, scratch: BinaryIO, request: ImportOptions, report: ImportReport
    ) -> None:
        """Read and stage all rows. Raises like `Table.read`, or CommandError for an invalid row."""
        self.staging = Staging(scratch, table.options.source)
        self.matches = Matches()
        self._table = table
        self._request = request
        self._report = report
        self._copy = 0
        self._is_compared = False
        with progress_bar("read", total=None) as move:
            faults = list(
                islice(self.staging.load(_counting(self._outcomes(), move)), SHOWN_FAULTS + 1)
            )
        if faults:
            report.refuse(faults, ExitCode.INPUT, other_questions(table))
        report.note_rows(list(self.staging.skipped), "skipped")

    @property
    def new_count(self) -> int:
        """How many rows are not recorded yet."""
        return self.staging.count - len(self.matches.known)

    @property
    def is_repeat(self) -> bool:
        """Whether no row is new, although the options do not expect that."""
        is_expected = self._request.rest or self._request.similar == "skip"
        return bool(self.staging.derived_count) and not (self.new_count or is_expected)

    async def compare(self, ledger: LedgerClient) -> None:
        """Find the rows that are already recorded. Raises CommandError if the user must decide."""
        rights = await read_rights(ledger)
        self._report.check_rights(rights, (row.entry for row in self.staging))
        may_read = "read" in rights.may
        matches = await match_rows(ledger, self._table, self.staging, may_read=may_read)
        await self._choose_copy(ledger, matches)
        self.matches, self._is_compared = matches, True
        self._resolve()
        if self.new_count:
            self.ask()
        if not may_read and self.new_count and self.staging.derived_count:
            warn(
                "without the right to read histories, rows are recognized only by their ids. "
                "A row that was edited after an earlier import counts as new."
            )

    def ask(self) -> None:
        """Raise CommandError if a question is open. Rows that are all recorded need no answers."""
        if questions := self._questions():
            detail = f"{joined(questions)} Nothing was recorded."
            raise CommandError(f"{self._report.file}: {detail}", ExitCode.INPUT)

    def _questions(self) -> list[str]:
        """A record consists of its columns, so none is omitted unless the user lists it."""
        columns, grid = self._table.columns, self._table.layout.grid
        width = max([grid.width, *map(used_width, grid.sample)])
        unrecorded = self._table.unrecorded.values()
        unlisted = [at for at in unrecorded if at < width and at not in columns.ignored]
        names = shlex.quote(",".join(map(columns.selector, unlisted)))
        text = (
            f"Recorded columns cannot be erased. List the columns to record in `--metadata-columns "
            f"{names}`, and private columns in `--ignore-columns A,B`."
        )
        doubts = self._table.doubts(lambda _: None, Decimal(0))
        totals = [doubt.text for doubt in doubts if doubt.shows_balance]
        return [*totals, text] if unlisted else totals

    def preview(self, error: CommandError | None) -> None:
        """Show what the import would record after `compare`, and raise the error of that step."""
        if not self._is_compared and lists_rows(error):
            self.ask()
        if self._report.as_json:
            for entry in self._new_entries() if lists_rows(error) else ():
                write_json(self._document(entry))
        else:
            preview = Preview("row")
            for entry in self._new_entries():
                preview.add(entry.line, self._sample(entry))
            print_fields((f"{role}:", column) for role, column in self._roles())
            self._report.show_preview(preview, self._counts(error))
        if error is not None:
            raise error
        if not self._report.as_json:
            print_line("dry run: nothing was recorded")

    def show_totals(self) -> None:
        """Print the open questions and the summary of a table with amounts, on stderr."""
        for warning in self._table.warnings():
            warn(warning)
        if self._table.columns.has_amount:
            sys.stderr.writelines(f"{line}\n" for line in self._table.totals().lines())

    def _roles(self) -> list[tuple[str, str]]:
        return self._table.describe()

    def refuse_if_recorded(self) -> None:
        """Raise CommandError if no row is new, unless the options expect that."""
        if self.is_repeat:
            raise CommandError(
                f"{self._report.file}: the file is already recorded "
                f"({counted(self.staging.count, 'known row')}); nothing was recorded. "
                "Pass `--source NAME` if it is from another account, or `--again` to record "
                "it a second time.",
                ExitCode.ALREADY_THERE,
            )

    async def known_results(self, ledger: LedgerClient) -> list[tuple[int, object]]:
        """Return the --json result of each row that is already recorded, in file order."""
        known = self.matches.known
        receipts = await committed(ledger, filter(None, (one.identifier for one in known.values())))
        return [
            (
                row,
                {"line": row, "receipt": receipts.get(known[row].identifier or b""), "known": True},
            )
            for row in sorted(known)
        ]

    async def steps(self) -> AsyncIterator[tuple[list[Entry], bool]]:
        """Yield the batches of new rows, and whether each must wait for all earlier batches.

        With `--again`, the first and the last row are sent alone, because `last_copy` uses them to
        detect whether that import started and completed.
        """
        entries = self._new_entries()
        if not self._copy:
            for batch in batches(entries):
                yield batch, False
            return
        for batch in batches(islice(entries, min(1, self.new_count - 1) if self.new_count else 0)):
            yield batch, True
        for batch in batches(islice(entries, max(0, self.new_count - 2))):
            yield batch, False
        for batch in batches(entries):
            yield batch, True

    def _outcomes(self) -> Iterator[Record | Skipped | Fault]:
        """Yield the rows to stage."""
        return self._table.read()

    def _document(self, entry: Entry) -> object:
        """Return the request that records a row."""
        return entry.as_new()

    def _sample(self, entry: Entry) -> NewTransaction:
        """Return a row as the preview shows it."""
        return entry.as_new()

    def _counts(self, error: CommandError | None) -> str:
        matches = self.matches
        counts = f"{self.new_count:,} new, {len(matches.known):,} known"
        if not self._is_compared:
            counts = unchecked(self.new_count)
        elif error is not None:
            undecided = len(matches.similar) + len(matches.conflicts)
            counts = counts.replace(" new", f" new ({undecided:,} possibly recorded)")
        return f"{counts}, {len(self.staging.skipped):,} skipped"

    def _new_entries(self) -> Iterator[Entry]:
        known, omitted = self.matches.known, self._table.unrecorded
        entries = (row.entry for row in self.staging.rows(self._copy) if row.row not in known)
        if omitted and not self._table.options.moves_money:
            return (entry.without(omitted) for entry in entries)
        return entries

    async def _choose_copy(self, ledger: LedgerClient, matches: Matches) -> None:
        """Select the set of row ids to use. Each completed `--again` import has its own set."""
        self._copy, is_complete = await last_copy(self.staging, partial(self._recorded, ledger))
        is_again = self._request.again and not self._request.rest
        if is_again and is_complete and (self._copy or matches.known or matches.similar):
            self._copy += 1
        if self._copy:
            for row in (row for row in self.staging if not row.has_own_id):
                matches.known.pop(row.row, None)
                matches.similar.pop(row.row, None)
            rows = (row for row in self.staging.rows(self._copy) if not row.has_own_id)
            matches.known |= await self._recorded(ledger, rows)

    async def _recorded(self, ledger: LedgerClient, rows: Iterable[StagedRow]) -> dict[int, Match]:
        """Return the rows whose ids are committed."""
        ids = {row.entry.id_bytes: row.row for row in rows}
        return {ids[one]: Match(one) for one in await committed(ledger, ids)}

    def _conflict_advice(self) -> str:
        return ". Correct the file, or pass `--similar skip` to keep the recorded version."

    def _resolve(self) -> None:
        """Apply `--similar` and `--rest` to the possible duplicates, or raise CommandError."""
        request, matches = self._request, self.matches
        is_undated = not self._table.is_dated and self._table.options.id_from is None
        weak = sorted(row for row, match in matches.similar.items() if match.is_weak)
        for row in (row for row in weak if row in self._table.new_rows):
            del matches.similar[row]
        weak = [row for row in weak if row in matches.similar]
        if weak and not (request.similar == "record" or request.again):
            faults = [
                Fault(row, f"has the id of {_recorded_as(matches.similar[row])}") for row in weak
            ]
            advice = f". The bank has changed an entry, or reused its id. {self._row_advice(weak)}"
            self._refuse_pairs(faults, ExitCode.ALREADY_THERE, advice)
        if request.similar == "skip" or (is_undated and request.rest and not matches.conflicts):
            doubtful = matches.similar | matches.conflicts
            notes = [(row, _recorded_as(doubtful[row])) for row in sorted(doubtful)]
            self._report.note_rows([] if is_undated else notes, "treating as known:")
            if doubtful and request.similar == "skip":
                self._report_omitted(doubtful)
            matches.known |= doubtful
        elif matches.conflicts:
            faults = [
                Fault(row, f"its id or reference is already used by {_recorded_as(match)}")
                for row, match in matches.conflicts.items()
            ]
            self._refuse_pairs(faults, ExitCode.REFUSED, self._conflict_advice())
        elif matches.similar and (is_undated or not (request.similar or request.again)):
            verb = "has no date and equals" if is_undated else "nearly matches"
            faults = [
                Fault(row, f"{verb} {_recorded_as(match)}")
                for row, match in matches.similar.items()
            ]
            skip, record = (
                ("--rest", "--again") if is_undated else ("--similar skip", "--similar record")
            )
            advice = (
                f". Pass `{skip}` if they are the same transactions, or `{record}` if they are new."
            )
            if getattr(self._table.options, "account", None) and not is_undated:
                advice += " To compare the file with the account, use `bitnexus reconcile`."
            if matches.is_unsplit:
                advice = (
                    f". Totals exclude those lines. Pass `{record}` to record the rows again "
                    f"with their amounts, or `{skip}` to record only the other rows."
                )
            refuse = self._report.refuse if is_undated else self._refuse_pairs
            refuse(faults, ExitCode.ALREADY_THERE, advice)

    def _row_advice(self, rows: list[int]) -> str:
        """Return the options that record or omit the rows that may be recorded already."""
        listed = ",".join(map(str, rows))
        skipped = shlex.quote(",".join(filter(None, [self._table.options.skip_rows, listed])))
        balances = self._table.balances
        if balances.is_running or balances.has_opening:  # The balances include the omitted rows.
            skipped += " --balance none"
            if self._table.needs_balances and balances.periods:
                skipped += f" --closing-balance {balances.periods[0].closing:f}"
        return f"`--new-rows {listed}` records these rows, and `--skip-rows {skipped}` omits them."

    def _report_omitted(self, rows: Container[int]) -> None:
        """Print the number and the sum of the rows that `--similar skip` omits."""
        omitted = Preview("row")
        for one in self.staging:
            if one.row in rows:
                omitted.add(one.row, self._sample(one.entry))
        text = f"--similar skip omits {counted(omitted.count, 'row')}"
        sums = omitted.sums()
        self._report.note(text if sums is None else f"{text} with a sum of {sums}")

    def _refuse_pairs(self, faults: list[Fault], code: ExitCode, advice: str) -> NoReturn:
        """List every possible duplicate with the values of its row, and raise CommandError."""
        details = dict(faults)
        pairs = [
            Fault(one.row, f"{details[one.row]}; the row has {self._row_text(one.entry)}")
            for one in self.staging
            if one.row in details
        ]
        self._report.refuse(pairs, code, advice, lists_all=True)

    def _row_text(self, entry: Entry) -> str:
        """Return a row's values in the form of `Match.description`."""
        return payload_text(entry.as_new().payload)


def _recorded_as(match: Match) -> str:
    return f"a recorded transaction: {match.description}".removesuffix(": ")


def _counting(
    outcomes: Iterator[Record | Skipped | Fault], move: Callable[[int], None]
) -> Iterator[Record | Skipped | Fault]:
    for count, outcome in enumerate(outcomes):
        if count % 1_000 == 0:
            move(count)
        yield outcome
