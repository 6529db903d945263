"""The reasons for refusing a membership change, as reported to clients."""

from enum import StrEnum, unique
from typing import Final

from bitnexus.consensus.errors import PicklableError

MAX_ADDRESS_BYTES: Final = 255


@unique
class ChangeRefusal(StrEnum):
    """The reason why a membership change or a leadership transfer was refused."""

    NOT_LEADER = "not-leader"
    TRANSFER_UNDER_WAY = "transfer-under-way"
    CHANGE_UNDER_WAY = "change-under-way"
    NO_COMMIT_IN_TERM = "no-commit-in-term"
    UNKNOWN_MEMBER = "unknown-member"
    INVALID = "invalid-change"
    FORMER_MEMBER = "former-member"
    NOT_CAUGHT_UP = "not-caught-up"
    NO_QUORUM = "no-quorum"
    FORMAT_NOT_ACCEPTED = "format-not-accepted"


class ChangeError(PicklableError, ValueError):
    """A change was refused and had no effect. `detail` is a human-readable explanation."""

    def __init__(self, reason: ChangeRefusal, detail: str) -> None:
        super().__init__(detail)
        self.reason = reason
        self.detail = detail


TRANSIENT_REFUSALS: Final = frozenset(
    {
        ChangeRefusal.TRANSFER_UNDER_WAY,
        ChangeRefusal.CHANGE_UNDER_WAY,
        ChangeRefusal.NO_COMMIT_IN_TERM,
    }
)
"""The refusal reasons that are temporary, so the caller should retry after a short delay."""
