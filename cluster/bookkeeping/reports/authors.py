"""Finds the tokens that made each transfer, in the nodes' audit logs.

The lines are indexed in a temporary database, because a log can cover every payment of a year.
"""

import re
import sqlite3
from collections.abc import Iterable, Iterator
from typing import Final

_WRITE: Final = re.compile(
    r"[^=]*timestamp=(\S+) level=info logger=audit event=write_(\w+) client=([\w-]+) "
    r"operation=\w+ id=([0-9a-f-]{36})(?:.* index=([0-9]{1,18}))?"
)
"""An audit line after a collector's prefix. The prefix has no `=`, so that a client's text in
another log line cannot pass as an audit line."""
_GAP: Final = re.compile(
    r"[^=]*timestamp=\S+ level=warning logger=log event=log_lines_dropped count=([0-9]{1,18})"
)
_AUTHORS: Final = """
SELECT client, max(event = 'made' AND block = ?),
    sum(event = 'asked') > sum(event NOT IN ('asked', 'unknown'))
FROM (SELECT DISTINCT * FROM writes WHERE id = ?) GROUP BY client ORDER BY client
"""


class Authors:
    """The logged writes of any number of log files, which may overlap."""

    def __init__(self) -> None:
        self.dropped_lines = 0
        """The number of lines that the last added log reports as dropped."""
        self._writes = sqlite3.connect("")  # a temporary file
        self._writes.execute("CREATE TABLE writes (time, event, client, id, block INTEGER)")
        self._writes.execute("CREATE INDEX by_id ON writes (id)")

    def add(self, lines: Iterable[str]) -> int:
        """Add the lines of a node's log, and return the number of lines about writes."""
        self.dropped_lines = 0
        rows = self._parse(lines)
        return self._writes.executemany("INSERT INTO writes VALUES (?, ?, ?, ?, ?)", rows).rowcount

    def tags(self, transfer: str, index: int) -> list[tuple[str, str]]:
        """Return the journal tags for the transfer with this UUID in block `index`.

        A request without a logged outcome may have made the transfer, and so may each of several
        overlapping requests. The client of such a request is only a possible author.
        """
        rows = self._writes.execute(_AUTHORS, (index, transfer)).fetchall()
        found = {client: has_made for client, has_made, is_open in rows if has_made or is_open}
        tag = "author" if list(found.values()) == [True] else "possible-author"
        return [(tag, client) for client in found]

    def close(self) -> None:
        """Delete the temporary database."""
        self._writes.close()

    def _parse(self, lines: Iterable[str]) -> Iterator[tuple[str | None, ...]]:
        for line in lines:
            if write := _WRITE.match(line):
                yield write.groups()
            elif gap := _GAP.match(line):
                self.dropped_lines += int(gap[1])
