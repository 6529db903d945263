"""Builds a new chain store from committed blocks, verifying each block before it is saved.

Backups and all restores use this module, so none of them can produce an invalid chain. The new
store has a commit index but no vote history. It is therefore marked as restored, and
`node.recovery.bootstrap` accepts it only with a key that has never voted or acknowledged a block.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bitnexus.cluster.offline.chain_auditor import AuditFailure, ChainAuditor
from bitnexus.cluster.offline.chain_auditor import roster_of as roster_of  # noqa: PLC0414 - exported here
from bitnexus.cluster.offline.pipeline import Pipeline
from bitnexus.cluster.offline.replay import Replay
from bitnexus.consensus.block import Block, InvalidBlockError, check_signature
from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.store import ChainStore

_SAVE_BLOCKS: Final = 4_000
_SAVE_BYTES: Final = 8 << 20
"""The batch size limits. A batch is saved, with an fsync, when it reaches either limit."""


class ChainRefusedError(Exception):
    """The blocks do not form a valid chain. `index` is the first invalid block."""

    def __init__(self, index: int, what: str) -> None:
        super().__init__(f"block {index}: {what}")
        self.index = index
        self.what = what


@dataclass(frozen=True, slots=True)
class ChainEnd:
    """The cluster id of a chain, and the index and hash of its last committed block."""

    cluster_id: bytes
    index: int
    hash: bytes


class ChainBuilder:
    """Verifies blocks in order from genesis and saves them in a new store at `path`."""

    def __init__(
        self,
        path: Path,
        head: ChainEnd,
        *,
        replay: Replay | None = None,
        defers: bool = False,
        on_saved: Callable[[Sequence[Block]], None] = lambda _blocks: None,
    ) -> None:
        """The chain must end at `head`. The store is created when block 0 is added.

        With `defers`, the caller must have a node audit the chain
        (`node.system.files.pending_audit`).
        """
        self._path = path
        self._head = head
        self._defers = defers
        self._on_saved = on_saved
        self.auditor = ChainAuditor(replay=replay)
        self._pipeline = Pipeline(self.auditor)
        self._store: ChainStore | None = None
        self._waiting: list[Block] = []
        self._waiting_bytes = 0

    def resume(self, on_block: Callable[[int], None]) -> None:
        """Continue after the blocks that an interrupted builder with the same arguments saved.

        Raises ChainRefusedError or StorageError.
        """
        self._use(store := ChainStore.open(self._path, cache_bytes=0))
        auditor = self.auditor
        while auditor.next_index <= store.last_index:  # the replay needs the recorded results
            blocks = store.blocks_for_members(
                auditor.next_index, max_blocks=_SAVE_BLOCKS, max_bytes=_SAVE_BYTES
            )
            _refuse(auditor.adopt(blocks))
            on_block(blocks[-1].index)

    def add(self, block: Block) -> None:
        """Queue the next block for verification and saving.

        Raises:
            ChainRefusedError: this or an earlier block is invalid or belongs to another cluster.
            StorageError: a batch cannot be saved.
        """
        self._queue(self._pipeline.add(block))

    def drain(self) -> None:
        """Verify all queued blocks. Raises the errors of `add`."""
        self._queue(self._pipeline.drain())

    def finish(self) -> None:
        """Check that the chain ends at `head`, and save the remaining blocks durably.

        Raises:
            ChainRefusedError: a block is missing, or the last block has the wrong hash.
            StorageError: the blocks cannot be saved.
        """
        self.drain()
        tip, head = self.auditor.tip, self._head
        if tip is None or tip.index < head.index:
            raise ChainRefusedError(self.auditor.next_index, "is missing")
        if tip.hash != head.hash:
            detail = f"the last block has hash {tip.hash.hex()}, expected {head.hash.hex()}"
            raise ChainRefusedError(tip.index, detail)
        assert tip.index == head.index, "no block may follow the expected last block"
        if self._waiting:
            self._save()

    def close(self) -> None:
        """Stop the workers and close the store."""
        self._pipeline.close()
        if self._store is not None:
            self._store.close()

    def _queue(self, verified: Iterable[Block]) -> None:
        for block in verified:
            if block.index == 0:
                self._begin(block)
                continue
            self._waiting.append(block)
            self._waiting_bytes += block.size_bytes
            if len(self._waiting) >= _SAVE_BLOCKS or self._waiting_bytes >= _SAVE_BYTES:
                self._save()
        _refuse(self._pipeline.failure)

    def _begin(self, genesis: Block) -> None:
        if genesis.hash != self._head.cluster_id:
            detail = f"belongs to cluster {genesis.hash.hex()}, not {self._head.cluster_id.hex()}"
            raise ChainRefusedError(0, detail)
        self._use(ChainStore.open(self._path, genesis=genesis, cache_bytes=0, restored=True))

    def _use(self, store: ChainStore) -> None:
        self._store = store
        if self._defers:
            self.auditor = ChainAuditor.deferring(store)
            self._pipeline = Pipeline(self.auditor)

    def _save(self) -> None:
        assert self._store is not None, "block 0 must be added first"
        last = self._waiting[-1]
        try:
            check_signature(last)  # never deferred, because it authenticates the earlier blocks
        except InvalidBlockError as error:
            raise ChainRefusedError(last.index, str(error)) from error
        state = HardState(term=last.term, vote=None, commit_index=last.index)
        self._store.save(hard_state=state, truncate_from=None, blocks=self._waiting)
        self._on_saved(self._waiting)
        self._waiting = []
        self._waiting_bytes = 0


def _refuse(failure: AuditFailure | None) -> None:
    if failure is not None:
        raise ChainRefusedError(failure.index, failure.what)
