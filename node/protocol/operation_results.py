"""The results of the operations of a group or a batch, in Python and in JSON.

A recorded transfer, hold or follow-up is a `Transfer`. Every other result is an `OperationResult`.
"""

from collections.abc import Sequence
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Final, Literal

from msgspec import Meta

from bitnexus.node.protocol.account_types import (
    Account,
    DeclinedError,
    DeclineReason,
    Forced,
    OperationKind,
    Posting,
    Transfer,
    TransferStatus,
)
from bitnexus.node.protocol.json_types import (
    Author,
    Hash,
    Index,
    Position,
    Shape,
    Time,
    TransactionId,
)

if TYPE_CHECKING:
    _Kind = OperationKind
    _Status = Literal[TransferStatus, "accepted"]
    _Reason = DeclineReason
else:  # A client must still decode a value that a later version adds.
    _Kind = _Status = _Reason = str

_Detail = Annotated[str, Meta(description="The explanation of a decline")]
_GROUP_DECLINED: Final = "group_declined"


class DeclinedTransfer(Transfer, frozen=True, kw_only=True):
    """A recorded transfer of a group or a batch that was declined."""

    detail: _Detail


class OperationResult(Shape, frozen=True, kw_only=True, omit_defaults=True):
    """A recorded opening, update or period lock, or any operation of a dry run.

    The result of a dry run has no `index`, `position`, `block_hash` or `timestamp`.
    """

    id: TransactionId
    kind: _Kind
    status: _Status
    """Either "declined", or the status of a transfer, or "accepted" for any other operation."""
    dry_run: Annotated[bool, Meta(description="True if nothing was recorded")] = False
    postings: list[Posting] = []  # noqa: RUF012 - msgspec copies it
    state: Account | None = None
    """The current account, after a recorded opening or update."""
    through: Annotated[str, Meta(description="The last date of a period lock")] | None = None
    index: Index | None = None
    position: Position | None = None
    block_hash: Hash | None = None
    timestamp: Time | None = None
    author: Author | None = None
    reason: _Reason | None = None
    account: str | None = None
    available: Decimal | None = None
    detail: _Detail | None = None
    forced: Forced = False


type AnyResult = Transfer | OperationResult


def raise_group_decline(results: Sequence[AnyResult]) -> None:
    """Raise the DeclinedError of the member that has caused a group's decline, if there is one."""
    for position, one in enumerate(results):
        if one.reason is not None and one.reason != _GROUP_DECLINED:
            assert isinstance(one, DeclinedTransfer | OperationResult)
            is_named = one.account is None or repr(one.account) in (one.detail or "")
            account = "" if is_named else f" (account {one.account!r})"
            raise DeclinedError(
                one.reason,
                one.id,
                account=one.account,
                available=one.available,
                message=f"operation {position} of the group{account} was {one.detail}",
                position=position,
            )
