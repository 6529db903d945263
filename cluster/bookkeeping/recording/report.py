"""Prints the validation errors and the preview of an import, for both JSON files and tables."""

import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NoReturn

from bitnexus.cluster.bookkeeping.imports.entries import Fault
from bitnexus.cluster.bookkeeping.imports.entries import ImportEntry as Entry
from bitnexus.cluster.bookkeeping.imports.errors import TableError
from bitnexus.cluster.bookkeeping.imports.lookups import Rights
from bitnexus.cluster.bookkeeping.imports.preview import Preview
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.output import counted, print_line, write_json
from bitnexus.node.system.files.text import TextFileError
from bitnexus.node.system.printable import printable

SHOWN_FAULTS: Final = 20


@contextmanager
def reading(file: Path) -> Iterator[None]:
    """Convert the errors of the file readers to CommandError."""
    try:
        yield
    except (TableError, TextFileError) as error:
        raise CommandError(f"{file}: {error}", ExitCode.INPUT) from error


@dataclass(slots=True)
class Summary:
    """The outcome of an import. `codes` contains the exit codes of the failures."""

    recorded: int = 0
    before: int = 0
    """How many of the recorded transactions were committed before this run."""
    refused: int = 0
    unsent: int = 0
    known: int = 0
    """How many table rows were not sent because they are already recorded."""
    skipped: int = 0
    first_index: int | None = None
    last_index: int | None = None
    codes: set[ExitCode] = field(default_factory=set)

    def count(self, index: int, known_index: int = -1, number: int = 1) -> None:
        """Count `number` transactions that are recorded in block `index`."""
        self.recorded += number
        self.before += number * (index <= known_index)
        self.first_index = min(index, self.first_index or index)
        self.last_index = max(index, self.last_index or 0)

    def __str__(self) -> str:
        text = f"{self.recorded:,} recorded"
        if self.first_index is not None:
            is_one = self.first_index == self.last_index
            text += " in block " if is_one else f" in blocks {self.first_index} to "
            text += str(self.last_index)
        if self.before:
            share = "all" if self.before == self.recorded else f"{self.before:,}"
            text += f", {share} of them previously"
        if self.refused:
            text += f", {self.refused:,} without a receipt"
        if self.unsent:
            text += f", {self.unsent:,} not sent"
        if self.known:
            text += f", {self.known:,} known"
        if self.skipped:
            text += f", {self.skipped:,} skipped"
        return text


class ImportReport:
    """The output of one import. With --json, human-readable text goes to stderr."""

    def __init__(self, file: Path, unit: str, *, as_json: bool, is_shared: bool = False) -> None:
        """`unit` is `row` or `line`.

        A shared report serves several readings of one file. It lists no validation errors, and
        prints each note once.
        """
        self.file = file
        self._unit = unit
        self.as_json = as_json
        self._is_shared = is_shared
        self._noted: set[str] = set()

    def note(self, text: str) -> None:
        """Print a human-readable line, with or without --json."""
        if self._is_shared:
            if text in self._noted:
                return
            self._noted.add(text)
        if self.as_json:
            sys.stderr.write(f"{printable(text)}\n")
        else:
            print_line(text)

    def note_rows(self, notes: list[tuple[int, str]], verb: str) -> None:
        """Print a note for each of the given rows, up to a limit."""
        for number, text in notes[:SHOWN_FAULTS]:
            self.note(f"{verb} {self._unit} {number}: {text}")
        if len(notes) > SHOWN_FAULTS:
            self.note(f"{verb} {len(notes) - SHOWN_FAULTS:,} more")

    def refuse(
        self, faults: list[Fault], code: ExitCode, advice: str = "", *, lists_all: bool = False
    ) -> NoReturn:
        """List the first validation errors, or all of them, and raise CommandError."""
        shown = sorted(faults)[: None if lists_all else SHOWN_FAULTS]
        for fault in () if self._is_shared else shown:
            if self.as_json:
                write_json({"line": fault.line, "error": fault.detail, "exit_code": int(code)})
            elif len(faults) > 1:
                print_line(f"{self._unit} {fault.line}: {fault.detail}")
        parts = [f"{self.file}: {self._unit} {shown[0].line}: {shown[0].detail}"]
        if len(faults) > 1:
            count = f"more than {len(shown)}" if len(faults) > len(shown) else len(faults)
            parts.append(f"{count} {self._unit}s are affected")
        raise CommandError("; ".join([*parts, "nothing was recorded"]) + advice, code)

    def check_rights(self, rights: Rights, entries: Iterable[Entry]) -> None:
        """Raise CommandError if the token may not record all entries."""
        if "record" not in rights.may:
            detail = "the token needs the right to record; nothing was recorded"
            raise CommandError(f"{self.file}: {detail}", ExitCode.NOT_ALLOWED)
        faults = [
            Fault(entry.line, f"the token is not scoped to the user {entry.user_id!r}")
            for entry in (entries if rights.users else ())
            if not rights.allows(entry.user_id)
        ]
        if faults:
            self.refuse(faults, ExitCode.NOT_ALLOWED)

    def show_preview(self, preview: Preview, counts: str) -> None:
        """Print the sample, the counts, the period and the sums."""
        for line in preview.sample():
            print_line(line)
        print_line(f"{self._unit}s: {counts}")
        for name, value in (("period", preview.period()), ("sum", preview.sums())):
            if value is not None:
                print_line(f"{name}: {value}")


def lists_rows(error: CommandError | None) -> bool:
    """Return whether a dry run prints its rows as JSON. They do not need a reachable node."""
    return error is None or error.exit_code is ExitCode.UNREACHABLE


def unchecked(count: int) -> str:
    """Return the counts of a preview that could not be compared with the ledger."""
    return f"{counted(count, 'transaction')}, not compared with the ledger"
