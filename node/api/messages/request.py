"""The request object that handlers receive."""

import time
from collections.abc import Callable, Mapping

import msgspec

from bitnexus.node.api.messages.query import Query
from bitnexus.node.api.messages.tracing import RequestTrace
from bitnexus.node.keys.access import ANYBODY, ApiClient


def _keep() -> None:
    """Do nothing. This is the default callback of a request without a connection."""


class ApiRequest(msgspec.Struct, frozen=True):
    """A routed and authenticated request, with decoded path parameters and a parsed query."""

    path: Mapping[str, str]
    query: Query
    body: bytes = b""
    client: ApiClient = ANYBODY
    source: str = ""
    """The client name or address that identifies the sender for fair scheduling and limits."""
    method: str = "GET"
    target: bytes = b"/"
    """The raw path and query."""
    headers: tuple[tuple[bytes, bytes], ...] = ()
    """The header fields, with lower-case names."""
    scheme: str = "http"
    abort: Callable[[], None] = _keep
    """Closes the connection at once."""
    began_s: float = msgspec.field(default_factory=lambda: time.monotonic())  # noqa: PLW0108 - freezegun replaces the function
    on_submit: Callable[[], None] = _keep
    """Ends the period in which a timeout can refuse the request."""
    digest: bytes = b""
    """The digest of the request's token, or empty if it has none."""
    trace: RequestTrace = msgspec.field(default_factory=RequestTrace)

    def begin_submit(self) -> float:
        """Record that the node now accepts this write, and return the seconds left to commit it."""
        self.on_submit()
        return max(0.0, self.began_s + self.query.integer("timeout_ms") / 1000 - time.monotonic())
