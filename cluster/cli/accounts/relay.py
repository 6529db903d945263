"""`bitnexus relay`: posts transfers and account changes to a URL as signed webhooks."""

import asyncio
import os
import signal
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Annotated, Final

import typer

from bitnexus.cluster.cli.node_options import ClientOptions, with_options
from bitnexus.cluster.errors import CommandError, ExitCode, exit_on
from bitnexus.cluster.files import naming, reading
from bitnexus.cluster.output import print_result, warn
from bitnexus.cluster.relay.relay import Relay
from bitnexus.cluster.relay.webhooks import (
    ReceiverGoneError,
    WebhookSender,
    parse_secrets,
    parse_url,
)
from bitnexus.node.client.errors import PositionError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.protocol.outgoing import PlainHttpError
from bitnexus.node.system.aio.hangup import on_hangup
from bitnexus.node.system.files.folder_lock import DataFolderInUseError, DirectoryLock

SECRET_VARIABLE: Final = "BITNEXUS_WEBHOOK_SECRET"  # noqa: S105 - only its name
PROXY_VARIABLE: Final = "BITNEXUS_WEBHOOK_PROXY"
STATUS_INTERVAL_S: Final = 10.0
_INVALID_FILE: Final = "not a position file (correct it, or delete it and set --from-index): "


@with_options()
def relay_command(
    url: Annotated[str, typer.Argument(metavar="URL", help="The receiver's URL.")],
    *,
    position_file: Annotated[
        Path, typer.Option(metavar="FILE", help="Save the position here, and resume from it.")
    ],
    from_index: Annotated[
        int,
        typer.Option(
            metavar="INDEX", min=0, help="The first block, if the position file does not exist."
        ),
    ] = 0,
    prefix: Annotated[
        str,
        typer.Option(
            metavar="TEXT",
            help="Only the events and balances of accounts whose name starts with this text.",
        ),
    ] = "",
    options: ClientOptions,
) -> None:
    """Post transfers and account changes to a URL as signed webhooks, until SIGTERM or Ctrl-C.

    Delivery is in order and at least once. Set BITNEXUS_WEBHOOK_SECRET to a Standard Webhooks
    secret, and BITNEXUS_WEBHOOK_PROXY to the URL of an outgoing proxy if you need one. The relay
    prints its lag every 10 seconds.
    """
    with exit_on(ValueError, code=ExitCode.USAGE, prefix="URL "):
        target = parse_url(url)
    try:
        secrets = parse_secrets(os.environ.get(SECRET_VARIABLE, ""))
    except ValueError as error:
        hint = "Create one with: echo whsec_$(openssl rand -base64 32)"
        raise CommandError(f"{SECRET_VARIABLE} {error}. {hint}", ExitCode.USAGE) from None
    with exit_on(ValueError, code=ExitCode.USAGE, prefix=f"{PROXY_VARIABLE} "):
        proxy_url = os.environ.get(PROXY_VARIABLE)
        proxy = parse_url(proxy_url, "http://proxy.example:3128") if proxy_url else None
    with exit_on(PlainHttpError, code=ExitCode.USAGE):
        sender = WebhookSender(target, secrets, warn, proxy)

    async def work(ledger: LedgerClient) -> None:
        async with aclosing(sender):
            with reading(position_file, _INVALID_FILE):
                relay = Relay(ledger, sender, position_file, from_index=from_index, prefix=prefix)
            await _run(relay, options)

    try:
        with (
            naming(position_file, code=ExitCode.FOLDER_UNWRITABLE),
            DirectoryLock(Path(f"{position_file}.lock")),
        ):
            options.call(work)
    except DataFolderInUseError as error:
        detail = f"{position_file} is in use by another relay (process {error.owner})"
        raise CommandError(detail, ExitCode.FOLDER_IN_USE) from error


async def _run(relay: Relay, options: ClientOptions) -> None:
    """Run the relay and its status reports until a signal arrives or one of them fails."""
    tasks = (
        asyncio.create_task(relay.run(options.timeout, warn)),
        asyncio.create_task(_report(relay, as_json=options.as_json)),
    )
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, tasks[0].cancel)
    on_hangup(tasks[0].cancel)
    try:
        with suppress(asyncio.CancelledError):
            await asyncio.gather(*tasks)
    except PositionError as error:
        detail = f'{error}, as "After a restore" in docs/develop/events.md describes'
        raise CommandError(detail, ExitCode.POSITION_LOST) from error
    except ReceiverGoneError as error:
        detail = f"{error}. Start the relay again to resume with that webhook"
        raise CommandError(detail, ExitCode.RECEIVER_GONE) from error
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def _report(relay: Relay, *, as_json: bool) -> None:
    while True:
        status = await relay.status()
        fields = ((name, getattr(status, name)) for name in status.__struct_fields__)
        line = " ".join(f"{name}={'unknown' if value is None else value}" for name, value in fields)
        print_result(status, line, as_json=as_json)
        await asyncio.sleep(STATUS_INTERVAL_S)
