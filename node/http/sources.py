"""Determines the source of a request: the client of a valid token, else its address.

Behind a reverse proxy all clients have the proxy's address, so whoever runs one names it
(`trusted_proxies`). Each proxy adds the address that it was asked from at the end of
`X-Forwarded-For`, and what stands before that may be anything a client made up: so it is read from
its end, as far as trusted proxies wrote it. Relies on nothing of a server.
"""

from __future__ import annotations

import ipaddress
from functools import lru_cache
from typing import TYPE_CHECKING, Final, TypeAlias

from bitnexus.node.limits.buffer_limits import source_of

if TYPE_CHECKING:
    from collections.abc import Iterable

_Address: TypeAlias = ipaddress.IPv4Address | ipaddress.IPv6Address

_MOST_HOPS: Final = 16
"""Entries that are read at most: more proxies than anybody has in a row."""
_CLIENT: Final = "client "
"""Begins the source of a client with a token: no address has a space."""


class SourceResolver:
    """Tells the source of each request to one server."""

    def __init__(self, trusted_proxies: Iterable[str] = ()) -> None:
        """These are addresses and networks; raises ValueError for anything else."""
        self._proxies = [ipaddress.ip_network(text) for text in trusted_proxies]
        self.address = lru_cache(maxsize=4096)(source_of)
        """What an address counts as by itself."""
        self._is_among_proxies = lru_cache(maxsize=1024)(self._look_up)

    def source(self, host: str, forwarded: bytes = b"", client: str | None = None) -> str:
        """What a request comes from that `host` has brought, for a `client` with a valid token.

        `forwarded` is what `X-Forwarded-For` says. The source is the last address there that is no
        trusted proxy; where what a trusted proxy wrote is no address, the request counts as that
        proxy's own.
        """
        if client is not None:
            return _CLIENT + client
        if not self.is_proxy(host):
            return self.address(host)
        for entry in reversed(forwarded.rsplit(b",", _MOST_HOPS)[-_MOST_HOPS:]):
            address = _parse_entry(entry)
            if address is None:
                break
            host = str(address)
            if not self.is_proxy(host):
                break
        return self.address(host)

    def is_proxy(self, host: str) -> bool:
        """Whether an address is that of a trusted proxy."""
        return bool(self._proxies) and self._is_among_proxies(host)

    def _look_up(self, host: str) -> bool:
        address = _plain(ipaddress.ip_address(host))
        return any(address in network for network in self._proxies)


def _parse_entry(entry: bytes) -> _Address | None:
    """Read one entry of the header, which may have a port; None where it is no address."""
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
    """Return an IPv4 address that is written as an IPv6 one as what it is."""
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address
