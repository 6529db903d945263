"""`bitnexus trial-balance`."""

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer

from bitnexus.cluster.bookkeeping.reports import tables
from bitnexus.cluster.bookkeeping.reports.groups import (
    Group,
    groups_of,
    sums_by_currency,
    totals_at,
)
from bitnexus.cluster.cli.accounts.accounts import MatchOption, PastOptions
from bitnexus.cluster.cli.accounts.statement import (
    SUFFIXES,
    OutputOption,
    check_days,
    new_output,
    write_file,
)
from bitnexus.cluster.cli.node_options import ClientOptions, with_options
from bitnexus.cluster.errors import CommandError, ExitCode, exit_on
from bitnexus.cluster.output import counted, print_line, print_table, warn, write_json
from bitnexus.node.protocol.input.account_patterns import AccountPattern
from bitnexus.node.protocol.tree_types import TreePage
lazy from bitnexus.node.client.ledger import LedgerClient

_PERIOD_FIELDS: Final = ("opening", "money_in", "money_out", "balance")


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportOptions(PastOptions):
    """The options that select the accounts and the period, and the form of the report."""

    first: Annotated[
        str | None,
        typer.Option("--from", metavar="DAY", help="Add the money in and out from this day on."),
    ] = None
    match: MatchOption = None
    depth: Annotated[
        int | None, typer.Option(metavar="N", min=1, help="Show only N levels of the names.")
    ] = None
    output: OutputOption = None
    is_mirrored: Annotated[
        bool | None,
        typer.Option(
            "--mirrored/--not-mirrored",
            help="Required for totals. Pass --mirrored if a deposit lowers your bank account's "
            "balance, and --not-mirrored if a deposit raises it, as in imported statements.",
            show_default=False,
        ),
    ] = None


@with_options(timeout=30.0)
def trial_balance(
    prefix: Annotated[str, typer.Argument(help="Include only accounts with this prefix.")] = "",
    *,
    wanted: ReportOptions,
    nodes: ClientOptions,
) -> None:
    """Show all balances, grouped by the :-separated parts of the names, and their sums.

    --output writes one row per account to a .csv or .xlsx file. With --depth, it writes each
    group's debit and credit for a general ledger instead. See docs/books/reports.md#close-a-month.
    """
    _check_signs(wanted)
    if prefix or wanted.match is not None:
        nodes.call(lambda ledger: _require_accounts(ledger, prefix, wanted.match))
    if wanted.first is None and wanted.output is None:
        _print_balances(prefix, wanted, nodes)
    elif wanted.basis != "date":
        detail = "--from and --output select by booking date. Pass days, and omit --by time"
        raise CommandError(detail, ExitCode.USAGE)
    elif (output := wanted.output) is None:
        nodes.call(lambda ledger: _print_period(ledger, prefix, wanted, as_json=nodes.as_json))
    elif output.suffix.lower() not in SUFFIXES or nodes.as_json:
        detail = "--output needs a name that ends with .csv or .xlsx, and no --json"
        raise CommandError(detail, ExitCode.USAGE)
    elif depth := wanted.depth:
        nodes.call(lambda ledger: _write_totals(ledger, prefix, wanted, depth, output))
    else:
        nodes.call(lambda ledger: _write(ledger, prefix, wanted, output))


def _check_signs(wanted: ReportOptions) -> None:
    """Require the direction of the signs for totals, because the books do not show it."""
    has_totals = bool(wanted.depth and wanted.output)
    if has_totals and wanted.is_mirrored is None:
        detail = (
            "totals need --mirrored if a deposit lowers the balance of your bank account in the "
            "ledger, or --not-mirrored if a deposit raises it, as in imported bank statements"
        )
        raise CommandError(detail, ExitCode.USAGE)
    if not has_totals and wanted.is_mirrored is not None:
        detail = "--mirrored and --not-mirrored need --depth and --output"
        raise CommandError(detail, ExitCode.USAGE)


async def _require_accounts(ledger: LedgerClient, prefix: str, match: str | None) -> None:
    """Raise CommandError if no account matches, because a typo would yield an empty report."""
    with exit_on(ValueError, code=ExitCode.USAGE, prefix="--match: "):
        AccountPattern.parse(match)
    page = await ledger.accounts_page(prefix, match=match, limit=1)
    while not page.accounts and page.next is not None:
        page = await ledger.accounts_page(prefix, match=match, limit=1, after=page.next)
    if not page.accounts:
        selection = " and ".join(repr(text) for text in (prefix, match) if text)
        raise CommandError(f"no account matches {selection}", ExitCode.NOT_FOUND)


def _print_balances(prefix: str, wanted: ReportOptions, nodes: ClientOptions) -> None:
    found = nodes.call(
        lambda ledger: ledger.trial_balance(
            prefix=prefix,
            match=wanted.match,
            at=wanted.at,
            at_index=wanted.at_index,
            by=wanted.basis,
        )
    )
    accounts = [Group(one.account, one.currency, one.balance) for one in found.accounts]
    if nodes.as_json:
        write_json(msgspec.structs.asdict(found) | {"groups": groups_of(accounts, wanted.depth)})
        return
    _print_tree(accounts, ("balance",), wanted.depth)
    print_line(_summary(len(accounts), found.read_index, wanted, is_locked=found.locked))


