"""Determines a request's source for fair scheduling: the authenticated client or its address.

Behind a reverse proxy all clients share the proxy's address, so the operator lists the proxy in
`trusted_proxies`. Each proxy appends its peer's address to `X-Forwarded-For`. A client can forge
earlier entries, so the header is read from the right and only as far as trusted proxies wrote it.
"""

import ipaddress
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from bitnexus.node.system.limits.buffer_limits import source_of

type _Address = ipaddress.IPv4Address | ipaddress.IPv6Address

_MAX_HOPS: Final = 16
"""The maximum number of `X-Forwarded-For` entries to read."""
_CLIENT: Final = "client "
"""The prefix for sources that are client names. Its space prevents collisions with addresses."""


class SourceResolver:
    """Resolves the source of each request, taking trusted proxies into account."""

    def __init__(self, trusted_proxies: Iterable[str] = ()) -> None:
        """`trusted_proxies` are IP addresses or networks. Raises ValueError for other values."""
        self._proxies = [ipaddress.ip_network(text) for text in trusted_proxies]
        self.address = lru_cache(maxsize=4096)(source_of)
        """Returns the source of an address, ignoring proxies."""
        self._is_among_proxies = lru_cache(maxsize=1024)(self._look_up)

    def source(self, host: str, forwarded: bytes = b"", client: str | None = None) -> str:
        """Return the source of a request from peer `host`. `client` is its authenticated name."""
        if client is not None:
            return _CLIENT + client
        return self.address(self.client_address(host, forwarded))

    def client_address(self, host: str, forwarded: bytes) -> str:
        """Return the IP address of the client whose request arrived from peer `host`.

        `forwarded` is the `X-Forwarded-For` header. The result is its last address that is not a
        trusted proxy. If a trusted proxy wrote an invalid entry, the result is that proxy.
        """
        if "." in host:  # a dual-stack socket reports an IPv4 peer as ::ffff:192.0.2.1
            host = host.removeprefix("::ffff:")
        if not self.is_proxy(host):
            return host
        for entry in reversed(forwarded.rsplit(b",", _MAX_HOPS)[-_MAX_HOPS:]):
            address = _parse_entry(entry)
            if address is None:
                break
            host = str(address)
            if not self.is_proxy(host):
                break
        return host

    def is_proxy(self, host: str) -> bool:
        """Return whether an address belongs to a trusted proxy."""
        return bool(self._proxies) and self._is_among_proxies(host)

    def _look_up(self, host: str) -> bool:
        address = _plain(ipaddress.ip_address(host))
        return any(address in network for network in self._proxies)


def _parse_entry(entry: bytes) -> _Address | None:
    """Parse an `X-Forwarded-For` entry, which may have a port. Return None if it is invalid."""
    text = entry.decode("latin-1").strip()
    if text.startswith("["):
        text, end, _ = text[1:].partition("]")
        if not end:
            return None
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        return _plain(ipaddress.ip_address(text))
    except ValueError:
        return None


def _plain(address: _Address) -> _Address:
    """Convert an IPv4-mapped IPv6 address to IPv4."""
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address
