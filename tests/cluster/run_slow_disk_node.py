"""Runs a node whose rows are all on disk, and whose disk hangs while the file `hang` exists.

Only reads of rows on the event loop hang. Such a read creates the file `hanging`, and takes at
least 6 s. Both files are next to the data directory.
"""

import sys
import threading
import time
from pathlib import Path

from bitnexus.node.__main__ import main
from bitnexus.node.books.queries import QueryService
from bitnexus.storage.index.store import IndexStore

HANG_S = 6
row_offsets = IndexStore.row_offsets


def read_slowly(self, indexes):
    directory = Path(sys.argv[-1]).parent
    if threading.current_thread() is threading.main_thread() and (directory / "hang").exists():
        (directory / "hanging").touch()
        time.sleep(HANG_S)
        while (directory / "hang").exists():
            time.sleep(0.01)
    return row_offsets(self, indexes)


if __name__ == "__main__":
    IndexStore.row_offsets = read_slowly
    QueryService._in_memory = lambda *_: None
    sys.exit(main())
