"""The base classes of the errors of `Node` and of the clients. A decline belongs to both."""

from typing import Any

from bitnexus.consensus.errors import PicklableError


class LedgerError(PicklableError):
    """The base class of the errors of a node's Python interface."""


class LedgerClientError(PicklableError):
    """The base class of all client errors.

    After UnavailableError, retry later. After UnknownOutcomeError, retry with the same id, which
    never records a transaction twice. After any other error, first fix the call, token or URLs.
    """


class BatchError(LedgerClientError):
    """Some transactions of a batch have no receipt.

    `outcomes` contains a `Receipt` (a `Transfer` for a batch of transfers) or a LedgerClientError
    for each transaction, in the order of the batch.
    """

    def __init__(self, outcomes: tuple[Any, ...]) -> None:
        failed = [outcome for outcome in outcomes if isinstance(outcome, Exception)]
        super().__init__(
            f"{len(failed)} of {len(outcomes)} items of the batch have no result; first error: "
            f"{failed[0]}"
        )
        self.outcomes = outcomes
