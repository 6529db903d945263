"""Builds the pages of the account tree. The work per page does not depend on the ledger's size."""

import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from bitnexus.node.books.account_reads import BALANCES_BYTES, AccountReader, is_locked
from bitnexus.node.books.account_views import Scope
from bitnexus.node.books.group_sums import (
    LARGE_ACCOUNTS,
    STEP_ACCOUNTS,
    Counted,
    FindNames,
    GroupSums,
    Period,
    ScanUnfinishedError,
    Sums,
    count_of,
    summed,
)
from bitnexus.node.books.read_budget import ReadBudget
from bitnexus.node.protocol.tree_types import TreePage, TreeRow, TreeSum

PAGE_READS: Final = 5_000
"""A request ends after reading about this many accounts."""
GROWN_ACCOUNTS: Final = 10 * LARGE_ACCOUNTS
"""If a group without kept sums has grown to this size, all sums are computed again."""
CACHED_CURRENT: Final = 16
CACHED_PERIODS: Final = 3
_LAST_CHARACTER: Final = "\U0010ffff"


@dataclass(frozen=True, slots=True)
class TreeQuery:
    """Selects the rows below the group `prefix`. If `is_flat` is set, `prefix` can be any text."""

    prefix: str
    after: str
    limit: int
    is_flat: bool
    scope: Scope
    period: Period | None
    index: int


class AccountTree:
    """Serves the tree from the most recently used sums."""

    def __init__(self) -> None:
        self._current: list[GroupSums] = []
        self._periods: list[GroupSums] = []

    async def page(
        self, books: AccountReader, wanted: TreeQuery, find: FindNames, *, within_s: float
    ) -> TreePage:
        """Return a page whose `next` is the name to continue after, which can be empty."""
        sums = self._sums_for(books, wanted)
        builder = _PageBuilder(sums, wanted, find, time.monotonic() + within_s)
        async with sums.lock:
            with suppress(ScanUnfinishedError, _GroupGrewError):
                await builder.fill()
        if sums.is_done and not sums.period and count_of(sums.groups[""]) < LARGE_ACCOUNTS:
            # The few accounts of a customer's token must not evict the sums of the whole ledger.
            self._current = [one for one in self._current if one is not sums]
        locked_through = await books.locked_through(wanted.index)
        return TreePage(
            rows=builder.rows,
            sums=builder.total,
            next=builder.after,
            read_index=wanted.index,
            scanned_index=sums.scanned_index,
            scanned_accounts=sums.scanned_accounts,
            locked=is_locked(wanted.period and wanted.period.last, locked_through),
            locked_through=locked_through,
        )

    def _sums_for(self, books: AccountReader, wanted: TreeQuery) -> GroupSums:
        cache, size = (
            (self._periods, CACHED_PERIODS) if wanted.period else (self._current, CACHED_CURRENT)
        )
        similar = [one for one in cache if (one.scope, one.period) == (wanted.scope, wanted.period)]
        sums = next((one for one in similar if one.index == wanted.index), None)
        if (
            sums is None
            and not wanted.period
            and similar
            and not any(one.is_done for one in similar)
        ):
            sums = similar[0]  # finish this pass first, because the next block can start from it
        if sums is None:
            sums = GroupSums(books, wanted.scope, wanted.period, wanted.index)
            if not wanted.period and (done := [one for one in similar if one.is_done]):
                sums.start_from(min(done, key=lambda one: abs(one.index - wanted.index)))
        cache[:] = [sums, *(one for one in cache if one is not sums)][:size]
        return sums


class _GroupGrewError(Exception):
    """A group is too large to be read for a page, so the sums were restarted."""


