"""What a call of the Python client ends with: receipts, errors, and a batch that has some of each.

The same for what is sent over HTTP and over the client port, whose refusals are problems alike.
Relies on the shapes of the HTTP API.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final
from uuid import UUID

import msgspec

from bitnexus.consensus.payload import DECODE_ERRORS, InvalidTransactionError
from bitnexus.consensus.transaction import decode_transaction, encode_transaction
from bitnexus.node.api.problem_kinds import TYPE_PREFIX, ProblemKind
from bitnexus.node.api.shapes import NewTransaction, Problem, Receipt
from bitnexus.node.client.errors import (
    AccessError,
    BatchError,
    ChangeRefusedError,
    ClusterMismatchError,
    ConflictError,
    InvalidContentError,
    LedgerClientError,
    LedgerFullError,
    NotFoundError,
    ProtocolError,
    RejectedError,
    UnavailableError,
    UnknownOutcomeError,
    UsageError,
)
from bitnexus.node.client.retrying import (
    RETRIED,
    Failure,
    OutOfTimeError,
    failure_of,
    problem_of,
    worse_of,
)
from bitnexus.node.input.uuid7 import choose_id

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from bitnexus.node.client.http import Response
    from bitnexus.node.client.retrying import Attempts

_OK: Final = range(200, 300)
_NOT_ALLOWED: Final = frozenset(
    {TYPE_PREFIX + ProblemKind.UNAUTHENTICATED, TYPE_PREFIX + ProblemKind.FORBIDDEN}
)
_NOT_FOUND: Final = 404
_CONFLICT: Final = 409
_FINAL_KINDS: Final = frozenset({TYPE_PREFIX + ProblemKind.CONFLICT})
FINAL_ERRORS: Final = (RejectedError, ProtocolError)
"""After these no further attempt is made."""


def lost(identifier: UUID, error: OutOfTimeError) -> LedgerClientError:
    """What a transaction ends with whose time is up."""
    if error.failure.may_be_recorded:
        return UnknownOutcomeError(identifier, error.failure.detail)
    if error.failure.is_full:
        return LedgerFullError(error.failure.detail)
    return UnavailableError(error.failure.detail)


def check_known(identifier: UUID, error: LedgerClientError, attempts: Attempts) -> None:
    """Raise UnknownOutcomeError where a refusal says nothing of what an earlier attempt did."""
    if not _is_known(error, attempts):
        raise UnknownOutcomeError(identifier, str(error)) from error


def _is_known(error: LedgerClientError, attempts: Attempts) -> bool:
    """Whether nothing is recorded of what was refused.

    A node, or what stands before it, may refuse what another one has recorded; only a conflict
    tells that the chain holds something else. An answer that cannot be read tells nothing.
    """
    if isinstance(error, ProtocolError):
        return False
    return isinstance(error, ConflictError) or not attempts.may_be_recorded


def refusal(problem: Problem) -> RejectedError:
    """What a problem is raised as that no further attempt would change."""
    if problem.type in _NOT_ALLOWED:
        return AccessError(problem)
    if problem.type == TYPE_PREFIX + ProblemKind.CLUSTER_MISMATCH:
        return ClusterMismatchError(problem)
    if problem.status == _NOT_FOUND:
        return NotFoundError(problem)
    if problem.reason is not None:
        return ChangeRefusedError(problem, problem.reason)
    if problem.status == _CONFLICT:
        return ConflictError(problem)
    return RejectedError(problem)


def has_outcomes(response: Response) -> bool:
    """Whether an answer says what became of each transaction; raises if all are rejected."""
    if response.status_code in RETRIED:
        try:
            return msgspec.json.decode(response.content, type=_MaybeOutcomes).receipts is not None
        except DECODE_ERRORS:
            return False
    if response.status_code in _OK or response.status_code == _CONFLICT:
        return True
    raise refusal(problem_of(response))


def with_id(new: NewTransaction) -> NewTransaction:
    """Return the transaction with a UUID as its id. Raises InvalidContentError."""
    given = None if new.id is msgspec.UNSET else new.id
    key = None if new.key is msgspec.UNSET else new.key
    try:
        identifier = choose_id(given, user_id=new.user_id, key=key)
    except InvalidTransactionError as error:
        raise InvalidContentError(error.field, error.detail) from None
    return msgspec.structs.replace(new, id=identifier)


def without_key(new: NewTransaction) -> NewTransaction:
    """Return the transaction as it is sent. Nodes before 0.3 reject the field `key`."""
    return new if new.key is msgspec.UNSET else msgspec.structs.replace(new, key=msgspec.UNSET)


def canonical_bytes(new: NewTransaction) -> bytes:
    """The transaction as it is recorded.

    Raises InvalidContentError also for what JSON would change on its way, such as NaN.
    """
    assert isinstance(new.id, UUID), "`with_id` was called"
    try:
        return encode_transaction(
            transaction_id=new.id.bytes, user_id=new.user_id, kind=new.kind, payload=new.payload
        )
    except InvalidTransactionError as error:
        raise InvalidContentError(error.field, error.detail) from error


def checked(receipt: Receipt, transaction_id: object) -> Receipt:
    """Return the receipt of the id `transaction_id`; raises ProtocolError where it is another's."""
    if receipt.id != str(transaction_id):
        raise ProtocolError(f"a receipt of {receipt.id} came for {transaction_id}")
    return receipt


