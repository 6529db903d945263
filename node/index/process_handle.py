"""The node's handle on its index process, `node.index.process`, and how the two speak.

Indexing is many small LMDB puts, each of which lets go of the GIL: in a thread beside a busy loop
they are fifty times slower, so they have a process of their own. It reads the chain and writes the
index; the node reads the index. It scrubs the chain as well, in the time that is left: it reads the
chain in any case, and a walk over everything has no place in the process that holds elections. It
runs at the node's priority: at a lower one the node's loop was measured to stand still for longer.
The child gets the secret that guards the index as the first bytes of its standard input: others may
see its arguments and its environment. Then they speak lines over its standard streams:

    node  -> child   apply N SUM... index the blocks up to N, which are committed and saved here;
                     SUM... are sums of the next blocks' bodies, as far as the node has verified
                     them and still has them in memory: the child need not hash these once more.
                     Their key is a random one of the node's, so nobody can make another body fit
    child -> node    applied N      at the start, and after each LMDB commit
                     full N why     the disk has no room; N is as far as it came
                     damaged N why  block N of the chain cannot be read
                     waits N why    that block comes next; N is as far as it came
                     mistaken N why the chain itself breaks a rule; N is as far as it came
                     row ...        a derived row of the chain, as it should be: name, key, value
                     scrubbed N C P the next block to check, those checked, the passes done

Relies on asyncio's child processes.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bitnexus.node.index import process as index_process
from bitnexus.node.index.scrub_clock import NO_SCRUB, ScrubPace, row_of
from bitnexus.node.index.scrubber import ScrubPass
from bitnexus.storage.chain.rows import sum_of
from bitnexus.storage.errors import ChainMistakenError, DamagedBlockError
from bitnexus.storage.index.store import DEFAULT_RESERVE_BYTES

if TYPE_CHECKING:
    from asyncio.subprocess import Process
    from collections.abc import Callable, Sequence

    from bitnexus.consensus.block import Block
    from bitnexus.storage.chain.derived import Row

PAUSE_S: Final = 0.2
"""The least time between two flushes: an fsync for every block would slow the chain's own."""
BUSY_PAUSE_S: Final = 1.0
"""The time between two flushes while blocks keep coming: the more transactions one takes, the less
each costs, half as much for 16,000 as for 4,000."""
ENOUGH_TRANSACTIONS: Final = 24_000
"""With so many waiting a flush begins at once. More would be hardly cheaper, and from 32,768 on
the node's loop reads their users itself (`storage.index.recent`)."""
_QUIET_S: Final = 0.05
"""No block for so long: nothing is gained by waiting for more."""
RETRY_S: Final = 1.0
"""How long to wait for room on the disk."""
CLOSE_TIMEOUT_S: Final = 10.0

MAX_SUMS: Final = 256
"""A line stays much shorter than a pipe's buffer."""
_SUM_KEY_BITS: Final = 128

_PROJECT: Final = str(Path(__file__).absolute().parents[3])


class IndexerFailedError(Exception):
    """The index process has ended by itself, or was killed."""


class IndexDiskFailedError(IndexerFailedError):
    """The index process has ended since its disk refused; the text names path and cause."""


