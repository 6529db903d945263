"""Makes the start after a crash inside LMDB check every page.

A start checks only some pages of a large store. LMDB trusts the others, and a damaged page can end
the process with a signal. Without this record, each restart would crash at the same read.
"""

import faulthandler
import os
import re
from pathlib import Path
from typing import Final

from bitnexus.node.recovery.startup_repair.at_start import SUSPECT_FILE
from bitnexus.node.system.log import get_logger

TRACE_FILE: Final = "crash-trace"
"""The stack of the thread that crashed in the last run. The file is empty after any other end."""
_IN_STORE: Final = re.compile(r'File ".*/storage/lmdb/environment\.py"')

_log = get_logger("node")


def record_crashes(data_dir: Path) -> None:
    """Log the last run's crash, and save the stack if this process crashes."""
    file = data_dir / TRACE_FILE
    try:
        descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        if trace := file.read_text("utf-8", "replace"):
            _log.error("last_run_crashed", trace=trace)
            if _IN_STORE.search(trace):
                (data_dir / SUSPECT_FILE).touch()
            os.ftruncate(descriptor, 0)
    except OSError as error:  # a full disk must not prevent a start
        _log.warning("crashes_not_recorded", error=str(error))
    else:
        faulthandler.enable(descriptor, all_threads=False)
