"""Reads events, statements, trial balances and PostgreSQL as applications do, and records the rows.

Holds can still expire after the clients have stopped, so every view names its last block.
`views.py` checks the rows.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, Coroutine, Iterable, Iterator, Sequence
from contextlib import aclosing
from random import Random
from typing import Any, Final

import psycopg
from msgspec.structs import replace
from psycopg.rows import dict_row

from bitnexus.cluster.chaos.checks.views import Fields, cell, net_postings
from bitnexus.cluster.chaos.clients.caller import record_internal_errors
from bitnexus.cluster.chaos.clients.evidence import raw_of
from bitnexus.cluster.chaos.fault_context import FaultContext
from bitnexus.cluster.chaos.history import View, ViewTable, digest
from bitnexus.cluster.chaos.journal import Journal
from bitnexus.consensus.block import RESERVED_KINDS
from bitnexus.node.client.errors import LedgerClientError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.account_types import Account, Posting, StatementRow, Transfer
from bitnexus.node.protocol.shapes import BlockDetail, FilteredBlock

type Event = BlockDetail | FilteredBlock

_STALL_S: Final = 60.0
"""The effective time within which the next view must arrive."""
_STALL_PER_OPERATION_S: Final = 0.002
"""An addition to `_STALL_S`, because one view can have a row for every operation of the run."""
_CLIENT_S: Final = 3_600.0
"""The client's timeout counts elapsed time, so it must not expire before `_STALL_S`."""
_FIRST_CLIENT: Final = 920_000
_LINE_BLOCKS: Final = 500
_PAGE_ROWS: Final = 500
_ACCOUNT: Final = "account version currency balance held available floor ceiling closed frozen"
_STATEMENT_ROW: Final = "index kind date version amount currency balance held status ended_by"
_TOTALS: Final = "opening_balance opening_held closing_balance closing_held"
_ENTRIES: Final = """
    SELECT block_index AS index, id, account, version, date, amount, currency, balance, held
    FROM bitnexus.entries
    WHERE id {} (SELECT id FROM bitnexus.decisions WHERE operation IN ('open', 'update'))
    ORDER BY block_index, position, account COLLATE "C"
"""
_TRANSFERS: Final = """
    SELECT block_index AS index, id, operation, date, status, reason, original,
        CASE WHEN reason IS NULL THEN postings END AS postings {}
    FROM bitnexus.transfers ORDER BY block_index, position
"""
_ACCOUNT_QUERIES: Final[dict[ViewTable, str]] = {
    "entries": _ENTRIES.format("NOT IN"),
    "updates": _ENTRIES.format("IN"),
    "transfers": _TRANSFERS.format(""),
    "accounts": """
        SELECT account, one.currency, one.balance, one.held, one.available, version, floor, closed
        FROM bitnexus.balances AS one JOIN bitnexus.accounts USING (account)
        ORDER BY account COLLATE "C"
    """,
}
_PAYMENT_QUERIES: Final[dict[ViewTable, str]] = {
    "transfers": _TRANSFERS.format(", remaining, ended_by"),
    "holds": "SELECT id, account, amount FROM bitnexus.open_holds ORDER BY id, account",
    "locks": """
        SELECT block_index AS index, id, through FROM bitnexus.period_locks
        ORDER BY block_index, position
    """,
}
_RECORD_QUERIES: Final[dict[ViewTable, str]] = {
    "records": """
        SELECT block_index AS index, id FROM bitnexus.transactions
        WHERE kind <> ALL (%(reserved)s) ORDER BY block_index, position
    """
}
_FORCE_QUERIES: Final[dict[ViewTable, str]] = {
    "transfers": _TRANSFERS.format(", remaining, ended_by, forced")
}
_QUERIES: Final = {1: _RECORD_QUERIES, 3: _ACCOUNT_QUERIES, 4: _PAYMENT_QUERIES, 5: _FORCE_QUERIES}
"""The queries that each schema version adds or replaces."""


async def read_views(context: FaultContext) -> None:
    """Record the views of all nodes, which must be at the same height, and of PostgreSQL."""
    site = context.site
    async with asyncio.TaskGroup() as group:
        for name in site.names:
            group.create_task(_report_failure(context, name, _NodeReader(context, name).read()))
        if site.dsn is not None:
            reading = _read_postgres(context.journal, site.dsn)
            group.create_task(_report_failure(context, "PostgreSQL", reading))