class Indexer:
    """The node's handle on its index process. All calls and callbacks are on one event loop."""

    def __init__(
        self,
        *,
        on_applied: Callable[[int], None],
        on_failure: Callable[[BaseException], None],
        on_damage: Callable[[DamagedBlockError | ChainMistakenError], None] = lambda _error: None,
        on_rows: Callable[[Sequence[Row]], None] = lambda _rows: None,
        pause_s: float = PAUSE_S,
    ) -> None:
        """`on_applied` hears how far the index reaches, each time it is durable.

        `on_damage` hears of blocks that cannot be read and of rules that the chain breaks, maybe
        several times of the same; `on_rows` gets the right values of derived rows that are wrong.
        `on_failure` hears once of the child's end where nobody asked for it, and of a callback
        that raised.
        """
        self._on_applied = on_applied
        self._on_failure = on_failure
        self.block_in_memory: Callable[[int], Block | None] = lambda _: None
        """Where verified blocks are found by their index, once the node has any."""
        self._on_damage = on_damage
        self._on_rows = on_rows
        self.scrubbed = ScrubPass(0, 0, 0)
        """How far the scrubber is."""
        self.reports = 0
        """The number of lines received from the child. It rises while the child responds."""
        self._pause_s = pause_s
        self._sum_key = secrets.randbits(_SUM_KEY_BITS)
        self._process: Process | None = None
        self._watch: asyncio.Task[None] | None = None
        self._news = asyncio.Event()
        self._last_words = ""
        self._obstacle = ""
        self._meets_damage = False
        self.is_full = False
        """Whether the disk has no room for more of the index."""
        self._applied: int | None = None
        self._wanted = -1
        self._asked: int | None = None
        self._unasked_transactions = 0
        self._hurry = -1
        self._pause: asyncio.TimerHandle | None = None
        self._is_closing = False

    @property
    def applied_index(self) -> int:
        """How far the index reaches, as last reported; -1 where not even genesis is in it."""
        return -1 if self._applied is None else self._applied

    @property
    def wait_reason(self) -> str:
        """Why the index cannot go on for now: the disk has no room. Empty while it can."""
        return self._obstacle

    @property
    def process_id(self) -> int | None:
        """The child's process id, None before `start`."""
        return None if self._process is None else self._process.pid

    async def start(
        self,
        data_dir: Path,
        *,
        secret: bytes | None = None,
        reserve_bytes: int = DEFAULT_RESERVE_BYTES,
        pace: ScrubPace = NO_SCRUB,
    ) -> None:
        """Start the child on a data folder that has a chain; return once the index is open there.

        `secret` guards the index, as `IndexStore.open` says. It leaves `reserve_bytes` of the disk
        free.

        Raises IndexerFailedError where the child ends instead; IndexDiskFailedError for its disk.
        """
        assert self._process is None, "an indexer is started once"
        self._process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-P",  # the folder that somebody is in may have a `storage` of its own
            "-m",
            index_process.__name__,
            str(data_dir),
            str(reserve_bytes),
            str(pace.mb_per_s),
            str(pace.pause_s),
            *([] if secret is None else [index_process.KEYED]),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env=_child_environment(),
            start_new_session=True,  # a Ctrl-C must not reach it before it can ignore it
        )
        assert self._process.stdin is not None, "its standard input is a pipe"
        if secret is not None:
            assert len(secret) == index_process.SECRET_BYTES
            self._process.stdin.write(secret)
        self._watch = asyncio.create_task(self._follow(self._process))
        self._watch.add_done_callback(self._on_end)
        while self._applied is None:
            await self._wait_for_news()

    def request(self, index: int) -> None:
        """Ask for the blocks up to `index`, which must be committed and saved on this node.

        Never waits; many requests become few flushes.
        """
        for added in range(max(self._wanted + 1, index - MAX_SUMS), index + 1):
            if (block := self.block_in_memory(added)) is not None:
                self._unasked_transactions += len(block.transactions)
        self._wanted = max(self._wanted, index)
        self._ask()

    def ping(self) -> None:
        """Make an idle child report, by requesting a block that it has already indexed."""
        if self._asked is None and self._wanted <= self.applied_index:
            self._send_order(self.applied_index)

    async def catch_up(self, index: int) -> None:
        """Return once the index reaches `index`, or the disk has no room for more of it.

        Raises IndexerFailedError where the child ends, or a block of the chain is damaged.
        """
        self._hurry = max(self._hurry, index)
        self.request(index)
        while self.applied_index < index:
            await self._wait_for_news()
            if self._meets_damage:
                raise IndexerFailedError(self._obstacle)
            if self._obstacle:
                return

    async def close(self, *, timeout_s: float = CLOSE_TIMEOUT_S) -> None:
        """Wait for the last flush and end the child; kill it where that takes too long."""
        self._is_closing = True
        if self._process is None or self._watch is None:
            return
        assert self._process.stdin is not None, "its standard input is a pipe"
        with suppress(TimeoutError, IndexerFailedError):
            async with asyncio.timeout(timeout_s):
                await self.catch_up(self._wanted)
                self._process.stdin.close()
                await self._process.wait()
        if self._process.returncode is None:
            self._process.kill()
            await self._process.wait()
        self._cancel_pause()
        await asyncio.wait({self._watch})

    # What the child says

    async def _follow(self, process: Process) -> None:
        """Listen to the child until it ends; raises IndexerFailedError where nobody asked it to."""
        assert process.stdout is not None, "its standard output is a pipe"
        assert process.stderr is not None, "its standard error is a pipe"
        async with asyncio.TaskGroup() as group:
            group.create_task(self._read_reports(process.stdout))
            group.create_task(self._pass_on(process.stderr))
        code = await process.wait()
        if not self._is_closing:
            if code == index_process.DISK_FAILED:
                raise IndexDiskFailedError(self._last_words)
            raise IndexerFailedError(self._last_words or _exit_text(code))

    async def _read_reports(self, reports: asyncio.StreamReader) -> None:
        async for line in reports:
            self.reports += 1
            word, number, *why = line.decode().split(maxsplit=2)
            if word in {"damaged", "row", "scrubbed"}:
                self._note_scrub(word, number, why[0].strip())
                continue
            applied = int(number)
            if self._applied is None or applied > self._applied:
                self._applied = applied
                self._on_applied(applied)
            self._obstacle = "".join(why).strip()
            self._meets_damage = word == "waits"
            self.is_full = word == "full"
            if word == "mistaken":
                self._on_damage(ChainMistakenError(self._obstacle))
            if word in {"full", "waits", "mistaken"}:
                self._finish(RETRY_S)
            elif self._asked is not None and applied >= self._asked:
                self._finish(self._pause_s)
            self._news.set()

    def _note_scrub(self, word: str, first: str, rest: str) -> None:
        if word == "damaged":
            self._on_damage(DamagedBlockError(int(first), rest))
        elif word == "row":
            self._on_rows([row_of(first, rest)])
        else:
            checked, passes = map(int, rest.split())
            self.scrubbed = ScrubPass(int(first), checked, passes)

    async def _pass_on(self, errors: asyncio.StreamReader) -> None:
        """Repeat what the child says on standard error, and remember it."""
        async for line in errors:
            self._last_words = line.decode("utf-8", "replace").rstrip("\n")
            sys.stderr.write(f"{self._last_words}\n")

    def _on_end(self, watch: asyncio.Task[None]) -> None:
        self._cancel_pause()
        self._news.set()
        error = None if watch.cancelled() else watch.exception()
        # Until it has started, `start` raises what went wrong.
        if error is not None and self._applied is not None:
            self._on_failure(error)

    async def _wait_for_news(self) -> None:
        """Return when the child has reported something; raises IndexerFailedError at its end."""
        assert self._watch is not None, "the child has been started"
        self._news.clear()
        if not self._watch.done():
            await self._news.wait()
        if self._watch.done():
            error = None if self._watch.cancelled() else self._watch.exception()
            if isinstance(error, IndexerFailedError):
                raise error
            raise IndexerFailedError(self._last_words or "the index process has ended")

    # What the child is asked

    def _ask(self) -> None:
        """Ask for what is wanted, unless a flush is running or the pause after one is."""
        if self._asked is not None or self._wanted <= self.applied_index:
            return
        has_enough = self._unasked_transactions >= ENOUGH_TRANSACTIONS and not self._obstacle
        if self._pause is not None and self.applied_index >= self._hurry and not has_enough:
            return
        self._send_order(self._wanted)

    def _send_order(self, index: int) -> None:
        assert self._process is not None, "the child has been started"
        assert self._process.stdin is not None, "its standard input is a pipe"
        if self._process.stdin.is_closing():
            return  # uvloop would raise; `_follow` reports the exit of the child
        self._cancel_pause()
        self._asked, self._unasked_transactions = index, 0
        # One short line is in the pipe at a time, so that writing it never has to wait.
        self._process.stdin.write(b"apply %d %b\n" % (self._asked, self._sums()))

    def _sums(self) -> bytes:
        """What is known of the blocks that come next."""
        first = self.applied_index + 1
        sums = []
        for index in range(first, min(self._wanted + 1, first + MAX_SUMS)):
            block = self.block_in_memory(index)
            if block is None:
                break
            sums.append(b"%d" % sum_of(block.body, self._sum_key))
        return b" ".join(sums)

    def _finish(self, pause_s: float) -> None:
        """A flush is over: the next may begin after a pause."""
        self._asked = None
        self._cancel_pause()
        loop = asyncio.get_running_loop()
        busy_until_s = loop.time() + BUSY_PAUSE_S
        self._pause = loop.call_later(pause_s, self._end_pause, self._wanted, busy_until_s)
        if not self._obstacle:
            self._ask()

    def _end_pause(self, last_wanted: int, busy_until_s: float) -> None:
        """Ask for the next flush, unless blocks have come since the last look.

        Blocks leave the node's memory some time, and have no sums then.
        """
        loop = asyncio.get_running_loop()
        has_few = self._wanted - self.applied_index < MAX_SUMS // 2
        if last_wanted < self._wanted and has_few and loop.time() < busy_until_s:
            self._pause = loop.call_later(_QUIET_S, self._end_pause, self._wanted, busy_until_s)
            return
        self._pause = None
        self._ask()

    def _cancel_pause(self) -> None:
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None


def _exit_text(code: int) -> str:
    if code < 0:
        return f"the index process was ended by signal {-code} ({signal.strsignal(-code)})"
    return f"the index process exited with code {code}"


def _child_environment() -> dict[str, str]:
    """Return an environment in which the child finds this package where the node found it."""
    known = os.environ.get("PYTHONPATH")
    path = _PROJECT if known is None else f"{_PROJECT}{os.pathsep}{known}"
    return {**os.environ, "PYTHONPATH": path}
