"""An event loop on its own thread, for servers that a command, a `Ledger` or a browser calls."""

import asyncio
import threading
from concurrent.futures import Future
from contextlib import ExitStack

from tests.support.waiting import TIMEOUT_S


class LoopThread(ExitStack):
    """Runs the loop during a `with` block, and exits the entered contexts before the loop ends."""

    def __enter__(self):
        started, stopped = Future(), Future()

        async def run_until_stopped():
            started.set_result(asyncio.get_running_loop())
            await asyncio.wrap_future(stopped)

        thread = threading.Thread(target=asyncio.run, args=[run_until_stopped()])
        thread.start()
        self.callback(thread.join)
        self.callback(stopped.set_result, None)
        self._loop = started.result(TIMEOUT_S)
        return self

    def run(self, coroutine):
        """Run a coroutine on the loop, and return its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(TIMEOUT_S)

    def enter(self, context):
        """Enter an async context manager on the loop, and return its value."""
        value = self.run(context.__aenter__())
        self.callback(lambda: self.run(context.__aexit__(None, None, None)))
        return value
