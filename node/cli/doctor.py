"""`bitnexus doctor`: looks at a node's folder, its machine and the cluster, and says what to do.

It changes nothing and asks nobody but the node itself, which knows of the others. Relies on the
checks that the node makes of itself, so that both say the same.
"""

from __future__ import annotations

import asyncio
import resource
import statistics
import time
from dataclasses import asdict, dataclass
from enum import StrEnum, unique
from typing import TYPE_CHECKING, Final

from bitnexus.consensus import compiled
from bitnexus.consensus.membership.members import GenesisError
from bitnexus.node import VERSION
from bitnexus.node.bootstrap import load_bootstrap
from bitnexus.node.cli.calls import open_client
from bitnexus.node.cli.errors import ExitCode, error_text
from bitnexus.node.cli.output import counted, tell
from bitnexus.node.client.errors import AccessError, LedgerClientError
from bitnexus.node.config import (
    NODE_FILE,
    ConfigError,
    join_address,
    load_config,
    split_address,
    url_of,
)
from bitnexus.node.credentials import read_clients
from bitnexus.node.files.modes import open_files
from bitnexus.node.http.listening import ListenError, listen
from bitnexus.node.http.tls import tls_context
from bitnexus.node.identity import IdentityError
from bitnexus.node.runtime.certificate_alarm import DAY_S, certificate_alarm, expiry_s
from bitnexus.node.runtime.disk_probe import sync_time_us
from bitnexus.node.runtime.disk_space import AHEAD_BYTES
from bitnexus.storage.errors import StorageFailedError
from bitnexus.storage.lmdb.free_space import free_bytes_at

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from bitnexus.node.api.shapes import Cluster
    from bitnexus.node.bootstrap import Bootstrap
    from bitnexus.node.config import NodeConfig

PROBES: Final = 11
SLOW_SYNC_US: Final = 20_000
ENOUGH_FILES: Final = 4_096
_GIB: Final = 1 << 30
_MICROS_PER_MILLI: Final = 1_000


@unique
class State(StrEnum):
    """How a thing is."""

    WELL = "well"
    ADVICE = "advice"
    """It works, and could be better."""
    TROUBLE = "trouble"


@dataclass(frozen=True, slots=True)
class Finding:
    """What was found of one thing, with what to do about it where it is not well."""

    check: str
    state: State
    text: str


def examine(data_dir: Path, *, timeout_s: float) -> list[Finding]:
    """Everything that can be found of the node in that folder."""
    try:
        config = load_config(data_dir)
        bootstrap = load_bootstrap(config)
        if config.access_file is not None:
            read_clients(config.access_file)
        if config.tls_certificate is not None:
            tls_context(config.tls_certificate, config.tls_key)
    except (ConfigError, GenesisError, IdentityError) as error:
        return [
            Finding("configuration", State.TROUBLE, f"{error}{_other_folder(data_dir)}"),
            _compiled_part(),
        ]
    cluster = _ask(config, bootstrap, timeout_s=timeout_s)
    return [
        Finding("configuration", State.WELL, f"{config.name} in {config.data_dir}"),
        *_modes(config),
        *_certificate(config),
        *_disk(config),
        _open_files(),
        _compiled_part(),
        *(_answer(cluster) if not isinstance(cluster, Finding) else [cluster]),
        *(_ports(config, bootstrap) if isinstance(cluster, Finding) else []),
    ]


def _other_folder(data_dir: Path) -> str:
    """Return what to do where the folder is no node's, such as that of a whole local cluster."""
    if (data_dir / NODE_FILE).exists():
        return ""
    below = sorted(data_dir.glob(f"*/{NODE_FILE}"))
    return "; name the folder of a node" + (f", such as {below[0].parent}" if below else "")


def show_findings(findings: list[Finding], *, as_json: bool) -> ExitCode:
    """Show them, and whether all is well."""
    is_well = all(one.state is not State.TROUBLE for one in findings)
    document = {"well": is_well, "findings": [asdict(one) for one in findings]}
    lines = [f"{one.state:7}  {one.check}: {one.text}" for one in findings]
    tell(document, *lines, as_json=as_json)
    return ExitCode.OK if is_well else ExitCode.FAILED


def _modes(config: NodeConfig) -> Iterator[Finding]:
    found = open_files(config)
    for one in found:
        yield Finding("files", State.TROUBLE, one)
    if not found:
        yield Finding("files", State.WELL, "nobody else can read or write what is secret")


def _certificate(config: NodeConfig) -> Iterator[Finding]:
    file = config.tls_certificate
    if file is None:
        return
    now_s, ends_s = time.time(), expiry_s(file)
    alarm = certificate_alarm(file, ends_s, now_s)
    if alarm is not None:
        yield Finding("certificate", State.TROUBLE, alarm)
    else:
        days = int((ends_s - now_s) / DAY_S)
        yield Finding("certificate", State.WELL, f"valid for {days} more days")


