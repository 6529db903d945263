"""Reads process information from Linux: connection owners, memory, descriptors and CPU wait.

A proxy uses this module to identify the connecting node without changes to the node. sock_diag(7)
returns the inode of a single IPv4 socket without scanning all connections, and /proc/PID/fd shows
its owner.
"""

import os
import socket
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_ANY: Final = 0xFFFFFFFF
_MESSAGE: Final = struct.Struct("=IHHII")
"""`struct nlmsghdr`: length, type, flags, sequence, port."""
_INODE: Final = struct.Struct("=I")
_INODE_OFFSET: Final = _MESSAGE.size + 4 + 48 + 16
"""The inode's offset in `struct inet_diag_msg`: after 4 bytes, the socket id and 4 integers."""
_ANSWER_BYTES: Final = 1 << 16


def owner_of(
    source: tuple[str, int], target: tuple[str, int], pids: Mapping[int, str]
) -> str | None:
    """Return the name in `pids` of the process that connected `source` to `target`, or None."""
    inode = _inode_of(source, target)
    if inode is None:
        return None
    wanted = f"socket:[{inode}]"
    for pid, name in pids.items():
        if has_open(pid, lambda path: os.readlink(path) == wanted):  # noqa: PTH115 - faster
            return name
    return None


def has_open(pid: int, is_wanted: Callable[[str], bool]) -> bool:
    """Return whether a process has a descriptor whose path in /proc satisfies `is_wanted`."""
    with suppress(OSError):  # the process is gone
        for name in os.listdir(f"/proc/{pid}/fd"):  # noqa: PTH208 - faster, and needs only names
            with suppress(OSError):  # the descriptor was closed in the meantime
                if is_wanted(f"/proc/{pid}/fd/{name}"):
                    return True
    return False


def descriptors_of(pid: int) -> int | None:
    """Return the number of a process's open file descriptors, or None if it does not exist."""
    try:
        return len(os.listdir(f"/proc/{pid}/fd"))  # noqa: PTH208 - faster, and needs only names
    except OSError:
        return None


def memory_of(pid: int) -> int | None:
    """Return a process's anonymous memory in bytes, or None if it does not exist.

    File mappings such as LMDB's are excluded, because they belong to the page cache.
    """
    try:
        words = Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()
        resident, shared = int(words[1]), int(words[2])
    except OSError, IndexError:
        return None
    return (resident - shared) * os.sysconf("SC_PAGE_SIZE")


def waited_of(pid: int) -> int | None:
    """Return the nanoseconds that a process's main thread has spent waiting for a CPU.

    Return None if the process does not exist or the kernel has no scheduler statistics.
    """
    try:
        words = Path(f"/proc/{pid}/schedstat").read_text(encoding="ascii").split()
        return int(words[1])
    except OSError, IndexError:
        return None


def _inode_of(source: tuple[str, int], target: tuple[str, int]) -> int | None:
    """Query the kernel for the inode of the socket at the source end of a connection."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.bind((0, 0))
        kernel.send(_question(source, target))
        answer = kernel.recv(_ANSWER_BYTES)
    kind = _MESSAGE.unpack_from(answer)[1]
    if kind != _SOCK_DIAG_BY_FAMILY:
        return None  # the connection is closed
    inode: int = _INODE.unpack_from(answer, _INODE_OFFSET)[0]
    return inode or None


def _question(source: tuple[str, int], target: tuple[str, int]) -> bytes:
    """Build a query for one connection: `struct nlmsghdr`, then `struct inet_diag_req_v2`."""
    ports = struct.pack("!HH", source[1], target[1])
    hosts = b"".join(socket.inet_aton(host) + bytes(12) for host, _ in (source, target))
    any_interface_and_cookie = struct.pack("=III", 0, _ANY, _ANY)
    request = struct.pack("=BBBBI", socket.AF_INET, socket.IPPROTO_TCP, 0, 0, _ANY)
    request += ports + hosts + any_interface_and_cookie
    length = _MESSAGE.size + len(request)
    return _MESSAGE.pack(length, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 1, 0) + request
