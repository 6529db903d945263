"""Requests a node's incarnations over HTTP, because two incarnations share no peer connection.

The request needs no token and checks no certificate, because a restored cluster has new ones. The
response is therefore untrusted. Only its `changes` can be verified (`node.proofs.recoveries`).
"""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.node.config import is_loopback, join_address, split_address
from bitnexus.node.peers.http_place import is_unspecified
from bitnexus.node.peers.probe import probe
from bitnexus.node.protocol.json_types import Hash, Shape
from bitnexus.node.system.aio.futures import resolver
lazy from bitnexus.consensus.membership.members import Member

HISTORY_PATH: Final = "/api/v1/cluster/history"
MAX_HISTORY_BYTES: Final = 4 << 20
"""The size limit of a response. It allows for more than a thousand membership changes."""


class ClusterHistory(Shape, frozen=True, kw_only=True):
    """The incarnations of a node's chain, and the evidence of the latest recovery that it has."""

    incarnations: Annotated[
        list[Hash], Meta(min_length=1, description="Oldest first, starting with the cluster id")
    ]
    changes: Annotated[
        list[bytes],
        Meta(description="Encoded blocks that prove a recovery. Empty unless a member signed"),
    ]


def request_text(cluster_id: bytes) -> str:
    """Return the text that a member signs to receive `changes`, which contain all addresses."""
    return f"bitnexus-history/{cluster_id.hex()}\n"


def fetch_history(
    address: str, *, schemes: tuple[str, ...], timeout_s: float, query: str = ""
) -> ClusterHistory | None:
    """Return the history that the server at `address` reports, or None if it reports none."""
    for scheme in schemes:
        with suppress(OSError, *DECODE_ERRORS):
            path = HISTORY_PATH + query
            response = probe(
                scheme, address, path, timeout_s=timeout_s, max_bytes=MAX_HISTORY_BYTES
            )
            if response.status == HTTPStatus.OK:
                return msgspec.json.decode(response.body, type=ClusterHistory)
    return None


def is_serving(
    address: str, *, schemes: tuple[str, ...], timeout_s: float, incarnation: bytes
) -> bool:
    """Return True if a node of that incarnation is ready at `address`."""
    for scheme in schemes:
        history = fetch_history(address, schemes=(scheme,), timeout_s=timeout_s)
        if history is not None and history.incarnations[-1] == incarnation.hex():
            with suppress(OSError):
                response = probe(scheme, address, "/readyz", timeout_s=timeout_s)
                return response.status == HTTPStatus.OK
    return False


def start_request[Result](request: Callable[[], Result]) -> asyncio.Future[Result | None]:
    """Run a request on a daemon thread, because a name lookup cannot be interrupted."""
    loop = asyncio.get_running_loop()
    done: asyncio.Future[Result | None] = loop.create_future()
    resolve = resolver(done)

    def work() -> None:
        result = None
        try:
            result = request()
        finally:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(resolve, result)

    try:
        threading.Thread(target=work, name="history probe", daemon=True).start()
    except RuntimeError:  # out of threads, which fails only this request
        done.set_result(None)
    return done


def http_address(member: Member) -> str:
    """Return a member's HTTP address. The peer host replaces a wildcard or loopback host."""
    host, port = split_address(member.http)
    peer_host = split_address(member.peer)[0]
    is_local = is_unspecified(host) or (is_loopback(host) and not is_loopback(peer_host))
    return join_address(peer_host if is_local else host, port)
