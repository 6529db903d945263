"""The bodies of the webhooks that `bitnexus relay` sends, for the OpenAPI document."""

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, UnsetType

from bitnexus.node.api.streams.event_filter import ChangedAccount
from bitnexus.node.protocol.account_types import PeriodLock, Transfer
from bitnexus.node.protocol.json_types import Position, Shape, Time, TransactionId

_TransferType = Literal[
    "transfer.posted", "transfer.held", "transfer.voided", "transfer.expired", "transfer.declined"
]
_AccountType = Literal["account.opened", "account.updated"]
_PeriodType = Literal["period.locked"]


class TransferWebhook(Shape, frozen=True, kw_only=True):
    """A transfer, hold or follow-up, with its status directly after the operation."""

    type: _TransferType
    timestamp: Time
    data: Transfer


class AccountWebhook(Shape, frozen=True, kw_only=True):
    """An account that was opened or updated."""

    type: _AccountType
    timestamp: Time
    data: ChangedAccount


class PeriodWebhook(Shape, frozen=True, kw_only=True):
    """A new period lock."""

    type: _PeriodType
    timestamp: Time
    data: PeriodLock


class TruncatedData(Shape, frozen=True, kw_only=True):
    """The fields that identify an operation."""

    id: TransactionId
    position: Position
    kind: str | UnsetType = UNSET
    status: str | UnsetType = UNSET
    account: str | None = None
    original: str | None = None
    reference: str | None = None
    reason: str | None = None
    through: str | None = None


class TruncatedWebhook(Shape, frozen=True, kw_only=True):
    """The short form of any webhook, which follows a response with status 413."""

    type: Literal[_TransferType, _AccountType, _PeriodType]
    timestamp: Time
    data: TruncatedData
    truncated: Annotated[bool, Meta(description="Always true. Other webhooks omit this field")]


WEBHOOKS: Final[dict[str, type]] = {
    "transfer": TransferWebhook,
    "account": AccountWebhook,
    "period": PeriodWebhook,
    "truncated": TruncatedWebhook,
}
