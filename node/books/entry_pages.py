"""Lists an account's entries by time, and lets the C library write the JSON of the usual entries.

The library converts transfers, holds and their follow-ups without decoding them in Python. It
leaves every other row to `entry_view`, which defines an entry. That includes each row that
contradicts the index or has a damaged original, so only Python raises errors.

Both ways charge a row and its originals the same bytes, so a page ends at the same entry.
"""

from __future__ import annotations

from contextlib import aclosing
from itertools import islice
from typing import TYPE_CHECKING, Final

from bitnexus.consensus.accounts.fast_path import EntryText, describe_entries
from bitnexus.node.books.decision_reads import READ_AHEAD_BYTES
from bitnexus.node.books.decision_sets import LARGE_BYTES, DecisionSet, in_sets
from bitnexus.node.books.read_budget import charge
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.index.subjects import ACCOUNT

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Container, Iterable

    from bitnexus.node.books.account_views import Recorded
    from bitnexus.node.books.decision_reads import DecisionReader
    from bitnexus.node.books.queries import Rows
    from bitnexus.node.books.read_budget import ReadBudget
    from bitnexus.storage.index.recent import Place
    from bitnexus.storage.index.row_offsets import StoredRow

    EntryRow = tuple[Place, Recorded | EntryText, DecisionSet]

_MAX_ORIGINALS: Final = 2
"""A reversal has a capture, which has a hold."""


async def entry_rows(
    reader: DecisionReader,
    steps: AsyncGenerator[Rows],
    name: str,
    *,
    limit: int,
    budget: ReadBudget,
    shows_authors: bool,
) -> AsyncGenerator[EntryRow]:
    """Yield the place of each row in `steps`, with its entry's text or else as `in_sets` does.

    The row that follows the first `limit` rows only shows that there is a next page.
    """
    no_rows = DecisionSet(reader)
    async with aclosing(steps):
        async for rows in steps:
            small, unshown = _small(islice(rows.items(), limit + 1)), list(rows)[limit:]
            texts = await _describe(
                reader, small, name, unshown=unshown, shows_authors=shows_authors
            )
            others = {place: row for place, row in rows.items() if place not in texts}
            decoded = reader.decoded(ACCOUNT + name, _one_step(others))
            expected = max(1, limit + 1 - len(texts))
            async with aclosing(in_sets(reader, decoded, expected, budget)) as sets:
                for place in rows:
                    if place in texts:
                        await charge(len(small[place].transaction))
                        yield place, texts.pop(place), no_rows
                    else:
                        yield await anext(sets)
            limit = max(0, limit - len(rows))
            del rows, small, others  # before the next rows are read


async def _describe(
    reader: DecisionReader,
    rows: dict[Place, StoredRow],
    name: str,
    *,
    unshown: Container[Place],
    shows_authors: bool,
) -> dict[Place, EntryText]:
    """Return the entries that the library can write. Read the missing originals of shown rows."""
    texts: dict[Place, EntryText] = {}
    related: list[bytes] = []
    for reads_left in range(_MAX_ORIGINALS, -1, -1):
        decisions = [row.transaction for row in rows.values()] + related
        stamps = [(*place, row.timestamp_us) for place, row in rows.items()]
        found = describe_entries(decisions, stamps, name, shows_authors=shows_authors)
        missing: dict[Place, bytes] = {}
        for place, result in zip(rows, found, strict=True):
            if isinstance(result, EntryText):
                texts[place] = result
            elif result is not None and place not in unshown:
                missing[place] = result
        if not missing or not reads_left:
            break
        related = decisions + await _read_originals(reader, list(dict.fromkeys(missing.values())))
        rows = {place: rows[place] for place in missing}
    return texts


async def _read_originals(reader: DecisionReader, ids: list[bytes]) -> list[bytes]:
    """Return the small transactions at the places of these ids, or nothing if one is damaged."""
    places = [place for place in await reader.places(ids) if place is not None]
    try:
        rows = await reader.queries.rows_at(places, READ_AHEAD_BYTES)
    except DamagedBlockError:
        return []  # a row that needs the block reads it again, and fails
    return [row.transaction for row in _small(rows.items()).values()]


async def _one_step(rows: Rows) -> AsyncGenerator[Rows]:
    yield rows


def _small(rows: Iterable[tuple[Place, StoredRow | None]]) -> dict[Place, StoredRow]:
    """Select the rows that a call to the library may copy."""
    return {place: row for place, row in rows if row and len(row.transaction) <= LARGE_BYTES}
