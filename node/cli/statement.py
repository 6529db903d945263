"""`bitnexus statement`, `totals` and `users`.

A statement of a user's records is CSV with a byte-order mark, which Excel needs to detect UTF-8.
Text that a spreadsheet would evaluate as a formula is prefixed with an apostrophe.
"""

from __future__ import annotations

import csv
import io
import re
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, BinaryIO, Final

import msgspec
import typer

from bitnexus.node.account_types import encode_exact
from bitnexus.node.amounts import amount_of
from bitnexus.node.cli.accounts import ProofOption, save_proof
from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.ledger import has_account
from bitnexus.node.cli.node_options import (
    ClientOptions,
    FilterOptions,
    with_options,
)
from bitnexus.node.cli.output import (
    TextTable,
    counted,
    one_line,
    print_line,
    print_note,
    print_table,
    write_json,
)
from bitnexus.node.printable import printable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Sequence

    from bitnexus.node.account_types import Entry
    from bitnexus.node.api.shapes import HistoryItem
    from bitnexus.node.client.ledger import LedgerClient

_PAGE_ROWS: Final = 1_000
_BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"
_SECONDS_END: Final = len("2026-12-20T14:30:00")
COLUMNS: Final = ("time_utc", "kind", "amount", "currency", "details", "id", "block")
_ENTRY_COLUMNS: Final = (
    *("date", "kind", "amount", "balance", "held", "currency"),
    *("counterparties", "memo", "reference", "transfer"),
)
_FORMULA: Final = re.compile(r"(^|[;\t\r\n])(?= *[=+\-@\t\r\uff1d\uff0b\uff0d\uff20])")
"""Matches the start of a formula, also after `;` or a tab, and with full-width signs."""


@with_options(timeout=30.0)
def statement(
    name: Annotated[str, typer.Argument(help="The account's name, or the user id.")],
    *,
    selected: FilterOptions,
    of_account: Annotated[
        bool | None,
        typer.Option(
            "--account/--records",
            help="List the account's entries, or the user's records. (default: the account, unless"
            " a user with this name has records)",
            show_default=False,
        ),
    ] = None,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="A new file to write. (default: standard output)"),
    ] = None,
    proof: ProofOption = None,
    nodes: ClientOptions,
) -> None:
    """Show an account's entries with running balances, or write a user's records as CSV.

    Both start with the oldest. --json writes JSON Lines instead. `bitnexus submit --file` can
    import those of a user's records. --proof proves that an account's statement is complete.
    """
    if proof is not None:
        if of_account is False or selected.kind is not None or output is not None:
            detail = "--proof cannot be combined with --records, --kind or --output"
            raise CommandError(detail, ExitCode.USAGE)
        proved = nodes.call(
            lambda ledger: ledger.statement_proof(name, since=selected.first, until=selected.last)
        )
        save_proof(proved, proof, as_json=nodes.as_json)
        return

    async def work(ledger: LedgerClient) -> str:
        if await _means_account(ledger, name) if of_account is None else of_account:
            count = await _write_entries(ledger, name, selected, output, as_json=nodes.as_json)
            return f"{count:,} {'entry' if count == 1 else 'entries'}"
        count = await _write_records(ledger, name, selected, output, as_json=nodes.as_json)
        return counted(count, "transaction")

    written = nodes.call(work)
    if output is not None and not nodes.as_json:
        print_line(f"wrote {written} of {name} to {output}")


async def _means_account(ledger: LedgerClient, name: str) -> bool:
    """Return whether `name` is only an account, so that opening one changes no user's statement."""
    if not await has_account(ledger, name, "linearizable"):
        return False
    if (await ledger.history_page(name, limit=1)).transactions:
        print_note(f"{name} is also an account. To list its transfers instead, pass --account")
        return False
    return True


async def _write_entries(
    ledger: LedgerClient,
    account: str,
    selected: FilterOptions,
    output: Path | None,
    *,
    as_json: bool,
) -> int:
    """Write an account's entries as a table or as JSON Lines, and return their number."""
    count = 0

    async def entries() -> AsyncIterator[Entry]:
        nonlocal count
        async for entry in ledger.entries(
            account,
            since=selected.first,
            until=selected.last,
            newest_first=False,
            page_size=_PAGE_ROWS,
        ):
            if selected.kind in {None, entry.kind}:
                count += 1
                yield entry

    table = TextTable(_ENTRY_COLUMNS, right="amount balance held", to_file=output is not None)
    with _opened(output) as stream:
        if as_json:
            async for entry in entries():
                stream.write(encode_exact(entry) + b"\n")
            return count
        async for lines in table.stream(_entry_row(entry) async for entry in entries()):
            stream.write("".join(f"{line}\n" for line in lines).encode())
        if not count:
            stream.write(f"{printable(account)} has no matching entries\n".encode())
    return count


