"""Holds a request as its handler sees it. Relies on `node.access` for who asks."""

from collections.abc import Callable, Mapping

import msgspec

from bitnexus.node.access import ANYBODY, Client
from bitnexus.node.api.query import Query


def _keep() -> None:
    """Close no connection: there is none."""


class Asked(msgspec.Struct, frozen=True):
    """What was asked: the parts of the path by name, decoded, the query, and the body of a change.

    The rest says who asked, and how: a handler may need it for the answer.
    """

    path: Mapping[str, str]
    query: Query
    body: bytes = b""
    client: Client = ANYBODY
    source: str = ""
    """What counts as one client where there is less room than is asked for."""
    method: str = "GET"
    target: bytes = b"/"
    """Path and query as they were sent."""
    headers: tuple[tuple[bytes, bytes], ...] = ()
    """By names in lower case."""
    scheme: str = "http"
    cut: Callable[[], None] = _keep
    """Closes the connection at once."""
