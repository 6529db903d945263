"""A pool of worker processes for checks and indexing that would otherwise share one core.

A worker reads pickled calls from its standard input and exits when that input closes, so it
outlives a killed parent by one call at most. The workers of `multiprocessing` would stay, and would
import the main module of an embedding application again.
"""

import gc
import os
import pickle
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

from bitnexus.node.system.allocator import keep_freed_memory
from bitnexus.node.system.children import spawn

MAX_WORKERS: Final = 8
_COLLECTOR_THRESHOLD: Final = 50_000


class Workers:
    """Runs calls in up to `count` processes, which start on demand. The default is one per core."""

    def __init__(self, count: int | None = None) -> None:
        has_affinity = hasattr(os, "sched_getaffinity")
        cores = len(os.sched_getaffinity(0)) if has_affinity else os.cpu_count() or 1
        self.count = count or min(cores, MAX_WORKERS)
        self._threads = ThreadPoolExecutor(self.count, "worker")
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        """The process of each thread."""

    def submit[Result](self, call: Callable[[], Result | None]) -> Future[Result | None]:
        """Run a picklable call. The result is None if the worker cannot start or exits."""
        return self._threads.submit(self._run, pickle.dumps(call))

    def close(self) -> None:
        """Cancel the calls and kill the workers."""
        self._threads.shutdown(wait=False, cancel_futures=True)
        for process in list(self._processes.values()):
            process.kill()
        self._threads.shutdown()
        for thread in list(self._processes):
            self._stop(thread)

    def _run(self, call: bytes) -> Any:  # noqa: ANN401 - `submit` states the type
        thread = threading.get_ident()
        try:
            if thread not in self._processes:
                self._processes[thread] = spawn(
                    __name__, (), (subprocess.PIPE, subprocess.PIPE, None)
                )
            calls, results = self._processes[thread].stdin, self._processes[thread].stdout
            assert calls is not None, "the worker's stdin must be a pipe"
            assert results is not None, "the worker's stdout must be a pipe"
            calls.write(call)
            calls.flush()
            return pickle.load(results)  # noqa: S301 - written by this process's own child
        except OSError, EOFError, pickle.UnpicklingError:
            self._stop(thread)
            return None

    def _stop(self, thread: int) -> None:
        if (process := self._processes.pop(thread, None)) is not None:
            process.kill()
            with suppress(BrokenPipeError), process:  # closes the pipes
                process.wait()


def _serve() -> None:
    keep_freed_memory()
    gc.set_threshold(_COLLECTOR_THRESHOLD)
    with suppress(EOFError, pickle.UnpicklingError, BrokenPipeError):  # the parent has exited
        while True:
            call = pickle.load(sys.stdin.buffer)  # noqa: S301 - written by the parent
            sys.stdout.buffer.write(pickle.dumps(call()))
            sys.stdout.buffer.flush()
            del call
            gc.collect()  # a closed store is a cycle that holds few objects, but large buffers
            gc.freeze()  # the next collection skips the imported modules
    os._exit(0)  # a normal exit would flush into the closed pipe


if __name__ == "__main__":
    _serve()