class _PageBuilder:
    """Continues the sums, and then collects rows until the page is full or its budget is spent."""

    def __init__(self, sums: GroupSums, wanted: TreeQuery, find: FindNames, ends_s: float) -> None:
        self.rows: list[TreeRow] = []
        self.total: list[TreeSum] | None = None
        self.after: str | None = wanted.after
        self._sums, self._wanted, self._find, self._ends_s = sums, wanted, find, ends_s
        self._reads, self._budget = 0, ReadBudget(BALANCES_BYTES)
        self._window: list[str] = []
        """The next names of the level. They spare most lookups in the index."""

    async def fill(self) -> None:
        sums, wanted = self._sums, self._wanted
        sums.ends_s = self._ends_s
        is_other_block = sums.index != wanted.index
        while not sums.is_done and (is_other_block or not wanted.is_flat):
            self._reads += await sums.step(self._find)
            if self._is_spent():
                return
        if is_other_block:
            return
        if not wanted.is_flat:
            self.total = self._views((await self._group(wanted.prefix))[0])
        add = self._add_accounts if wanted.is_flat else self._add_child
        while self.after is not None and len(self.rows) < wanted.limit:
            self.after = await add(self.after)
            if self._is_spent():
                break
        if self.after and not await self._find(wanted.prefix, self.after, 1):
            self.after = None

    def _is_spent(self) -> bool:
        is_late = time.monotonic() >= self._ends_s
        return is_late or self._reads >= PAGE_READS or self._budget.is_spent

    async def _add_accounts(self, after: str) -> str | None:
        count = min(STEP_ACCOUNTS, self._wanted.limit - len(self.rows))
        names = await self._find(self._wanted.prefix, after, count)
        self.rows += [self._row(one.state.name, one) for one in await self._read(names)]
        return names[-1] if names else None

    async def _add_child(self, after: str) -> str | None:
        """Add the row of the next account or group, and return the name to continue after."""
        prefix = self._wanted.prefix
        self._window = [name for name in self._window if name > after]
        self._window = self._window or await self._find(prefix, after, STEP_ACCOUNTS)
        if not self._window:
            return None
        self._reads += 1
        name = self._window[0]
        group = name[: name.find(":", len(prefix)) + 1]
        if not group:
            # An account with accounts below it is part of that group's row.
            if not await self._names_of(f"{name}:", 1):
                self.rows += [self._row(name, one) for one in await self._read([name])]
            return name
        if not after.startswith(group):
            await self._add_group(group)
        return max(name, group + _LAST_CHARACTER)

    async def _add_group(self, group: str) -> None:
        name, scope = group[:-1], self._wanted.scope
        own = await self._read([name] if name and (scope is None or name in scope) else [])
        below, members = await self._group(group)
        if count_of(below) == len(members) and len(accounts := own + members) <= 1:
            self.rows += [self._row(one.state.name, one) for one in accounts]
        else:
            self.rows.append(self._row(name, own[0] if own else None, below))

    async def _group(self, group: str) -> tuple[Sums, list[Counted]]:
        """Return a group's sums, and its accounts if they had to be read."""
        if (kept := self._sums.groups.get(group)) is not None:
            return kept, []
        names = await self._names_of(group, GROWN_ACCOUNTS)
        members = await self._read(names)
        if len(names) == GROWN_ACCOUNTS:
            self._sums.restart()
            raise _GroupGrewError
        return summed({}, members), members

    async def _names_of(self, group: str, limit: int) -> list[str]:
        """Return the first names of a group that does not start before the window."""
        if self._window and self._window[-1][: len(group)] > group:
            return [name for name in self._window if name.startswith(group)][:limit]
        return await self._find(group, "", limit)

    async def _read(self, names: list[str]) -> list[Counted]:
        self._reads += len(names)
        return await self._sums.read(names)

    def _row(self, name: str, own: Counted | None, below: Sums | None = None) -> TreeRow:
        accounts = [own] if own else []
        return TreeRow(
            name=name,
            is_group=below is not None,
            sums=self._views(summed(below or {}, accounts)),
            own=self._views(summed({}, accounts))[0] if own else None,
            closed=bool(own and own.state.closed),
            frozen=own.state.controls.frozen if own else None,
        )

    def _views(self, sums: Sums) -> list[TreeSum]:
        has_period = self._wanted.period is not None
        return [
            one.view(currency, has_period=has_period)
            for currency, one in sorted(sums.items())
            if one.accounts
        ]
