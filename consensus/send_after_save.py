"""Holds Raft messages back until the term, vote and blocks that they depend on are on disk.

A message depends on the term and vote at its creation and on the blocks that it acknowledges. It is
sent once all of these are durable ("updated on stable storage before responding to RPCs", paper,
figure 2), and dropped if the term has changed by then. `SendAfterSave` also decides what to save
next. At most one save is in flight.
"""

from typing import Final

from bitnexus.consensus.log import Log
from bitnexus.consensus.membership.changes import may_use_reserve
from bitnexus.consensus.messages import (
    AppendReply,
    HeartbeatReply,
    MemberId,
    PreVoteReply,
    PreVoteRequest,
    RaftMessage,
)
from bitnexus.consensus.ready import NEVER_US, HardState, Outgoing, Save

NO_PAUSE: Final = 0
REFUSED_PAUSE_US: Final = 1_000_000
"""The delay before retrying a save that failed even though it could use the reserved space."""


class SendAfterSave:
    """Tracks the durable hard state, the save in flight and the held-back messages."""

    def __init__(self, durable: HardState) -> None:
        """Start from `durable`, the hard state that was read from the disk."""
        self.durable = durable
        self._save: Save | None = None
        self._save_started_us = 0
        self._retry_votes_at_us = NO_PAUSE
        self._retry_blocks_at_us = NO_PAUSE
        self._waiting: list[tuple[Outgoing, int]] = []

    def next_save(
        self, log: Log, *, term: int, vote: MemberId | None, now_us: int, holds_back: bool
    ) -> Save | None:
        """Return the next save, or None if a save is in flight or nothing can be saved now.

        With `holds_back`, only data that may use the disk reserve is saved (`may_use_reserve`):
        first the term and vote alone, then the blocks up to the last block without user
        transactions.
        """
        if now_us >= self._retry_votes_at_us:
            self._retry_votes_at_us = NO_PAUSE
        if now_us >= self._retry_blocks_at_us:
            self._retry_blocks_at_us = NO_PAUSE
        if self._save is not None:
            return None
        is_hard_state_durable = self.is_hard_state_durable(term, vote)
        from_us = self._retry_blocks_at_us if is_hard_state_durable else self._retry_votes_at_us
        if now_us < from_us:
            return None
        through = log.last_index
        if holds_back:
            through = log.last_unsaved_internal_index if is_hard_state_durable else 0
        if is_hard_state_durable and not log.has_unsaved(through):
            return None
        truncate_from, blocks = log.take_save(through)
        # The saved commit index must not exceed the blocks that this save makes durable.
        last_index = blocks[-1].index if blocks else log.saved_index
        hard_state = HardState(term, vote, min(log.commit_index, last_index))
        self._save = Save(hard_state, truncate_from, blocks)
        self._save_started_us = now_us
        return self._save

    def saved(self, save: Save) -> None:
        """Record that `save` is durable."""
        assert save is self._save, "only the save in flight can complete"
        self._save = None
        self.durable = save.hard_state

    def refused(self, save: Save, now_us: int) -> None:
        """Record that `save` failed on a full disk. Its dependent messages stay held back."""
        assert save is self._save, "only the save in flight can complete"
        self._save = None
        if may_use_reserve(save.blocks):
            self._retry_blocks_at_us = now_us + REFUSED_PAUSE_US
        if not save.blocks:
            self._retry_votes_at_us = now_us + REFUSED_PAUSE_US

    @property
    def resume_us(self) -> int:
        """The time at which a refused save may be retried, or `NEVER_US` if none was refused."""
        return min(self._retry_votes_at_us or NEVER_US, self._retry_blocks_at_us or NEVER_US)

    @property
    def started_us(self) -> int | None:
        """When the save in flight began, or None if no save is in flight."""
        return None if self._save is None else self._save_started_us

    def saving_us(self, now_us: int) -> int:
        """Return the elapsed time of the save in flight, or 0 if there is none."""
        return 0 if self._save is None else now_us - self._save_started_us

    def add(self, outgoing: Outgoing, match_index: int) -> None:
        """Hold back a message until the blocks up to `match_index` are saved.

        A heartbeat reply replaces the previous reply to the same member, and an acknowledgement
        replaces an identical one. They would otherwise pile up while a save stalls or the disk is
        full.
        """
        if isinstance(outgoing.message, HeartbeatReply):
            self._waiting = [kept for kept in self._waiting if not _is_reply_to(outgoing, kept[0])]
        elif isinstance(outgoing.message, AppendReply):
            self._waiting = [kept for kept in self._waiting if kept[0] != outgoing]
        self._waiting.append((outgoing, match_index))

    def is_hard_state_durable(self, term: int, vote: MemberId | None) -> bool:
        """Return True if `term` and `vote` are durable."""
        return (self.durable.term, self.durable.vote) == (term, vote)

    def release(self, term: int, vote: MemberId | None, saved_index: int) -> list[Outgoing]:
        """Return the messages that may be sent now, in order. Drop messages of earlier terms."""
        if not self.is_hard_state_durable(term, vote):
            return []
        waiting, self._waiting = self._waiting, []
        released = []
        for outgoing, match_index in waiting:
            if not _is_current(outgoing.message, term):
                continue
            if match_index > saved_index:
                self._waiting.append((outgoing, match_index))
            else:
                released.append(outgoing)
        return released


def _is_reply_to(news: Outgoing, kept: Outgoing) -> bool:
    return kept.target == news.target and isinstance(kept.message, HeartbeatReply)


def _is_current(message: RaftMessage, term: int) -> bool:
    """Return True if `message` is still valid in `term`.

    Pre-vote requests and granted pre-votes carry a later term. All other messages carry `term`.
    """
    granted = isinstance(message, PreVoteReply) and message.granted
    if granted or isinstance(message, PreVoteRequest):
        return message.term > term
    return message.term == term
