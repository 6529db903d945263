"""The `bitnexus cluster` commands that change a running cluster."""

import asyncio
import time
from pathlib import Path
from typing import Annotated

import typer

from bitnexus.cluster.calls import call
from bitnexus.cluster.cli.node_options import ClientOptions, with_options
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.members import POLL_S, leaders_view
from bitnexus.cluster.output import print_result, warn
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.keys.identity import create_key, load_identity
from bitnexus.node.protocol.shapes import Cluster
from bitnexus.storage.paths import exists


@with_options(timeout=30.0)
def upgrade(
    *,
    to: Annotated[
        int | None,
        typer.Option(min=1, metavar="FORMAT", help="The new chain format. (default: the newest)"),
    ] = None,
    nodes: ClientOptions,
) -> None:
    """Switch the chain to a newer format. Older releases can then no longer be members.

    Every member must be running and accept the format. The switch cannot be undone. Format 4
    records the name of each operation's token, which can never be erased. Name tokens with
    pseudonyms, and never reuse a name.
    """
    number = nodes.call(lambda ledger: ledger.upgrade_chain(to=to))
    print_result({"chain_format": number}, f"the chain has format {number}", as_json=nodes.as_json)


@with_options()
def confirm_clock(*, nodes: ClientOptions) -> None:
    """Make each given node adopt a forward step of its system clock (alarm CLOCKSTEP).

    Holds that are due by the new time expire once a majority has adopted it. This cannot be undone.
    """
    confirmed, failures = [], []
    for url in nodes.urls:
        try:
            one = call([url], lambda ledger: ledger.confirm_clock(), timeout_s=nodes.timeout)
        except CommandError as error:
            failures.append(error)
        else:
            confirmed.append(one)
    lines = (
        f"{one.node} adopted a step of {one.step_s} s"
        if one.step_s
        else f"{one.node} has no pending step"
        for one in confirmed
    )
    if confirmed:
        print_result({"nodes": confirmed}, *lines, as_json=nodes.as_json)
    if failures:
        raise CommandError("; ".join(dict.fromkeys(map(str, failures))), failures[0].exit_code)


@with_options(timeout=30.0)
def recovery_key(
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="The key file. It is created if it is missing.")
    ],
    *,
    replace: Annotated[
        bool,
        typer.Option(
            "--replace", help="Replace a registered key, which then cannot restore later backups."
        ),
    ] = False,
    nodes: ClientOptions,
) -> None:
    """Register the key that can continue the ledger from a backup.

    Keep the file offline. A chain of format 1 needs `bitnexus cluster upgrade` first.
    """
    existing = load_identity(file).public_key if exists(file) else None
    registered = None if replace and existing is None else _current_status(nodes).recovery_key
    is_registered = existing is not None and registered == existing.hex()
    if registered is not None and not (replace or is_registered):
        raise CommandError(
            f"the recovery key {registered} is already registered, and {file} does not contain it. "
            "Nothing was changed. To retire the registered key, pass --replace",
            ExitCode.ALREADY_THERE,
        )
    is_new, key = existing is None, existing or create_key(file).public_key
    try:
        index = nodes.call(lambda ledger: ledger.set_recovery_key(key)).index
    except CommandError as error:
        advice = f". Do not rely on the new key in {file} until this command succeeds" * is_new
        raise CommandError(f"{error}{advice}", error.exit_code) from error
    if replace and is_registered:
        warn(
            f"the key in {file} was already registered, so it was NOT replaced and stays valid. "
            "To retire it, repeat the command with the name of a new file"
        )
    retired = f"keep any earlier key: a restore that ends before block {index} needs it"
    none_retired = "no other key was registered, so none was retired"
    print_result(
        {"recovery_key": key.hex(), "index": index, "file": str(file.absolute())},
        f"created a new key in {file}" if is_new else f"read the existing key in {file}",
        f"registered the recovery key {key.hex()} in block {index}",
        retired if replace and not is_registered else none_retired,
        f"next: take a backup, and move {file} to offline storage",
        as_json=nodes.as_json,
    )


def _current_status(nodes: ClientOptions) -> Cluster:
    """Return the status of a node that has a leader, preferably the leader's own status.

    Raises CommandError if no such node responds within the timeout.
    """

    async def work(ledger: LedgerClient) -> Cluster:
        deadline_s = time.monotonic() + nodes.timeout
        while (view := await leaders_view(ledger, nodes.urls[0])).leader is None:
            if time.monotonic() >= deadline_s:
                raise CommandError(f"{view.node} has no leader", ExitCode.NO_LEADER)
            await asyncio.sleep(POLL_S)
        return view

    return nodes.call(work)