def record_events(journal: Journal, view: View, events: Sequence[Event]) -> None:
    """Record the events of the view's blocks. With `view.account`, record only its entries."""
    transfers = [one for event in events for one in event.transfers]
    entries = (row for one in transfers for row in _entry_rows(one))
    _record(journal, view, "entries", (e for e in entries if view.account in {"", e["account"]}))
    if view.account:
        return
    _record(journal, view, "transfers", map(_transfer_row, transfers))
    accounts = (one for event in events for one in event.accounts)
    _record(journal, view, "updates", (_pick(one, _ACCOUNT) for one in accounts))
    records: Iterator[Fields] = (
        {"index": event.index, "id": one.id, "content": digest(raw_of(one))}
        for event in events
        for one in event.transactions
        if one.kind not in RESERVED_KINDS
    )
    _record(journal, view, "records", records)
    if view.source == "events":
        locks = (one for event in events if isinstance(event, BlockDetail) for one in event.locks)
        _record(journal, view, "locks", (_pick(one, "index id through") for one in locks))


async def _report_failure(
    context: FaultContext, source: str, reading: Coroutine[None, None, None]
) -> None:
    """Run `reading`, and record a violation if it fails or stalls."""
    journal, task = context.journal, asyncio.create_task(reading, name=f"read {source}")
    views, limit_s = journal.views, _STALL_S + _STALL_PER_OPERATION_S * journal.operations
    try:
        while await context.until(lambda: task.done() or journal.views > views, limit_s):  # noqa: B023 - awaited within the iteration
            if task.done():
                task.result()
                return
            views = journal.views
        if not context.site.is_stopping:
            journal.breach(f"reading the books of {source} stalled for {limit_s:.1f} s")
    except (LedgerClientError, psycopg.Error) as error:
        journal.breach(f"the books of {source} cannot be read: {error}")
    finally:
        task.cancel()
        await asyncio.wait({task})


