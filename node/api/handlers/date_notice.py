"""Warns a client that selects days by recording time if the booking dates give other figures.

If the date index is behind, the comparison scans the account. It has a time limit, so that it
cannot make a cheap request fail. The next request continues the scan.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from msgspec import UNSET, UnsetType

from bitnexus.node.api.handlers.reads import slot
from bitnexus.node.books.statements import moment_before

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bitnexus.node.api.handlers.context import ApiContext, ApiRequest
    from bitnexus.node.books.account_reads import AccountReader
    from bitnexus.node.protocol.input.times import Moment

ADVICE: Final = "To select by booking date, pass by=date, or --by date on the command line"
_MAY_DIFFER: Final = "The figures by booking date may differ"
UNCHECKED: Final = f"{_MAY_DIFFER}. {ADVICE}"
LIMIT_S = 0.25
_TIMEOUT_SHARE: Final = 0.1


async def date_notice(
    api: ApiContext,
    request: ApiRequest,
    names: Sequence[str],
    period: tuple[Moment | None, Moment | None],
    index: int,
) -> str | UnsetType:
    """Compare accounts at each end of a period that is a day, as of block `index`."""
    ends = [end for end in (moment_before(period[0]), period[1]) if end and end.day]
    if not ends or request.query.choice("by") == "date":
        return UNSET
    limit_s = min(LIMIT_S, request.query.integer("timeout_ms") / 1000 * _TIMEOUT_SHARE)
    try:
        async with asyncio.timeout(limit_s), slot(api.scans, request):
            for end in reversed(ends):
                if difference := await _difference(api.node.books, names, end, index):
                    return f"{difference}. {ADVICE}"
    except TimeoutError:
        return UNCHECKED
    return UNSET


async def _difference(
    books: AccountReader, names: Sequence[str], end: Moment, index: int
) -> str | None:
    """Describe the first account whose amounts at the end of a day depend on the selection."""
    earlier, _ = await books.pin(index, end, by_date=False)
    accounts, count = await books.accounts(names, index=earlier)
    recorded = {one.account: (one.balance, one.held) for one in accounts}
    booked, count = await books.accounts(names[:count], index=index, day=end.day)
    for one in booked:
        if (one.balance, one.held) != recorded.get(one.account, (0, 0)):
            subject = f" of {one.account!r}" * (len(names) > 1)
            amounts = f"{one.balance:f} {one.currency}" + f" ({one.held:f} held)" * bool(one.held)
            return f"By booking date, the balance{subject} at the end of {end.day} is {amounts}"
    return None if count == len(names) else _MAY_DIFFER