def as_recorded(new: NewTransaction, raw: bytes) -> NewTransaction:
    """Return the transaction of some canonical bytes, with a payload of its own.

    The caller's may change while the call lasts, and every attempt must send the same.
    """
    payload = msgspec.msgpack.decode(decode_transaction(raw).payload)
    return msgspec.structs.replace(new, payload=payload)


class _MaybeOutcomes(msgspec.Struct):
    """A problem that is the same for all of a batch has the problem of each beside it."""

    receipts: list[msgspec.Raw] | None = None


class Batch:
    """A batch under way: what is still to be sent, and what became of the rest."""

    def __init__(self, transactions: Iterable[NewTransaction]) -> None:
        """Gives an id to each that has none; raises UsageError."""
        if not isinstance(transactions, Iterable):
            raise UsageError(f"a batch is a list of NewTransaction, not {type(transactions)}")
        transactions = list(transactions)
        self.outcomes: list[Receipt | LedgerClientError | None] = [None] * len(transactions)
        """What became of each; None for those that are open."""
        self.open: dict[int, NewTransaction] = {}
        self.raw: dict[int, bytes] = {}
        """The canonical bytes of those that are open."""
        for position, new in enumerate(transactions):
            if not isinstance(new, NewTransaction):
                raise UsageError(f"transaction {position} is no NewTransaction: {type(new)}")
            identified = with_id(new)
            self.raw[position] = raw = canonical_bytes(identified)
            self.open[position] = as_recorded(identified, raw)

    def settle(self, outcomes: Sequence[Receipt | Problem]) -> Failure | None:
        """Take the outcomes of an answer; return why some transactions are still open, if any."""
        if len(outcomes) != len(self.open):
            raise ProtocolError(f"{len(outcomes)} outcomes for {len(self.open)} transactions")
        for outcome, new in zip(outcomes, self.open.values(), strict=True):
            if isinstance(outcome, Receipt):
                checked(outcome, new.id)
        failure = None
        for position, outcome in zip(list(self.open), outcomes, strict=True):
            if isinstance(outcome, Problem):
                if outcome.type not in _FINAL_KINDS:
                    failure = worse_of(failure, failure_of(outcome))
                    continue
                self.outcomes[position] = refusal(outcome)
            else:
                self.outcomes[position] = outcome
            del self.open[position], self.raw[position]
        return failure

    def give_up(self, error: OutOfTimeError) -> None:
        """End what is still open."""
        self._end(lambda identifier: lost(identifier, error))

    def refuse(self, error: LedgerClientError, attempts: Attempts) -> None:
        """End what is still open by a refusal of all of it.

        Raises it where nothing of the batch is recorded, nor may be by an earlier attempt.
        """
        is_known = _is_known(error, attempts)
        if is_known and len(self.open) == len(self.outcomes):
            raise error
        self._end(lambda each: error if is_known else UnknownOutcomeError(each, str(error)))

    def _end(self, outcome: Callable[[UUID], LedgerClientError]) -> None:
        for position, new in self.open.items():
            assert isinstance(new.id, UUID)
            self.outcomes[position] = outcome(new.id)
        self.open.clear()
        self.raw.clear()

    def receipts(self) -> list[Receipt]:
        """Return the receipts of a batch that has all of them; raises BatchError."""
        receipts = [outcome for outcome in self.outcomes if isinstance(outcome, Receipt)]
        if len(receipts) == len(self.outcomes):
            return receipts
        raise BatchError(tuple(outcome for outcome in self.outcomes if outcome is not None))
