"""What a call of the Python client may raise: one type for each thing a caller does differently.

Relies on the shapes of the HTTP API, and on the core for what a transaction must be.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from bitnexus.consensus.errors import PicklableError
from bitnexus.consensus.payload import InvalidTransactionError

if TYPE_CHECKING:
    from uuid import UUID

    from bitnexus.node.api.shapes import Problem, Receipt


class LedgerClientError(PicklableError):
    """Base of every error of a call: catch it where all of them are handled alike.

    Each subclass says what to do. In short: after UnavailableError call again later; after
    UnknownOutcomeError call again with the id that it carries, and nothing is recorded twice;
    after any other one correct the call, the client's rights or its addresses first.
    """


class UsageError(LedgerClientError, ValueError):
    """The program makes a mistake, and nothing was sent: correct it, since no retry can help.

    Such are a closed client, a LedgerClient on a second event loop, or an id that is none.
    """


class InvalidContentError(UsageError, InvalidTransactionError):
    """The transaction breaks a rule, and nothing was sent: correct what `field` names."""


class RejectedError(LedgerClientError):
    """The ledger refused for good, and nothing was recorded: correct what `problem` names."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(problem.detail)
        self.problem = problem


class ConflictError(RejectedError):
    """The id is in the chain, or on its way there, with other content: use a new id for that."""


class AccessError(RejectedError):
    """The nodes do not know the client's token, or it lacks the right: give the client another."""


class NotFoundError(RejectedError):
    """There is no such block, transaction or member: check the name, or ask again later."""


class ClusterMismatchError(RejectedError):
    """None of the client's nodes belongs to its cluster. Check the URLs and the cluster id."""


class ChangeRefusedError(RejectedError):
    """The cluster does not make this change: do first what `reason`, one word, calls for."""

    def __init__(self, problem: Problem, reason: str) -> None:
        super().__init__(problem)
        self.reason = reason


class UnavailableError(LedgerClientError):
    """No node could do it in time, and nothing was recorded: call again later."""


class LedgerFullError(UnavailableError):
    """The nodes' disks are full, and nothing was recorded: free space there, then call again."""


class UnknownOutcomeError(LedgerClientError):
    """It may be recorded, or not. Call again with the same id to find out, and to record it."""

    def __init__(self, transaction_id: UUID, detail: str) -> None:
        super().__init__(f"transaction {transaction_id} may be recorded: {detail}")
        self.transaction_id = transaction_id


class UnknownChangeFateError(LedgerClientError):
    """A change of the cluster may be made, or not: look at `members()` to find out."""


class BatchError(LedgerClientError):
    """Some transactions of a batch have no receipt: go through `outcomes`, one for each, in order.

    An outcome is a receipt, or the error that the transaction would have ended with alone.
    """

    def __init__(self, outcomes: tuple[Receipt | LedgerClientError, ...]) -> None:
        failed = [outcome for outcome in outcomes if isinstance(outcome, LedgerClientError)]
        super().__init__(f"{len(failed)} of {len(outcomes)} have no receipt; first: {failed[0]}")
        self.outcomes = outcomes


class NoHttpError(LedgerClientError):
    """The call needs the HTTP address of a node: give the client one beside the client ports."""


class ProtocolError(LedgerClientError):
    """What answered is no ledger, or speaks another version: check the client's URLs."""


class PositionError(ProtocolError):
    """The chain lacks the block at which a subscription resumes, for example after a restore.

    Blocks that the subscriber has processed are gone. Reconcile, then resume from an earlier block.
    """


class NotProvedError(ProtocolError):
    """What a node gave as a proof or a signed head does not hold, or is of another ledger."""
