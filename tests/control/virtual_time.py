"""An asyncio loop in virtual time, in which a sleep jumps to the next event.

Its clock is the simulator's event queue, whose events (message arrivals, crashes) run while the
loop waits, as in a real selector. Code written for asyncio can thus run behind the simulator's
network and nemesis, and a seed always gives the same run. This depends on CPython's
`BaseEventLoop`, which waits through its selector and gets the time from its subclass.
"""

import asyncio
import math

from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND

FOREVER_US = 1 << 62


class VirtualLoop(asyncio.BaseEventLoop):
    """A loop without sockets on the queue's clock. `look` is called once per iteration."""

    def __init__(self, queue, look):
        super().__init__()
        self._queue = queue
        self._look = look
        self._woken = False
        self._selector = self  # `BaseEventLoop` waits by `self._selector.select`

    def time(self):
        return self._queue.now_us / MICROS_PER_SECOND

    def select(self, timeout):
        """Run the queue's events until one of them gives the loop work."""
        self._look()
        if timeout == 0:
            return []
        self._woken = False
        wait_us = FOREVER_US if timeout is None else math.ceil(timeout * MICROS_PER_SECOND)
        self._queue.run_until(self._queue.now_us + wait_us, stop=lambda: self._woken)
        assert self._woken or timeout is not None, "everybody waits, and nothing will happen"
        return []

    def call_soon(self, callback, *args, context=None):
        """Schedule a callback, and end the current wait."""
        self._woken = True
        return super().call_soon(callback, *args, context=context)

    def call_at(self, when, callback, *args, context=None):
        """Schedule a callback, and end the current wait so that its timeout is recomputed."""
        self._woken = True
        return super().call_at(when, callback, *args, context=context)

    def _process_events(self, event_list):
        """Do nothing, because there are no sockets."""

    def _write_to_self(self):
        """Do nothing, because no other thread wakes this loop."""
