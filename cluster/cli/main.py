"""The entry point of the `bitnexus` command.

This module is separate from `app` so that Ctrl-C during the CLI's imports ends the process
without a traceback.
"""

import atexit
import gc
import signal

from bitnexus.node.system.signals import default_action, end_on_sigterm
from bitnexus.node.system.standard_streams import open_missing_streams
lazy from bitnexus.cluster.cli.app import app

_COLLECTED_OBJECTS = 50_000
"""Garbage is collected rarely, because modules and file imports create few reference cycles."""


def main() -> None:
    open_missing_streams()
    end_on_sigterm()
    handles_sigint = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if handles_sigint:  # a background job of a script ignores SIGINT
        signal.signal(signal.SIGINT, default_action())
    gc.set_threshold(_COLLECTED_OBJECTS)
    atexit.register(gc.freeze)  # the collections at exit would take 0.1 s
    command = app  # resolves the lazy import, during which Ctrl-C must print no traceback
    if handles_sigint:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    command(prog_name="bitnexus")