def _disk(config: NodeConfig) -> Iterator[Finding]:
    try:
        free_bytes = free_bytes_at(config.data_dir)
        sync_us = statistics.median(sync_time_us(config.data_dir) for _ in range(PROBES))
    except (OSError, StorageFailedError) as error:
        yield Finding("disk", State.TROUBLE, f"it does not write: {error}")
        return
    needed_bytes = config.reserve_bytes + AHEAD_BYTES
    free = f"{free_bytes / _GIB:.1f} GiB are free"
    if free_bytes < needed_bytes:
        text = f"{free}, and a node records only with {needed_bytes / _GIB:.2f}: free or add space"
        yield Finding("disk", State.TROUBLE, text)
    else:
        yield Finding("disk", State.WELL, free)
    took = f"it makes a page durable in {sync_us / _MICROS_PER_MILLI:.1f} ms"
    if sync_us > SLOW_SYNC_US:
        took += ", for which each block waits: use a faster disk, or one that nothing else uses"
    yield Finding("fsync", State.ADVICE if sync_us > SLOW_SYNC_US else State.WELL, took)


def _open_files() -> Finding:
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    text = f"{files} may be open in what is started from here"
    if files >= ENOUGH_FILES:
        return Finding("open files", State.WELL, text)
    text += f": for many clients `ulimit -n {ENOUGH_FILES}`, or LimitNOFILE= in a service"
    return Finding("open files", State.ADVICE, text)


def _compiled_part() -> Finding:
    if compiled.LIBRARY is not None:
        return Finding("compiled", State.WELL, "the C extension is installed")
    text = (
        "the C extension is missing, so blocks are hashed and checked more slowly. "
        "Install a C compiler and the Python headers, then rebuild and reinstall bitnexus-ledger"
    )
    return Finding("compiled", State.ADVICE, text)


def _ask(config: NodeConfig, bootstrap: Bootstrap, *, timeout_s: float) -> Cluster | Finding:
    """What the node says, or why it says nothing."""
    own = bootstrap.own or next(
        (one for one in bootstrap.genesis.members if one.name == config.name), None
    )
    if config.tls_certificate is not None and own is not None:
        url = url_of(own.http, beside="https://")  # the address that its certificate is for
    else:
        url = url_of(join_address(config.http_host, config.http_port))

    async def ask() -> Cluster:
        async with open_client([url], timeout_s=timeout_s) as ledger:
            return await ledger.cluster()

    try:
        return asyncio.run(ask())
    except AccessError as error:
        return Finding("node", State.ADVICE, f"it runs, and says no more: {error_text(error)}")
    except LedgerClientError as error:
        text = f"it does not answer: start it, or read the end of its log ({error_text(error)})"
        return Finding("node", State.TROUBLE, text)


def _answer(cluster: Cluster) -> Iterator[Finding]:
    """What a node that runs says of itself and the others."""
    verdict = cluster.verdict
    if verdict is not None:
        state = State.WELL if verdict.state == "healthy" else State.TROUBLE
        yield Finding("cluster", state, verdict.text)
    for alarm in cluster.alarms:
        yield Finding("alarm", State.TROUBLE, alarm)
    checkpoint = cluster.checkpoint
    if checkpoint is not None and checkpoint.last_error is not None:
        yield Finding("PostgreSQL", State.TROUBLE, checkpoint.last_error)
    elif checkpoint is not None:
        lag = checkpoint.lag_blocks
        text = f"the copy is {counted(lag, 'block')} behind" if lag else "the copy is in step"
        yield Finding("PostgreSQL", State.WELL, text)
    versions = {one.name: one.version for one in cluster.members if one.version is not None}
    if set(versions.values()) | {cluster.version} <= {VERSION}:
        yield Finding("versions", State.WELL, f"all run {VERSION}")
    else:
        listed = ", ".join(f"{name} runs {version}" for name, version in sorted(versions.items()))
        text = f"installed here is {VERSION}; {listed}: restart or update those that are behind"
        yield Finding("versions", State.ADVICE, text)


def _ports(config: NodeConfig, bootstrap: Bootstrap) -> Iterator[Finding]:
    """Whether a node that does not run could listen."""
    peer = config.peer_bind or (bootstrap.own.peer if bootstrap.own is not None else None)
    places = {"HTTP": (config.http_host, config.http_port)}
    if peer is not None:
        places["peer"] = split_address(peer)
    for what, (host, port) in places.items():
        try:
            listen(what, host, port).close()
        except ListenError as error:
            text = f"{error}: end that (this node itself, if it hangs), or choose another port"
            yield Finding("ports", State.TROUBLE, text)
        else:
            yield Finding("ports", State.WELL, f"{what} port {port} is free")
