"""The work that `Pipeline` gives to a worker: all checks of a range except its links and ids.

A worker can only confirm blocks. The parent checks every other block itself, so the parent alone
defines each error, and a missing piece of state or a killed worker only costs time.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from bitnexus.consensus.accounts.ranges import RangeBooks, check_client_signatures, records_fault
from bitnexus.consensus.accounts.results import (
    AccountState,
    Decision,
    StatusChange,
    decode_account,
    decode_decision,
)
from bitnexus.consensus.block import (
    InvalidBlockError,
    block_from_parts,
    check_content,
    check_signature,
)
from bitnexus.consensus.payload import DECODE_ERRORS, InvalidTransactionError


@dataclass(frozen=True, slots=True)
class PartialBooks:
    """The part of the books that a range probably reads. Any other read raises KeyError."""

    accounts: dict[str, bytes | None]
    decisions: dict[bytes, bytes | None]
    status_changes: dict[bytes, StatusChange | None]
    lock: str | None

    def account(self, name: str) -> AccountState | None:
        """See `Books.account`."""
        state = self.accounts[name]
        return None if state is None else decode_account(state)

    def decision(self, operation_id: bytes) -> Decision | None:
        """See `Books.decision`."""
        raw = self.decisions[operation_id]
        return None if raw is None else decode_decision(raw)

    def status_change(self, transfer_id: bytes) -> StatusChange | None:
        """See `Books.status_change`."""
        return self.status_changes[transfer_id]

    def locked_through(self) -> str | None:
        """See `Books.locked_through`."""
        return self.lock

    def last_record(self, user_id: str) -> bytes | None:
        """Raise KeyError, so that the parent checks conditional records."""
        raise KeyError(user_id)


def confirm_range(
    parts: Sequence[tuple[bytes, bytes, bytes]], before: PartialBooks, chain_format: int
) -> list[bool]:
    """Return whether each block is confirmed. `parts` are the arguments of `block_from_parts`."""
    books, undecided = RangeBooks(before, chain_format), set()
    try:
        blocks = [block_from_parts(*one) for one in parts]
        for block in blocks:
            check_content(block)
            check_signature(block)
        for block in blocks:
            try:
                books.check(block)
            except KeyError:
                undecided.add(block.hash)
                books.adopt(block)
        for block in blocks:
            check_client_signatures(block.header.cluster_id, block)
    except (InvalidBlockError, InvalidTransactionError, *DECODE_ERRORS):  # `before` is unverified
        return [False] * len(parts)
    return [block.hash not in undecided and records_fault(block) is None for block in blocks]