async def _print_period(
    ledger: LedgerClient, prefix: str, wanted: ReportOptions, *, as_json: bool
) -> None:
    accounts = []
    async for page in _pages(ledger, prefix, wanted):
        accounts += _accounts_of(page)
    if as_json:
        head = {name: getattr(page, name) for name in ("read_index", "locked", "locked_through")}
        groups, sums = groups_of(accounts, wanted.depth), sums_by_currency(accounts)
        write_json({"groups": groups, "sums": sums, **head})
        return
    _print_tree(accounts, _PERIOD_FIELDS, wanted.depth)
    print_line(_summary(len(accounts), page.read_index, wanted, is_locked=page.locked))


async def _write(ledger: LedgerClient, prefix: str, wanted: ReportOptions, output: Path) -> None:
    pages = _pages(ledger, prefix, wanted)
    head, count = await anext(pages), 0  # create the file only after the first response

    async def rows() -> AsyncIterator[Sequence[tables.Cell]]:
        nonlocal count
        page: TreePage | None = head
        while page is not None:
            for account in _accounts_of(page):
                count += 1
                yield tables.trial_balance_cells(account, page, wanted.first, wanted.at)
            page = await anext(pages, None)

    form = SUFFIXES[output.suffix.lower()]
    with new_output(output) as stream:
        await write_file(stream, tables.TRIAL_BALANCE_COLUMNS, rows(), form, "Trial balance")
    print_line(
        f"wrote {_summary(count, head.read_index, wanted, is_locked=head.locked)}, to {output}"
    )


async def _write_totals(
    ledger: LedgerClient, prefix: str, wanted: ReportOptions, depth: int, output: Path
) -> None:
    subtotals, count = [], 0
    async for page in _pages(ledger, prefix, wanted):
        subtotals += totals_at(_accounts_of(page), depth)
        count += len(page.rows)
    totals, is_mirrored = totals_at(subtotals, depth), bool(wanted.is_mirrored)
    period = tables.period_cells(page, wanted.first, wanted.at)

    async def rows() -> AsyncIterator[Sequence[tables.Cell]]:
        for one in totals:
            amounts = tables.accounting_amounts(one, is_mirrored=is_mirrored)
            yield one.name, one.currency, *amounts, *period

    form = SUFFIXES[output.suffix.lower()]
    with new_output(output) as stream:
        await write_file(stream, tables.TOTALS_COLUMNS, rows(), form, "Totals")
    summary = _summary(count, page.read_index, wanted, is_locked=page.locked)
    print_line(f"wrote {counted(len(totals), 'total')} of {summary}, to {output}")
    print_line(f"a debit is money that {'left' if is_mirrored else 'entered'} an account")
    for one in sums_by_currency(totals):
        _, debit, credit, net, closing = tables.accounting_amounts(one, is_mirrored=is_mirrored)
        print_line(f"{one.currency}: debit {debit:f}, credit {credit:f}")
        if net or closing:
            warn(
                f"the totals in {one.currency} do not balance, because the prefix, --match or the "
                "token's scope excludes accounts"
            )


async def _pages(
    ledger: LedgerClient, prefix: str, wanted: ReportOptions
) -> AsyncIterator[TreePage]:
    pattern = AccountPattern.parse(wanted.match)
    _check_period(wanted)
    async for page in ledger.account_tree(
        pattern.narrow(prefix),
        since=wanted.first or "0001-01-01",
        until=wanted.at,
        at_index=wanted.at_index,
        flat=True,
    ):
        rows = [row for row in page.rows if pattern.matches(row.name)]
        yield msgspec.structs.replace(page, rows=rows)


def _check_period(wanted: ReportOptions) -> None:
    check_days({"--from": wanted.first, "--at": wanted.at})
    if wanted.first and wanted.at and wanted.at < wanted.first:
        raise CommandError("--at is before --from", ExitCode.USAGE)


def _accounts_of(page: TreePage) -> list[Group]:
    return [
        Group(row.name, one.currency, one.balance, one.opening, one.money_in, one.money_out)
        for row in page.rows
        for one in row.sums
    ]


def _print_tree(accounts: Sequence[Group], fields: Sequence[str], depth: int | None) -> None:
    def row(label: str, one: Group) -> tuple[str, ...]:
        return (label, *(f"{getattr(one, name):f}" for name in fields), one.currency)

    rows = []
    for one in groups_of(accounts, depth):
        label = "  " * one.name.count(":") + one.name
        rows += [row(label, one), *([row(f"  {label} (own)", one.own)] if one.own else [])]
    if rows:
        headers = ("account", *(name.removeprefix("money_") for name in fields), "currency")
        sums = [row("sum", one) for one in sums_by_currency(accounts)]
        print_table(headers, [*rows, ("",) * len(headers), *sums], right="opening in out balance")


def _summary(count: int, index: int, wanted: ReportOptions, *, is_locked: bool) -> str:
    period = f" from {wanted.first}" * bool(wanted.first)
    period += f" through {wanted.at}" * bool(wanted.at)
    if period:
        period = f", {'booked' if wanted.basis == 'date' else 'recorded'}{period}"
    return f"{counted(count, 'account')} as of block {index}{period}{', locked' * is_locked}"
