"""Reads from the books everything that a member attests in one page of a short statement proof."""

from contextlib import AbstractAsyncContextManager

from msgspec.structs import replace

from bitnexus.node.books.account_reads import AccountReader, EntryQuery
from bitnexus.node.books.booking_dates import EntryKey
from bitnexus.node.books.statements import moment_before
from bitnexus.node.proofs.make import DatedPeriod, StatementQuery
from bitnexus.node.proofs.period_note import Cursor, DatedEntry, PeriodPage
from bitnexus.node.protocol.account_types import Account, Entry
from bitnexus.node.protocol.amounts import EXACT
from bitnexus.node.protocol.input.times import parse_moment
from bitnexus.storage.dates.index import LAST_DAY
from bitnexus.storage.index.recent import Place


async def dated_period(
    books: AccountReader,
    query: StatementQuery,
    first: str | None,
    last: str | None,
    scan_slot: AbstractAsyncContextManager[None] | None = None,
) -> DatedPeriod:
    """Return a period with the lock in force, and any lock after which the period changed."""
    index = query.size - 1
    locks, _ = await books.locks(index, before=None, limit=1, scope=())
    if not locks:
        return DatedPeriod(first, last)
    lock = next((Place(one.index, one.position) for one in locks if one.through), None)
    end = last or LAST_DAY
    start = end if query.balance_only else first or ""
    first_lock = await books.dates.overridden_lock(query.account, start, end, index, scan_slot)
    return DatedPeriod(first, last, lock, first_lock)


async def read_period(
    books: AccountReader, query: StatementQuery, after: Cursor | None, limit: int
) -> PeriodPage | None:
    """Return a period's figures and up to `limit` transfers, or None for an unknown account."""
    assert query.dates is not None, "a short proof selects by booking date"
    name, index = query.account, query.size - 1
    if (newest := await books.decisions.state(name, index)) is None:
        return None

    def units(one: Account | Entry | None) -> tuple[int, int]:
        assert one is not None, "the account exists at this block"
        decimals = newest.decimals
        return int(one.balance.scaleb(decimals, EXACT)), int(one.held.scaleb(decimals, EXACT))

    async def collect(entry: Entry, *_: object) -> None:
        if entry.transfer is not None:
            cursor = Cursor(entry.date, entry.index, entry.position)
            entries.append(DatedEntry(cursor, entry.version, *units(entry)))

    opening = closing = units(await books.account(name, index=index, day=query.dates.last))
    entries: list[DatedEntry] = []
    end = None
    if not query.balance_only:
        first, last = (parse_moment(day) if day else None for day in query.dates[:2])
        before = moment_before(first)
        opening = (
            units(await books.account(name, index=index, day=before.day)) if before else (0, 0)
        )
        start = after and EntryKey(after.date, Place(after.block, after.position))
        wanted = EntryQuery(name, index, limit, newest_first=False, by_date=True, after=start)
        _, end = await books.entries(replace(wanted, first=first, last=last), collect)
    return PeriodPage(
        newest=newest,
        extremes=await books.dates.recorded_extremes(name, index),
        opening=opening,
        closing=closing,
        entries=entries,
        after=after,
        next=end and Cursor(end.date, *end.place),
    )
