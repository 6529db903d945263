"""Lists an account's entries by time, and lets the C library write the JSON of the usual entries.

The library converts transfers, holds and their follow-ups without decoding them in Python. It
leaves every other row to `entry_view`, which defines an entry. That includes each row that
contradicts the index or has a damaged original, so only Python raises errors.

Both ways charge a row and its originals the same bytes, so a page ends at the same entry.
"""

from collections.abc import AsyncGenerator, Container
from contextlib import aclosing
from typing import Final

from bitnexus.node.books.account_views import Recorded
from bitnexus.node.books.compiled_views import EntryText, describe_entries
from bitnexus.node.books.decision_reads import DecisionReader
from bitnexus.node.books.decision_sets import LARGE_BYTES, DecisionSet, in_sets
from bitnexus.node.books.queries import Rows
from bitnexus.node.books.read_budget import ReadBudget, charge
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.row_offsets import StoredRow
from bitnexus.storage.index.subjects import ACCOUNT

type EntryRow = tuple[Place, Recorded | EntryText, DecisionSet]
type _SmallRows = dict[Place, StoredRow]

_CALL_BYTES: Final = 24 << 10
"""The rows for one call to the library. This bounds the call's copies and its time."""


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
    async with aclosing(_in_parts(steps)) as parts:
        async for rows, small in parts:
            unshown = list(rows)[limit:]
            texts = await _describe(reader, small, name, unshown, shows_authors=shows_authors)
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


async def _in_parts(steps: AsyncGenerator[Rows]) -> AsyncGenerator[tuple[Rows, _SmallRows]]:
    """Yield the rows in parts, each with its small rows, which take one call to the library."""
    async with aclosing(steps):
        async for rows in steps:
            while rows:
                part, small = _take_part(rows)
                yield part, small
                del part, small  # before the next rows are read


def _take_part(rows: Rows) -> tuple[Rows, _SmallRows]:
    """Remove and return the leading rows up to `_CALL_BYTES` of small rows, and the small rows."""
    part: Rows = {}
    small: _SmallRows = {}
    left_bytes = _CALL_BYTES
    for place in list(rows):
        row = part[place] = rows.pop(place)
        if row is not None and (size_bytes := len(row.transaction)) <= LARGE_BYTES:
            small[place] = row
            if (left_bytes := left_bytes - size_bytes) <= 0:
                break
    return part, small


async def _describe(
    reader: DecisionReader,
    rows: _SmallRows,
    name: str,
    unshown: Container[Place],
    *,
    shows_authors: bool,
) -> dict[Place, EntryText]:
    """Return the entries that the library can write. Read the missing originals of shown rows.

    A reversed capture takes two reads, because only the capture has the id of its hold.
    """
    texts: dict[Place, EntryText] = {}
    related: list[bytes] = []
    searched: set[bytes] = set()
    while rows:
        decisions = [row.transaction for row in rows.values()] + related
        stamps = [(*place, row.timestamp_us) for place, row in rows.items()]
        found = describe_entries(decisions, stamps, name, shows_authors=shows_authors)
        missing: dict[Place, bytes] = {}
        for place, result in zip(rows, found, strict=True):
            if isinstance(result, EntryText):
                texts[place] = result
            elif result is not None and result not in searched and place not in unshown:
                missing[place] = result
        if ids := list(dict.fromkeys(missing.values())):
            searched.update(ids)
            related = decisions + await _read_originals(reader, ids)
        rows = {place: rows[place] for place in missing}
    return texts


async def _read_originals(reader: DecisionReader, ids: list[bytes]) -> list[bytes]:
    """Return about `_CALL_BYTES` of small originals, or nothing if a block is damaged."""
    places = [place for place in await reader.places(ids) if place is not None]
    try:
        rows = await reader.queries.rows_at(places, _CALL_BYTES)
    except DamagedBlockError:
        return []  # a row that needs the block reads it again, and fails
    _, small = _take_part(rows)
    return [row.transaction for row in small.values()]


async def _one_step(rows: Rows) -> AsyncGenerator[Rows]:
    yield rows
