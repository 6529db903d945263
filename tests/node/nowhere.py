"""Addresses that refuse connections.

Their sockets are bound but not listening, so that no other process can take the ports.
"""

import atexit
import socket


def _hold(family, host):
    held = socket.socket(family)
    atexit.register(held.close)
    held.bind((host, 0))
    return held.getsockname()[1]


NOWHERE = f"127.0.0.1:{_hold(socket.AF_INET, '127.0.0.1')}"
NOWHERE_6 = f"[::1]:{_hold(socket.AF_INET6, '::1')}" if socket.has_dualstack_ipv6() else NOWHERE
