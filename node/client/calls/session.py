"""`Session`: a client's transport and timeouts, and the requests on which all its methods build."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any

import msgspec

from bitnexus.node.client import environment
from bitnexus.node.client.calls.arguments import as_hash, as_seconds, query_of
from bitnexus.node.client.environment import CLUSTER_ID_VARIABLE, INCARNATION_VARIABLE
from bitnexus.node.client.errors import UsageError
from bitnexus.node.client.policy.cluster_pin import ClusterPin
from bitnexus.node.client.policy.failover import Call
from bitnexus.node.client.policy.messages import Request, Response
from bitnexus.node.client.policy.outcomes import accepted, decode_body
from bitnexus.node.client.policy.urls import origin_of
from bitnexus.node.client.tracing import traced
from bitnexus.node.client.transport.connector import Connector, Driver, TrustStore
from bitnexus.node.client.transport.http_transport import HttpTransport, Transport
from bitnexus.node.protocol.input.identifiers import HashLike
from bitnexus.node.protocol.outgoing import check_secret_transport
from bitnexus.node.protocol.shapes import Cluster


class Session:
    """Sends requests through `transport`. Event streams and membership changes use `http`."""

    def __init__(
        self, http: HttpTransport, transport: Transport, timeout_s: float, attempt_s: float
    ) -> None:
        self.http = http
        self.transport = transport
        self._timeout_s = as_seconds("timeout_s", timeout_s)
        self._attempt_s = as_seconds("attempt_timeout_s", attempt_s)

    def call(self, timeout_s: float | None = None) -> Call:
        """Begin a call. Raises UsageError."""
        own_s = self._timeout_s if timeout_s is None else as_seconds("timeout_s", timeout_s)
        return self.http.call(own_s, self._attempt_s)

    async def fetch(self, path: str, query: Mapping[str, str]) -> Response:
        """Return the response to a GET that can wait at the node."""
        request = Request("GET", path, None, query, is_timed=True)
        return accepted(await self.transport.exchange(request, self.call()))

    async def get[Shape: msgspec.Struct](
        self,
        path: str,
        shape: type[Shape],
        query: Mapping[str, str],
        *subjects: str | None,
        is_timed: bool = True,
    ) -> Shape:
        """Return the decoded response to a GET."""
        request = Request("GET", path, None, query, is_timed, subjects)
        return decode_body(await self.transport.exchange(request, self.call()), shape)

    def pages[Shape: msgspec.Struct](
        self, name: str, path: str, shape: type[Shape], query: dict[str, str], *subjects: str
    ) -> AsyncIterator[Shape]:
        """Yield all pages of the list at `path`. Each page is traced as a call with this name."""
        get = traced(name, self.get)
        return all_pages(lambda **more: get(path, shape, query | query_of(**more), *subjects))

    async def cluster_id(self, timeout_s: float | None) -> str:
        """Return the pinned cluster id. Without a pin, the first node that responds sets it."""
        if (pin := self.http.pin).cluster_id is None:
            request = Request("GET", "/api/v1/cluster")
            response = await self.transport.exchange(request, self.call(timeout_s))
            pin.cluster_id = decode_body(response, Cluster).cluster_id
        return pin.cluster_id


async def all_pages[Shape: msgspec.Struct](
    read: Callable[..., Awaitable[Shape]], min_index: int | None = None
) -> AsyncIterator[Shape]:
    """Yield all pages of a list. No page is older than the previous page, at any node."""
    after = None
    while True:
        page: Any = await read(after=after, min_index=min_index)
        yield page
        if page.next is None:
            return
        after, min_index = page.next, page.read_index


async def all_items(
    read: Callable[..., Awaitable[msgspec.Struct]],
    field: str,
    consistency: str,
    page_size: int,
    min_index: int | None = None,
) -> AsyncIterator[Any]:
    """Yield the items in `field` of all pages that a `*_page` method returns."""
    async for page in all_pages(partial(read, consistency=consistency, limit=page_size), min_index):
        for item in getattr(page, field):
            yield item


def configured_pin(cluster_id: HashLike | None, incarnation: HashLike | None) -> ClusterPin:
    """Return the pin for a client's arguments and the environment. Raises UsageError."""
    named = environment.pinned_cluster_id()
    pinned = _given_hash("cluster_id", cluster_id) or _given_hash(CLUSTER_ID_VARIABLE, named)
    fixed = _given_hash("incarnation", incarnation)
    if fixed is None and (cluster_id is None or named is None or named.lower() == pinned):
        fixed = _given_hash(INCARNATION_VARIABLE, environment.variable(INCARNATION_VARIABLE))
    return ClusterPin(pinned, fixed)


def _given_hash(name: str, given: HashLike | None) -> str | None:
    return None if given is None else as_hash(name, given).hex()


def configured_transport(
    urls: str | Sequence[str] | None,
    driver: Driver,
    pin: ClusterPin,
    token: str | None,
    ca_file: str | None,
    *,
    audit: bool,
) -> HttpTransport:
    """Return the transport for a client's arguments and the environment. Raises ValueError."""
    if urls is None or isinstance(urls, str):
        urls = environment.environment_urls() if urls is None else environment.split_urls(urls)
    if not urls:
        detail = f"pass its URL or set {environment.NODES_VARIABLE}"
        raise UsageError(f"a ledger client needs at least one node: {detail}")
    for url in urls:
        if not isinstance(url, str):
            raise UsageError(f"a URL must be a str, not {type(url).__name__}")
    origins = [origin_of(url) for url in urls]
    if token is not None:
        environment.check_token(token)
    # A password in a URL already occupies the Authorization header.
    elif not any(origin.user for origin in origins) and (token := environment.environment_token()):
        environment.check_token(token, source=environment.TOKEN_VARIABLE)
    for origin in origins:
        if token or origin.user:
            check_secret_transport(origin.scheme, origin.host)
    tls = TrustStore(ca_file) if any(origin.scheme == "https" for origin in origins) else None
    connect = Connector(driver, tls).connect
    return HttpTransport(urls, driver, connect, pin, token=token, audit=audit)
