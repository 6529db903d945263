"""`bitnexus node wait`: waits for a local node for as long as that node makes progress.

A node serves no HTTP while it rebuilds its index or repairs its chain, which can take hours. The
modification times of its stores show progress during that time, and while the node catches up.
A page check updates those times too (`storage.lmdb.progress`).
"""

import time
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer

from bitnexus.cluster.cli.node_options import JsonOption
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.local_node import NoResponseError, get
from bitnexus.cluster.output import print_result
from bitnexus.node.config import NodeConfig, load_config
from bitnexus.node.protocol.shapes import Problem

POLL_S: Final = 0.25
_REQUEST_TIMEOUT_S: Final = 2.0


def wait_command(
    *,
    data_dir: Annotated[Path, typer.Option(help="The node's data directory.")] = Path(),
    live: Annotated[
        bool, typer.Option("--live", help="Wait only until the node responds (/livez).")
    ] = False,
    stall_timeout: Annotated[
        float,
        typer.Option(metavar="SECONDS", min=0.001, help="Fail after this time without progress."),
    ] = 120.0,
    as_json: JsonOption = False,
) -> None:
    """Wait until a node on this machine is ready, for as long as it makes progress.

    Rebuilding the index or catching up can take hours. Every write to the chain or the index counts
    as progress, and so does a check of their pages.
    """
    config, state = load_config(data_dir), "live" if live else "ready"
    wait_for_node(config, f"/{state}z", stall_s=stall_timeout)
    print_result({"node": config.name, state: True}, f"{config.name} is {state}", as_json=as_json)


def wait_for_node(config: NodeConfig, path: str, *, stall_s: float) -> None:
    """Wait until the health check at `path` succeeds.

    Raises CommandError if the check fails and no store was written for `stall_s`.
    """
    written, progress_s = _last_writes(config.data_dir), time.monotonic()
    while (failure := _failure(config, path)) is not None:
        if (latest := _last_writes(config.data_dir)) != written:
            written, progress_s = latest, time.monotonic()
        elif time.monotonic() - progress_s >= stall_s:
            detail = f"{config.name} has made no progress for {stall_s:g} s: {failure}"
            raise CommandError(f"{detail}. Check the end of its log", ExitCode.UNREACHABLE)
        time.sleep(POLL_S)


def _failure(config: NodeConfig, path: str) -> str | None:
    """Return why a health check fails, or None if it succeeds."""
    try:
        status, body = get(config, path, timeout_s=_REQUEST_TIMEOUT_S)
        return None if status == HTTPStatus.OK else msgspec.json.decode(body, type=Problem).detail
    except (NoResponseError, msgspec.DecodeError) as error:
        return str(error)


def _last_writes(data_dir: Path) -> dict[Path, int]:
    """Return the modification time of each store, including a store that is being rebuilt."""
    times = {}
    for file in data_dir.glob("*/data.mdb"):
        with suppress(FileNotFoundError):  # the node may have just replaced that store
            times[file] = file.stat().st_mtime_ns
    return times