def _entry_row(entry: Entry) -> tuple[str, ...]:
    amounts = (f"{entry.amount:f}", f"{entry.balance:f}", f"{entry.held:f}", entry.currency)
    texts = (", ".join(entry.counterparties), entry.memo, entry.reference, entry.transfer)
    return (entry.date, entry.kind, *amounts, *(text or "" for text in texts))


async def _write_records(
    ledger: LedgerClient, user: str, selected: FilterOptions, output: Path | None, *, as_json: bool
) -> int:
    """Write a user's records as CSV or as JSON Lines, and return their number."""
    count, after = 0, None
    with ExitStack() as opened:
        stream: BinaryIO | None = None
        while stream is None or after is not None:
            page = await ledger.history_page(
                user,
                limit=_PAGE_ROWS,
                after=after,
                order="asc",
                since=selected.first,
                until=selected.last,
                kind=selected.kind,
            )
            if stream is None:  # create the file only after the first response
                stream = opened.enter_context(_opened(output))
                stream.write(b"" if as_json else _BYTE_ORDER_MARK + _csv_line(COLUMNS))
            for item in page.transactions:
                stream.write(
                    msgspec.json.encode(item) + b"\n" if as_json else _csv_line(cells_of(item))
                )
            count, after = count + len(page.transactions), page.next
    return count


@with_options(timeout=30.0)
def totals(
    user: Annotated[str, typer.Argument(help="The user id.")],
    *,
    selected: FilterOptions,
    nodes: ClientOptions,
) -> None:
    """Show the exact totals of a user's amounts by kind and currency."""
    found = nodes.call(
        lambda ledger: ledger.totals(
            user, since=selected.first, until=selected.last, kind=selected.kind
        )
    )
    if nodes.as_json:
        write_json(found)
        return
    if not (found.totals or found.without_amount):
        print_line(f"{user} has no {selected.such}transactions")
        return
    if found.totals:
        rows = [
            # A missing currency is shown as a dash, and an empty one as "".
            (
                one.kind,
                "-" if one.currency is None else one.currency or '""',
                one.amount,
                str(one.transactions),
            )
            for one in found.totals
        ]
        headers = ("kind", "currency", "amount", "transactions")
        print_table(headers, rows, right="amount transactions")
    rest = "all transactions are included"
    if found.without_amount:
        rest = (
            f"not included: {counted(found.without_amount, 'transaction')} without an exact amount"
        )
    print_line(f"{rest}, through block {found.read_index}")


@with_options(timeout=30.0)
def users(
    prefix: Annotated[str, typer.Argument(help="List only user ids with this prefix.")] = "",
    *,
    nodes: ClientOptions,
) -> None:
    """List the user ids, one per line. --json prints one object per line."""

    async def work(ledger: LedgerClient) -> None:
        async for name in ledger.users(prefix, page_size=_PAGE_ROWS):
            if nodes.as_json:
                write_json({"user_id": name})
            else:
                print_line(name)

    nodes.call(work)


def cells_of(item: HistoryItem) -> tuple[str, ...]:
    """Return the CSV cells of a transaction, with formulas escaped."""
    payload = item.payload
    amount = amount_of(payload)
    if amount is not None:
        read = "amount" if amount_of({"amount": payload.get("amount")}) else "amount_cents"
        payload = {name: value for name, value in payload.items() if name not in {read, "currency"}}
    return (
        item.timestamp[:_SECONDS_END].replace("T", " "),
        as_text(item.kind),
        "" if amount is None else f"{amount.value:f}",
        "" if amount is None else as_text(amount.currency or ""),
        "" if payload == {} else as_text(one_line(payload)),
        item.id,
        str(item.index),
    )


def as_text(cell: str) -> str:
    """Prefix with an apostrophe anything that a spreadsheet would evaluate as a formula."""
    return _FORMULA.sub(r"\1'", cell)


@contextmanager
def _opened(output: Path | None) -> Iterator[BinaryIO]:
    """Open stdout or a new file. The file is removed if writing fails."""
    if output is None:
        sys.stdout.flush()
        yield sys.stdout.buffer
        sys.stdout.buffer.flush()
        return
    try:
        with output.open("xb") as stream:
            try:
                yield stream
            except BaseException:
                output.unlink()
                raise
    except FileExistsError as error:
        raise CommandError(f"{output} already exists", ExitCode.ALREADY_THERE) from error
    except OSError as error:
        raise CommandError(f"{output}: {error.strerror}", ExitCode.INPUT) from error


def _csv_line(cells: Sequence[str]) -> bytes:
    line = io.StringIO()
    csv.writer(line).writerow(cells)
    return line.getvalue().encode()
