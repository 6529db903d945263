"""`bitnexus statement`, `totals` and `users`.

A statement is CSV with a byte-order mark, which Excel needs to detect UTF-8. Text that a
spreadsheet would evaluate as a formula is prefixed with an apostrophe.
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

from bitnexus.node.amounts import amount_of
from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.node_options import (
    ClientOptions,
    FilterOptions,
    with_options,
)
from bitnexus.node.cli.output import counted, one_line, print_line, print_table, write_json

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from bitnexus.node.api.shapes import HistoryItem
    from bitnexus.node.client.ledger import LedgerClient

_PAGE_ROWS: Final = 1_000
_BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"
_SECONDS_END: Final = len("2026-12-20T14:30:00")
COLUMNS: Final = ("time_utc", "kind", "amount", "currency", "details", "id", "block")
_FORMULA: Final = re.compile(r"(^|[;\t\r\n])(?= *[=+\-@\t\r\uff1d\uff0b\uff0d\uff20])")
"""Matches the start of a formula, also after `;` or a tab, and with full-width signs."""


@with_options(timeout=30.0)
def statement(
    user: Annotated[str, typer.Argument(help="The user id.")],
    *,
    selected: FilterOptions,
    output: Annotated[
        Path | None,
        typer.Option("--output", "-o", help="A new file to write. (default: standard output)"),
    ] = None,
    nodes: ClientOptions,
) -> None:
    """Write a user's transactions as CSV for a spreadsheet, oldest first.

    --json writes JSON Lines instead, which `bitnexus submit --file` can import.
    """

    async def work(ledger: LedgerClient) -> int:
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
                    stream.write(b"" if nodes.as_json else _BYTE_ORDER_MARK + _csv_line(COLUMNS))
                for item in page.transactions:
                    stream.write(
                        msgspec.json.encode(item) + b"\n"
                        if nodes.as_json
                        else _csv_line(cells_of(item))
                    )
                count, after = count + len(page.transactions), page.next
        return count

    count = nodes.call(work)
    if output is not None and not nodes.as_json:
        print_line(f"wrote {counted(count, 'transaction')} of {user} to {output}")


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