class _NodeReader:
    """Reads one node's whole books. The nodes share the events and the periods of statements."""

    def __init__(self, context: FaultContext, name: str) -> None:
        site = context.site
        self._journal, self._name = context.journal, name
        self._through = context.observer.highest_commit
        self._place, self._nodes = site.names.index(name), len(site.names)
        self._random = Random(f"{site.options.seed}/views of {name}")
        url = site.nodes[name].url
        self._ledger = LedgerClient([url], timeout_s=_CLIENT_S, attempt_timeout_s=_CLIENT_S)
        number = _FIRST_CLIENT + self._place
        record_internal_errors(
            self._ledger, number, self._journal.add, lambda: self._journal.now_us
        )

    async def read(self) -> None:
        async with self._ledger:
            await self._read_reports()
            blocks = self._through + 1
            start, end = (blocks * one // self._nodes for one in (self._place, self._place + 1))
            for first in range(start, end, _LINE_BLOCKS):
                await self._read_events(first, min(first + _LINE_BLOCKS, end) - 1)

    async def _read_reports(self) -> None:
        balances = View(source="trial balance", node=self._name, through=self._through)
        days: set[str] = set()
        for number, account in enumerate(await self._trial_balance(balances)):
            whole = replace(balances, source="statement", account=account.account, by="date")
            rows = await self._statement(whole, account, account.version)
            dates = [row.date for row in rows]
            days.update(dates)
            if rows and number % self._nodes == self._place:
                for day in sorted(set(dates)):
                    daily = replace(whole, since=day, until=day)
                    await self._statement(daily, account, dates.count(day))
                since, until = sorted(row.timestamp for row in self._random.choices(rows, k=2))
                period = replace(whole, by="time", since=since, until=until)
                await self._statement(period, account, len(rows))
        for day in sorted(days):
            await self._trial_balance(replace(balances, by="date", until=day))
        await self._trial_balance(replace(balances, through=self._random.randint(0, self._through)))

    async def _trial_balance(self, view: View) -> list[Account]:
        found = await self._ledger.trial_balance(
            at=view.until, at_index=view.through, by=view.by, page_size=5
        )
        _record(self._journal, view, "accounts", (_pick(one, _ACCOUNT) for one in found.accounts))
        return found.accounts

    async def _statement(self, view: View, account: Account, size: int) -> list[StatementRow]:
        """Read a statement of about `size` rows in several pages, whose totals must be equal."""
        rows: list[StatementRow] = []
        totals: list[Fields] = []
        async for page in self._ledger.statement(
            view.account,
            since=view.since,
            until=view.until,
            by=view.by,
            at_index=view.through,
            page_size=min(size // 3 + 1, _PAGE_ROWS),
        ):
            rows += page.rows
            if (amounts := _pick(page, _TOTALS)) not in totals:
                totals.append(amounts)
            if len(rows) > account.version:
                break  # the pages repeat rows, and may never end
        fields = (
            {"id": row.transfer, "forced": bool(row.forced)} | _pick(row, _STATEMENT_ROW)
            for row in rows
        )
        _record(self._journal, view, "statement", fields)
        _record(self._journal, view, "totals", totals)
        return rows

    async def _read_events(self, first: int, through: int) -> None:
        """Read blocks from the plain stream, and then from filtered streams."""
        view = View(source="events", node=self._name, first=first, through=through)
        events = await self._stream(view, self._ledger.events(first))
        for account, last in self._filters(events):
            view = replace(view, source="filtered events", account=account, through=last)
            await self._stream(view, self._ledger.filtered_events(first, user_prefix=account))

    def _filters(self, events: Sequence[Event]) -> Iterator[tuple[str, int]]:
        """Yield the empty prefix, and random accounts that together have every kind of transfer.

        Each comes with its last block, because a stream needs seconds to report skipped blocks.
        """
        last: dict[str, int] = {}
        kinds: defaultdict[str, set[str]] = defaultdict(set)
        for event in events:
            for transfer in event.transfers:
                for account in (str(row["account"]) for row in _entry_rows(transfer)):
                    last[account] = event.index
                    kinds[account].add(transfer.kind)
        if last:
            yield "", max(last.values())
        covered: set[str] = set()
        for account in self._random.sample(sorted(last), len(last)):
            if not kinds[account] <= covered:
                covered |= kinds[account]
                yield account, last[account]

    async def _stream(self, view: View, stream: AsyncGenerator[Event]) -> list[Event]:
        events = []
        async with aclosing(stream):
            async for event in stream:
                if event.index <= view.through:
                    events.append(event)
                if event.index >= view.through:
                    break
        record_events(self._journal, view, events)
        return events


async def _read_postgres(journal: Journal, dsn: str) -> None:
    """Record the documented tables and views from one snapshot."""
    async with await psycopg.AsyncConnection.connect(dsn, row_factory=dict_row) as connection:

        async def select(query: str) -> list[dict[str, Any]]:
            cursor = await connection.execute(query, {"reserved": list(RESERVED_KINDS)})
            return await cursor.fetchall()

        await connection.set_isolation_level(psycopg.IsolationLevel.REPEATABLE_READ)
        (schema,) = await select("SELECT max(version) FROM bitnexus.schema_version")
        (blocks,) = await select("SELECT count(*) FROM bitnexus.blocks")
        view = View(source="postgres", through=blocks["count"] - 1)
        queries: dict[ViewTable, str] = {}
        for version, added in _QUERIES.items():
            if version <= schema["max"]:
                queries |= added
        for table, query in queries.items():
            _record(journal, view, table, map(_postgres_row, await select(query)))


def _postgres_row(row: dict[str, Any]) -> Fields:
    for name in row.keys() & {"postings", "remaining"}:
        lines = row[name] or ()
        row[name] = net_postings((one["account"], one["amount"], one["currency"]) for one in lines)
    return row


def _transfer_row(transfer: Transfer) -> Fields:
    original = transfer.original_after or None
    return _pick(transfer, "index id kind date status reason original") | {
        "forced": bool(transfer.forced),
        "postings": None if transfer.reason else _net(transfer.postings),
        "remaining": _net(transfer.remaining),
        "released": _net(transfer.released or ()),
        "original_status": original and original.status,
        "original_remaining": original and _net(original.remaining),
    }


def _entry_rows(transfer: Transfer) -> Iterator[Fields]:
    """Yield the amounts of each account that a transfer has changed."""
    postings = *transfer.postings, *(transfer.released or ())
    states = {(one.account, one.balance, one.held) for one in postings if one.balance is not None}
    for account, balance, held in sorted(states):
        yield {"id": transfer.id, "account": account, "balance": balance, "held": held}


def _net(postings: Iterable[Posting]) -> str:
    return net_postings((one.account, one.amount, one.currency) for one in postings)


def _pick(result: object, names: str) -> Fields:
    return {name: getattr(result, name) for name in names.split()}


def _record(journal: Journal, view: View, table: ViewTable, rows: Iterable[Fields]) -> None:
    found = list(rows)
    cells = tuple(tuple(map(cell, row.values())) for row in found)
    journal.add(replace(view, table=table, columns=tuple(found[0]) if found else (), rows=cells))
