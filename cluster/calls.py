"""Runs client calls for commands. Import it lazily, because the client is slow to import."""

from __future__ import annotations

import asyncio
import re
from typing import TYPE_CHECKING, Any, Final, TypeVar

from typer._click.globals import get_current_context

from bitnexus.cluster.files import client_key
from bitnexus.cluster.output import write_json
from bitnexus.consensus.payload import InvalidTransactionError
from bitnexus.node.client.errors import LedgerClientError, RejectedError
from bitnexus.node.client.ledger import PORT_SCHEME, LedgerClient
from bitnexus.node.process.errors import CommandError, ExitCode, command_error
from bitnexus.node.protocol.account_types import DeclinedError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

Value = TypeVar("Value")

_QUERY_PARAMETER: Final = re.compile(r"query\.(\w+)(: .*)")


def open_client(urls: Sequence[str], *, timeout_s: float, **arguments: Any) -> LedgerClient:  # noqa: ANN401 - those of LedgerClient
    """Create a client for these nodes, with the key and token from the environment."""
    has_ports = any(url.startswith(PORT_SCHEME) for url in urls)
    key = client_key() if has_ports else None
    try:
        return LedgerClient(urls, timeout_s=timeout_s, client_key=key, **arguments)
    except ValueError as error:
        raise CommandError(str(error), ExitCode.USAGE) from error


def call(
    urls: Sequence[str],
    work: Callable[[LedgerClient], Awaitable[Value]],
    *,
    timeout_s: float,
    as_json: bool = False,
    **arguments: Any,  # noqa: ANN401 - those of LedgerClient
) -> Value:
    """Run `work` with a client for these nodes, and convert client errors to CommandError.

    A decline is a recorded result, so `as_json` also prints it on stdout.
    """

    async def run() -> Value:
        async with open_client(urls, timeout_s=timeout_s, **arguments) as ledger:
            return await work(ledger)

    try:
        return asyncio.run(run())
    except DeclinedError as error:
        if as_json:
            write_json({"status": "declined", **vars(error), "detail": str(error)})
        raise command_error(error) from error
    except RejectedError as error:
        failure = command_error(error)
        raise CommandError(_name_option(str(failure)), failure.exit_code) from error
    except (LedgerClientError, InvalidTransactionError) as error:
        raise command_error(error) from error


def _name_option(message: str) -> str:
    """Replace the query parameter that starts a node's error with the option of the same name."""
    found, context = _QUERY_PARAMETER.fullmatch(message), get_current_context(silent=True)
    if found is None or context is None:
        return message
    option = f"--{found[1].replace('_', '-')}"
    has_option = any(option in parameter.opts for parameter in context.command.params)
    return option + found[2] if has_option else message
