"""The JSON results of batches and balance samples, and the decoders of a batch's items."""

from decimal import Decimal
from typing import Annotated, Any, Final, Literal, cast

import msgspec
from msgspec import UNSET, Meta

from bitnexus.node.protocol.account_types import Amount, Day, DeclinedError, DeclineReason, Transfer
from bitnexus.node.protocol.json_types import Index, Shape, Time, TransactionId
from bitnexus.node.protocol.operation_results import DeclinedTransfer, OperationResult
from bitnexus.node.protocol.problem_kinds import TYPE_PREFIX, ProblemKind
from bitnexus.node.protocol.shapes import Problem


class FailedTransfer(Shape, frozen=True, kw_only=True):
    """A transfer of a batch that has no recorded outcome. `problem` shows whether to retry."""

    id: TransactionId
    status: Literal["failed"]
    problem: Problem


TransferResult: Final = msgspec.defstruct(
    "TransferResult",
    [
        ("id", TransactionId),
        ("status", Annotated[str, Meta(description="posted, held, declined or failed")]),
        *(
            (field.name, field.type, UNSET)
            for field in msgspec.structs.fields(Transfer)
            if field.name not in {"id", "status"}
        ),
        ("problem", Problem, UNSET),
    ],
    namespace={"__doc__": 'A transfer, or only `id` and `problem` if `status` is "failed".'},
)
"""The OpenAPI schema that covers both `Transfer` and `FailedTransfer`."""

_RESULT: Final = Meta(extra_json_schema={"$ref": "#/components/schemas/TransferResult"})


class TransferResults(Shape, frozen=True, kw_only=True):
    """The outcome of each transfer of a batch, in request order."""

    results: list[Annotated[Any, _RESULT]]


_OPERATION_FIELDS: Final = {
    field.name: field.type
    for shape in (OperationResult, Transfer)
    for field in msgspec.structs.fields(shape)
    if field.name not in {"id", "status"}
}
ListedResult: Final = msgspec.defstruct(
    "OperationResult",
    [
        ("id", TransactionId),
        (
            "status",
            Annotated[str, Meta(description="posted, held, voided, accepted, declined or failed")],
        ),
        *((name, annotation, UNSET) for name, annotation in _OPERATION_FIELDS.items()),
        ("problem", Problem, UNSET),
    ],
    namespace={
        "__doc__": "The result of one operation. A recorded transfer has the fields of `Transfer`, "
        "and a recorded opening or update has the account in `state`. A dry run has no block. If "
        '`status` is "failed", there is only a `problem`.'
    },
)
"""The OpenAPI schema that covers every result of `POST /operations`."""

_LISTED: Final = Meta(extra_json_schema={"$ref": "#/components/schemas/OperationResult"})


class OperationResults(Shape, frozen=True, kw_only=True):
    """The result of each operation, in request order."""

    results: list[Annotated[Any, _LISTED]]
    dry_run: Annotated[bool, Meta(description="True if nothing was recorded")]


class ResultsProblem(Problem, frozen=True, kw_only=True, omit_defaults=True):
    """A problem. For a declined group, or a batch with failed items, it also has every result."""

    results: list[Annotated[Any, _LISTED]] = []  # noqa: RUF012 - msgspec copies it
    dry_run: bool = False


class BalancePoint(Shape, frozen=True, kw_only=True):
    """One entry's change of the balance, and the resulting balance."""

    version: int
    date: Day
    timestamp: Time
    amount: Amount
    balance: Amount


class BalanceSample(Shape, frozen=True, kw_only=True):
    """The balance after every `step` entries, oldest first. The last item is the newest entry."""

    balances: list[BalancePoint]
    step: int
    read_index: Index


def read_result(document: object) -> Transfer | FailedTransfer:
    """Convert one entry of a batch's `results` to its struct. Raises msgspec.ValidationError."""
    if isinstance(document, dict) and document.get("status") == "failed":
        return msgspec.convert(document, FailedTransfer)
    return msgspec.convert(document, Transfer)


def read_listed(document: object) -> Transfer | OperationResult | FailedTransfer:
    """Convert one result of `POST /operations` to its struct. Raises msgspec.ValidationError."""
    fields = document if isinstance(document, dict) else {}
    if fields.get("dry_run") or fields.get("kind") in ("open", "update", "lock_period"):
        return msgspec.convert(document, OperationResult)
    if fields.get("status") == "declined":
        return msgspec.convert(document, DeclinedTransfer)
    return read_result(document)


def decline_of(problem: Problem) -> DeclinedError | None:
    """Return the decline that a problem describes, or None for any other problem."""
    if problem.type != TYPE_PREFIX + ProblemKind.DECLINED:
        return None
    return DeclinedError(
        cast("DeclineReason", problem.reason or ""),
        problem.id or "",
        account=problem.account,
        available=None if problem.available is None else Decimal(problem.available),
        last=problem.last or None,
        message=problem.detail,
    )
