"""The follower's side of AppendEntries: verifies the leader's blocks and updates the log.

Every block is verified before it enters the log. The follower truncates its log only for a verified
block that conflicts with a local block. A difference that Raft's safety properties rule out raises
`ContradictionError`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bitnexus.consensus.block import InvalidBlockError, decode_block, verify_block
from bitnexus.consensus.messages import AppendRejection, AppendReply

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Sequence

    from bitnexus.consensus.block import Block
    from bitnexus.consensus.log import Log
    from bitnexus.consensus.messages import Append


class ContradictionError(Exception):
    """Two logs differ in a way that Raft forbids, because of corruption or a malicious node."""


class AppendHandler:
    """Applies the current leader's `Append` messages to a log."""

    def __init__(self, log: Log, cluster_id: bytes, *, dropped: Counter[str]) -> None:
        """Create a handler that counts rejected blocks in `dropped`, keyed by the violated rule."""
        self._log = log
        self._cluster_id = cluster_id
        self._dropped = dropped

    def take(self, append: Append) -> AppendReply | AppendRejection:
        """Append the new valid blocks and return the reply to send once the blocks are saved.

        Raises ContradictionError if a block contradicts the local log. Earlier blocks are kept.
        """
        previous = append.previous_index
        if previous <= self._log.last_index and (
            self._log.hash_at(previous) == append.previous_hash
        ):
            return AppendReply(append.term, match_index=self._take_blocks(append))
        if previous <= self._log.last_index:
            self._check_may_differ(previous, append.previous_term)
        return self._rejection(append)

    def take_committed(self, first: int, blocks: Sequence[bytes]) -> int:
        """Append committed blocks fetched from another member, starting at index `first`.

        Return the index up to which both logs match. Append nothing if the blocks before `first`
        are not known to be committed locally. Raises ContradictionError.
        """
        log = self._log
        if not 0 < first <= log.commit_index + 1:
            return log.commit_index
        index = first - 1
        for raw in blocks:
            try:
                if index + 1 > log.commit_index:
                    self._enter(decode_block(raw), index + 1)
            except InvalidBlockError as error:
                self._dropped[f"invalid block: {error.rule}"] += 1
                break
            index += 1
        return max(index, log.commit_index)

    def _rejection(self, append: Append) -> AppendRejection:
        """Build a rejection with a hint of the index from which the leader should retry."""
        hint = self._log.last_at_or_below_term(append.previous_index, append.previous_term)
        return AppendRejection(
            term=append.term,
            previous_index=append.previous_index,
            hint_index=hint,
            hint_term=self._log.term_at(hint),
        )

    def _take_blocks(self, append: Append) -> int:
        """Append the message's blocks and return the index up to which the logs match."""
        index = append.previous_index
        for raw in append.blocks:
            try:
                if not self._take_block(decode_block(raw), index + 1, append.term):
                    break
            except InvalidBlockError as error:
                self._dropped[f"invalid block: {error.rule}"] += 1
                break
            index += 1
        return index

    def _take_block(self, block: Block, index: int, leader_term: int) -> bool:
        """Append the leader's block at `index`. Return False if its term is in the future.

        "If an existing entry conflicts with a new one (same index but different terms), delete the
        existing entry and all that follow it" (paper, figure 2), and only then. Raises
        InvalidBlockError, or ContradictionError if the local block must not be replaced.
        """
        if block.term > leader_term:
            self._dropped["block of a future term"] += 1
            return False
        self._enter(block, index)
        return True

    def _enter(self, block: Block, index: int) -> None:
        """Verify `block` and store it at `index`, truncating any conflicting blocks."""
        log = self._log
        if index <= log.last_index and log.hash_at(index) == block.hash:
            return
        parent = log.tip_at(index - 1)
        electors = log.roster.electors(index)
        tip = verify_block(parent, block, cluster_id=self._cluster_id, sealers=electors)
        log.roster.verify(block)
        if index <= log.last_index:
            self._check_may_differ(index, block.term)
            log.truncate_from(index)
        log.append(block, tip)

    def _check_may_differ(self, index: int, term: int) -> None:
        """Raise ContradictionError unless a block of `term` may replace local block `index`."""
        if index <= self._log.commit_index:
            raise ContradictionError(f"the leader's block {index} differs from the committed block")
        if self._log.term_at(index) == term:
            raise ContradictionError(f"two blocks with index {index} and the same term")
