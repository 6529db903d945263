"""An event loop on a virtual clock."""

import asyncio
import selectors


class VirtualLoop(asyncio.SelectorEventLoop):
    """Advances its clock instead of waiting, and runs the work of threads inline."""

    def __init__(self):
        self.now = 0.0
        selector = selectors.SelectSelector()
        selector.select = self._skip
        super().__init__(selector)

    def _skip(self, timeout):
        assert timeout is not None, "deadlock"
        self.now += timeout
        return []

    def time(self):
        return self.now

    def run_in_executor(self, executor, func, *args):
        done = self.create_future()
        done.set_result(func(*args))
        return done
