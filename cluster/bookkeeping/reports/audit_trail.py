"""The journal tags that show who recorded a transfer, and when."""

import datetime as dt
from bisect import bisect_left
from collections.abc import Iterable
from itertools import accumulate

from bitnexus.cluster.bookkeeping.reports.authors import Authors
from bitnexus.node.protocol.account_types import PeriodLock, Transfer


class AuditTrail:
    """Describes transfers from the chain's data, and from logs if the chain has no author."""

    def __init__(self, locks: Iterable[PeriodLock], logged: Authors) -> None:
        ordered = sorted(((one.index, one.position), one.through or "") for one in locks)
        self._lock_places = [place for place, _ in ordered]
        self._ever_locked = list(accumulate((day for _, day in ordered), max, initial=""))
        """The latest day that the first n locks covered, even if a later lock reopened it."""
        self._logged = logged

    def tags(self, transfer: Transfer) -> list[tuple[str, str]]:
        """Return the tags of an accepted transfer."""
        recorded = recording_time(transfer)
        tags = [("recorded", recorded.isoformat(timespec="seconds"))]
        if (days := (recorded.date() - transfer.booking_date).days) > 0:
            tags.append(("backdated", str(days)))
        place = transfer.index, transfer.position
        locked = self._ever_locked[bisect_left(self._lock_places, place)]
        if transfer.date <= locked:
            tags.append(("after-lock", locked))
        tags += [("signer", key) for key in transfer.signers]
        if transfer.author:
            return [*tags, ("author", transfer.author)]
        return tags + self._logged.tags(transfer.id, transfer.index)


def recording_time(transfer: Transfer) -> dt.datetime:
    """Return the time at which a transfer was recorded, in UTC."""
    return dt.datetime.fromisoformat(transfer.timestamp)
