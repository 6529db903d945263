"""The base classes of the errors of `Node` and of the clients. A decline belongs to both."""

from bitnexus.consensus.errors import PicklableError


class LedgerError(PicklableError):
    """The base class of the errors of a node's Python interface."""


class LedgerClientError(PicklableError):
    """The base class of all client errors.

    After UnavailableError, retry later. After UnknownOutcomeError, retry with the same id, which
    never records a transaction twice. After any other error, first fix the call, token or URLs.
    """
