"""Stops a long-running command cleanly when its terminal is closed."""

import asyncio
import signal
from collections.abc import Callable


def on_hangup(stop: Callable[[], object]) -> None:
    """Call `stop` on the running loop after the first SIGHUP, unless `nohup` ignores that signal.

    Later SIGHUPs are ignored, because the kernel and the shell can each send the signal.
    """

    def on_signal() -> None:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        stop()

    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, on_signal)
