"""Keeps the rows of a journal or of a repeated write in memory, on top of one commit.

The classes implement only the calls of LMDB's binding that the chain store makes.
"""

from collections import defaultdict
from collections.abc import Iterator
from contextlib import AbstractContextManager
from itertools import chain, islice
from typing import Any, cast

import lmdb

type _Database = lmdb._Database | None  # noqa: SLF001  # the stubs have no other name for it
type _Rows = dict[bytes, bytes | None]
"""The changed rows of one database. None marks a deleted row."""


class Overlay:
    """The rows that differ from the commit with the id `commit`."""

    def __init__(self, commit: int) -> None:
        self.commit = commit
        self.rows: defaultdict[_Database, _Rows] = defaultdict(dict)

    def over[Value: (bytes, memoryview)](
        self, stored: lmdb.Transaction[Value]
    ) -> lmdb.Transaction[Value]:
        """Return a transaction that writes the overlay, and reads all other rows from `stored`."""
        if isinstance(stored, _Transaction):
            return stored
        return cast("lmdb.Transaction[Value]", _Transaction(stored, self))


class _Transaction:
    def __init__(self, stored: lmdb.Transaction[Any], overlay: Overlay) -> None:
        self._stored = stored
        self._overlay = overlay

    def id(self) -> int:
        return self._overlay.commit

    def get(self, key: bytes, default: bytes | None = None, db: _Database = None) -> bytes | None:
        rows = self._overlay.rows[db]
        value = rows[key] if key in rows else self._stored.get(key, None, db)
        return default if value is None else value

    def put(self, key: bytes, value: bytes, db: _Database = None, **_hints: bool) -> bool:
        self._overlay.rows[db][key] = value
        return True

    def delete(self, key: bytes, db: _Database) -> bool:
        self._overlay.rows[db][key] = None
        return True

    def cursor(self, db: _Database) -> _Cursor:
        return _Cursor(self._stored.cursor(db), self._overlay.rows[db])


class _Cursor(AbstractContextManager["_Cursor"]):
    def __init__(self, stored: lmdb.Cursor[bytes], rows: _Rows) -> None:
        self._stored = stored
        self._rows = rows

    def __exit__(self, *_error: object) -> None:
        self._stored.close()

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        rows = dict(self._stored) | self._rows
        return iter(sorted((key, value) for key, value in rows.items() if value is not None))

    def last(self) -> bool:
        self._stored.last()
        kept = (row for row in self._stored.iterprev() if row[0] not in self._rows)
        added = ((key, value) for key, value in self._rows.items() if value is not None)
        self._key, self._value = max(chain(islice(kept, 1), added), default=(b"", b""))
        return bool(self._key)

    def key(self) -> bytes:
        return self._key

    def value(self) -> bytes:
        return self._value
