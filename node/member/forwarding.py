"""A follower's forwarding: sends its clients' transactions to the leader, and handles refusals.

Transactions wait in a queue until the next pump, which packs them into numbered `Forward` messages.
An ordered batch bypasses the queue, and is one message. The leader responds only with refusals. A
follower learns of a success when it applies the block, and `resends.py` repeats everything else.

A write is reported as refused only if no copy of it can commit. A refusal names one message, so it
proves this only if that message held the only copy. `PendingSubmissions` therefore records the
number of each message that is built here, and numbers are unique until the member restarts.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.messages import Forward, ForwardRefusal, MemberId
from bitnexus.node.member.build_outcome import no_space, queue_full
from bitnexus.node.member.channel import Channel
from bitnexus.node.member.effects import Envelope
from bitnexus.node.member.pending_submissions import PendingSubmissions, Submission
from bitnexus.node.member.resends import RESEND_US
from bitnexus.node.member.route import Route

FORWARD_BYTES: Final = 1 << 20
FORWARD_TRANSACTIONS: Final = 2_000
FORWARDS_PER_PUMP: Final = 4
TRANSIT_BYTES: Final = 256 << 10
"""A follower allows one more `RESEND_US` for this many bytes of a forwarded message."""


class Forwarding(Route):
    """A follower's route to one leader."""

    def __init__(
        self,
        leader: MemberId,
        pending: PendingSubmissions,
        *,
        numbers: Iterator[int],
        send: Callable[[Envelope], None],
    ) -> None:
        """`numbers` yields the numbers of the messages, and continues across leaders."""
        self._leader = leader
        self._pending = pending
        self._numbers = numbers
        self._send = send
        self._unsent: list[bytes] = []
        """The ids to forward, oldest first."""

    @property
    def transit_us(self) -> int:
        """The time that the oldest message may need on a slow link."""
        size_bytes = min(self._pending.size_bytes, FORWARD_BYTES)
        return RESEND_US * (1 + size_bytes // TRANSIT_BYTES)

    def send_new(self, transactions: dict[bytes, bytes], _authors: Mapping[bytes, str], /) -> bool:
        """Queue the transactions, unless another submission has already queued their ids."""
        if self._pending.is_disjoint(transactions):
            self._unsent += transactions
        return True

    def resend(self, ids: Sequence[bytes], /) -> bool:
        """Queue pending transactions again. The refused ones come last, to share a message."""
        self._unsent += sorted(ids, key=self._pending.is_refused)
        return True

    def send_batch(self, batch: Submission, /) -> bool:
        """Send the unsettled transactions of an ordered batch in one message."""
        number = next(self._numbers)
        transactions = self._pending.unsettled_part(batch)
        for transaction_id in transactions:
            self._pending.note_forward(transaction_id, number)
        authors = (batch.author,) if batch.author else ()
        forward = Forward(number, _plain(transactions.values()), is_ordered=True, authors=authors)
        self._send(Envelope(self._leader, Channel.BULK, forward))
        return True

    def flush(self) -> bool:
        """Send up to `FORWARDS_PER_PUMP` messages. Return True if more transactions are queued."""
        if not self._unsent:
            return False
        for _ in range(FORWARDS_PER_PUMP):
            forward = self._take_forward()
            if forward is None:
                break
            self._send(Envelope(self._leader, Channel.BULK, forward))
        return bool(self._unsent)

    def discard_unsent(self) -> None:
        """Empty the queue."""
        self._unsent.clear()

    def _take_forward(self) -> Forward | None:
        """Remove and return the oldest unsettled transactions that fit in one message, or None."""
        number = next(self._numbers)
        transactions: list[bytes] = []
        authors: list[str] = []
        size_bytes = 0
        taken = 0
        is_resent = False
        for transaction_id in self._unsent:
            raw = self._pending.raw_of(transaction_id)
            if raw is not None:
                is_refused = self._pending.is_refused(transaction_id)
                if transactions and is_refused != is_resent:
                    break  # new writes must not share the precedence of a resend
                size_bytes += len(raw)
                if size_bytes > FORWARD_BYTES or len(transactions) == FORWARD_TRANSACTIONS:
                    break
                transactions.append(raw)
                authors.append(self._pending.author_of(transaction_id))
                is_resent = is_refused
                self._pending.note_forward(transaction_id, number)
            taken += 1
        del self._unsent[:taken]
        if not transactions:
            return None
        if len(set(authors)) == 1:
            authors = authors[:1] if authors[0] else []
        return Forward(number, _plain(transactions), authors=tuple(authors), is_resent=is_resent)


def settle_refusal(pending: PendingSubmissions, refusal: ForwardRefusal) -> None:
    """Pass a refusal on to this member's clients. It may come from a former leader."""
    refusal_of = queue_full
    if refusal.is_disk_full:
        detail = f"{AlarmCode.NOSPACE}: the leader rejected the transaction because disks are full"
        refusal_of = partial(no_space, detail=detail)
    batches: dict[Submission, None] = {}
    for refused in refusal.transaction_ids:
        batches.update(dict.fromkeys(pending.refuse(refused, refusal.number, refusal_of)))
    for batch in batches:
        # The rest of an ordered batch must not be resent without the refused transactions.
        pending.expire(batch, cause="the leader refused a part of the batch")


def _plain(transactions: Iterable[bytes]) -> tuple[bytes, ...]:
    """Convert each `ValidatedOperation` to `bytes`, because msgspec encodes no subclass."""
    return tuple(map(bytes, transactions))
