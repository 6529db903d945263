"""The journal tags that show who recorded a transfer, and when."""

from __future__ import annotations

import datetime as dt
from bisect import bisect_left
from itertools import accumulate
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bitnexus.cluster.bookkeeping.reports.authors import Authors
    from bitnexus.node.protocol.account_types import PeriodLock, StatementRow


class AuditTrail:
    """Describes transfers from the chain's data, and from logs if the chain has no author."""

    def __init__(self, locks: Iterable[PeriodLock], logged: Authors) -> None:
        ordered = sorted(((one.index, one.position), one.through or "") for one in locks)
        self._lock_places = [place for place, _ in ordered]
        self._ever_locked = list(accumulate((day for _, day in ordered), max, initial=""))
        """The latest day that the first n locks covered, even if a later lock reopened it."""
        self._logged = logged

    def tags(self, row: StatementRow) -> list[tuple[str, str]]:
        """Return the tags of a transfer in a statement whose time zone is UTC."""
        tags = [("recorded", row.recorded)]
        if (days := (recording_day(row) - row.booking_date).days) > 0:
            tags.append(("backdated", str(days)))
        locked = self._ever_locked[bisect_left(self._lock_places, (row.index, row.position))]
        if row.date <= locked:
            tags.append(("after-lock", locked))
        tags += [("signer", key) for key in row.signers]
        if row.author:
            return [*tags, ("author", row.author)]
        return tags + self._logged.tags(str(row.transfer), row.index)


def recording_day(row: StatementRow) -> dt.date:
    """Return the day on which a transfer was recorded, in its statement's time zone."""
    return dt.datetime.fromisoformat(row.recorded).date()
