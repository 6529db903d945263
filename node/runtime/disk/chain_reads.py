"""Reads old blocks on worker threads, to serve lagging peers and to settle client retries.

A damaged block is reported and skipped. It does not stop the node.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from bitnexus.consensus.accounts.signatures import content_of
from bitnexus.consensus.block import Block
from bitnexus.consensus.messages import BlocksReply, encode_message
from bitnexus.node.member.catchup import MAX_RANGE_BLOCKS, MAX_RANGE_BYTES, serve
from bitnexus.node.member.effects import RecordedRetry, ServeRequest
from bitnexus.node.system.aio.failure_guard import FailureGuard
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError, IndexMismatchError

type _Read = tuple[Block | None, dict[int, bytes]]
"""A block if it was read, and the content at each position that a retry names."""


class ChainReads:
    """Runs disk reads on two threads: one for peers and one for this node's clients."""

    def __init__(
        self,
        chain: ChainStore,
        *,
        on_damage: Callable[[DamagedBlockError], None],
        on_failure: Callable[[BaseException], None],
    ) -> None:
        """Both callbacks run on the event loop."""
        self._chain = chain
        self._on_damage = on_damage
        self._on_failure = on_failure
        self._guard = FailureGuard(on_failure)
        self._reader = ThreadPoolExecutor(max_workers=1, thread_name_prefix="reader")
        self._server = ThreadPoolExecutor(max_workers=1, thread_name_prefix="server")

    def serve(self, serving: ServeRequest, on_served: Callable[[bytes | None], None]) -> None:
        """Read and encode the blocks for a peer. `on_served` receives None on failure."""
        loop = asyncio.get_running_loop()
        on_damage = partial(self._damaged_in_thread, loop)

        def read() -> bytes:
            if serving.count <= MAX_RANGE_BLOCKS:
                return encode_message(serve(self._chain, serving, on_damage=on_damage))
            # Only a bulk request is this long. After a failure, the peer sends ordinary requests.
            frames = self._chain.unverified_frames(serving.first, serving.count, MAX_RANGE_BYTES)
            return encode_message(
                BlocksReply(serving.term, serving.first, serving.commit_index, frames)
            )

        work = loop.run_in_executor(self._server, read)
        work.add_done_callback(partial(self._on_served, on_served))

    def answer(self, recorded: Sequence[RecordedRetry]) -> None:
        """Settle retries, reading each block and decoding each id once."""
        loop = asyncio.get_running_loop()
        by_index: defaultdict[int, list[RecordedRetry]] = defaultdict(list)
        for one in recorded:
            by_index[one.place.index].append(one)
        for index in sorted(by_index):
            asked = by_index[index]
            work = loop.run_in_executor(self._reader, self._read_block, index, asked)
            work.add_done_callback(partial(self._on_read_block, asked))

    def reread(self, index: int, on_sound: Callable[[Block], None]) -> None:
        """Read a damaged block again, and pass it to `on_sound` if it now verifies."""
        work = asyncio.get_running_loop().run_in_executor(self._reader, self._read_again, index)
        work.add_done_callback(partial(self._on_read_again, on_sound))

    def close(self) -> None:
        """Wait for the running reads and cancel the queued reads."""
        self._reader.shutdown(cancel_futures=True)
        self._server.shutdown(cancel_futures=True)

    def _on_served(
        self, on_served: Callable[[bytes | None], None], done: asyncio.Future[bytes]
    ) -> None:
        if done.cancelled():
            on_served(None)
            return
        error = done.exception()
        on_served(None if error is not None else done.result())
        if error is not None:
            self._on_failure(error)

    def _read_block(self, index: int, asked: Sequence[RecordedRetry]) -> _Read:
        """Read a block, but skip it if all its callers gave up, so that a backlog can clear."""
        if all(one.submission.is_done for one in asked):
            return None, {}
        try:
            block = self._chain.block(index)
        except DamagedBlockError:
            return None, {}
        except BlockNotFoundError as error:
            raise IndexMismatchError(str(error)) from error
        stored, positions = block.transactions, {one.place.position for one in asked}
        return block, {one: content_of(stored[one]) for one in positions if one < len(stored)}

    def _read_again(self, index: int) -> Block | None:
        try:
            return self._chain.stored_block(index)
        except DamagedBlockError, BlockNotFoundError:
            return None

    def _on_read_again(
        self, on_sound: Callable[[Block], None], done: asyncio.Future[Block | None]
    ) -> None:
        if done.cancelled():
            return
        if (error := done.exception()) is not None:
            self._on_failure(error)
        elif (block := done.result()) is not None:
            on_sound(block)

    def _damaged_in_thread(self, loop: asyncio.AbstractEventLoop, error: DamagedBlockError) -> None:
        loop.call_soon_threadsafe(self._on_damage, error)

    def _on_read_block(self, recorded: list[RecordedRetry], done: asyncio.Future[_Read]) -> None:
        if done.cancelled():
            return
        error = done.exception()
        if error is not None:
            self._on_failure(error)
            return
        block, contents = done.result()
        with self._guard:
            for one in recorded:
                one.settle(block, contents.get(one.place.position))
