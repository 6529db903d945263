"""Runs a command's call of the ledger.

Relies on `node.client.ledger`, which takes a moment to import: only commands that speak to nodes do
so.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, TypeVar

from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.cli.errors import CommandError, ExitCode, command_error
from bitnexus.node.cli.node_options import client_key
from bitnexus.node.client.errors import LedgerClientError
from bitnexus.node.client.ledger import PORT_SCHEME, LedgerClient

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

Value = TypeVar("Value")


def open_client(urls: Sequence[str], *, timeout_s: float) -> LedgerClient:
    """A client of these nodes, with the key and the token that the environment names."""
    has_ports = any(url.startswith(PORT_SCHEME) for url in urls)
    key = client_key() if has_ports else None
    try:
        return LedgerClient(urls, timeout_s=timeout_s, client_key=key)
    except ValueError as error:
        raise CommandError(str(error), ExitCode.USAGE) from error


def call(
    urls: Sequence[str], work: Callable[[LedgerClient], Awaitable[Value]], *, timeout_s: float
) -> Value:
    """What `work` returns, given a client of these nodes."""

    async def run() -> Value:
        async with open_client(urls, timeout_s=timeout_s) as ledger:
            return await work(ledger)

    try:
        return asyncio.run(run())
    except (LedgerClientError, InvalidTransactionError) as error:
        raise command_error(error) from error
