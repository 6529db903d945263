"""Selects listen addresses that work with IPv4, with IPv6, and with both."""

import errno
import socket
from typing import Final

ALL_ADDRESSES: Final = "::"
"""The host that stands for all IPv4 and IPv6 addresses of a machine."""


def supported_host(host: str) -> str:
    """Return `host`, or the IPv4 wildcard for `ALL_ADDRESSES` if the kernel lacks IPv6."""
    if host == ALL_ADDRESSES:
        try:
            socket.socket(socket.AF_INET6).close()
        except OSError as error:
            if error.errno != errno.EAFNOSUPPORT:
                raise
            return "0.0.0.0"  # noqa: S104 - the caller has requested all addresses
    return host


def family_of(host: str) -> socket.AddressFamily:
    """Return IPv6 if `host` has only IPv6 addresses, and otherwise IPv4. Raises OSError."""
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except UnicodeError as error:
        raise OSError(errno.EINVAL, "is not a valid host name") from error
    return socket.AF_INET if any(one[0] == socket.AF_INET for one in found) else socket.AF_INET6
