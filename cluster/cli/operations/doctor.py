"""`bitnexus doctor`: diagnoses a node's data directory, its host and its cluster.

It changes nothing and contacts only the node itself. It reuses the node's own checks, so that both
report the same problems.
"""

import json
import math
import resource
import statistics
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import asdict, dataclass
from enum import StrEnum, unique
from http import HTTPStatus
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer

from bitnexus.cluster.cli.node_options import JsonOption, TimeoutOption
from bitnexus.cluster.cli.operations.status import format_advice
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.local_node import NoResponseError, certifies, get
from bitnexus.cluster.offline.backup import open_to_read
from bitnexus.cluster.offline.chain_builder import roster_of
from bitnexus.cluster.offline.force_recovery import NO_RECOVERY_KEY
from bitnexus.cluster.output import counted, print_result
from bitnexus.consensus.membership.members import GenesisError, genesis_block
from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.node import VERSION
from bitnexus.node.api.http.credentials import read_clients
from bitnexus.node.api.http.listener import ListenError, listen
from bitnexus.node.api.http.tls import tls_context
from bitnexus.node.client.environment import TOKEN_VARIABLE, check_token, environment_token
from bitnexus.node.config import NODE_FILE, ConfigError, NodeConfig, load_config, split_address
from bitnexus.node.index.stored import open_index
from bitnexus.node.keys.access import STRICT_IDS, ApiClient, format_time
from bitnexus.node.keys.chain_tokens import TOKENS_FORMAT
from bitnexus.node.keys.file_modes import open_files
from bitnexus.node.keys.identity import IdentityError, is_unused
from bitnexus.node.peers.disk_ids import saved_refusal
from bitnexus.node.peers.http_place import is_unspecified
from bitnexus.node.protocol.input.times import time_text
from bitnexus.node.protocol.outcomes import LostChainError
from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.shapes import Cluster, Problem
from bitnexus.node.protocol.token_types import TOKENS_PATH, ApiToken, TokenPage
from bitnexus.node.recovery.bootstrap import Bootstrap, load_bootstrap, lost_chain
from bitnexus.node.runtime.membership.shared_settings import COMPARED, COPY_SETTINGS, INHERITED
from bitnexus.node.runtime.monitors.certificate_alarm import (
    DAY_S,
    certificate_alarm,
    days_or_hours,
    read_validities,
)
from bitnexus.node.runtime.monitors.disk_probe import sync_time_us
from bitnexus.node.runtime.monitors.disk_space import AHEAD_BYTES
from bitnexus.storage.errors import StorageError, StorageFailedError
from bitnexus.storage.lmdb.environment import has_environment
from bitnexus.storage.lmdb.free_space import free_bytes_at
from bitnexus.storage.paths import exists, in_subdirectories
from bitnexus.storage.sorted_runs.runs import DEFAULT_FILTER_BYTES

PROBES: Final = 11
SLOW_SYNC_US: Final = 20_000
ENOUGH_FILES: Final = 4_096
EXPIRY_WARNING_S: Final = 14 * DAY_S
_SHOWN_TOKENS: Final = 10
_GIB: Final = 1 << 30
_MICROS_PER_MILLI: Final = 1_000
_FILTER_BYTES_PER_GIB: Final = 300_000_000
"""The node, the scrubber and a merge each use up to `index_filter_bytes`."""


@unique
class Severity(StrEnum):
    """The severity of a finding."""

    WELL = "well"
    ADVICE = "advice"
    """The node works, but an improvement is recommended."""
    TROUBLE = "trouble"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one check. `text` includes the remedy for a problem."""

    check: str
    state: Severity
    text: str


def doctor_command(
    data_dir: Annotated[Path, typer.Argument(help="The node's data directory.")] = Path(),
    *,
    timeout: TimeoutOption = 5.0,
    as_json: JsonOption = False,
) -> None:
    """Diagnose a node, its host and its cluster. Exits with 0 if it finds no problem.

    Checks the configuration, file permissions, certificate, disk, ports, limits, versions and the
    cluster health that the node reports. Changes nothing.

    Exits with code 1 if it finds a problem. If the node requires a token and BITNEXUS_TOKEN is not
    set, the cluster check covers only readiness. With the right administer, the command also
    compares the shared settings of all members.
    """
    raise typer.Exit(show_findings(examine(data_dir, timeout_s=timeout), as_json=as_json))


def examine(data_dir: Path, *, timeout_s: float) -> list[CheckResult]:
    """Run all checks on the node that uses the given data directory."""
    try:
        config = load_config(data_dir)
        bootstrap = load_bootstrap(config)
        clients = {} if config.access_file is None else read_clients(config.access_file)
        if config.tls_certificate is not None:
            tls_context(config.tls_certificate, config.tls_key)
    except (ConfigError, GenesisError, IdentityError) as error:
        return [
            CheckResult("configuration", Severity.TROUBLE, f"{error}{_directory_hint(data_dir)}")
        ]
    reported = _node(config, bootstrap, timeout_s=timeout_s)
    has_listed_tokens = any(one.check == "tokens" for one in reported)
    return [
        CheckResult("configuration", Severity.WELL, f"{config.name} in {config.data_dir}"),
        *_modes(config),
        *_certificate(config),
        *_file_tokens(() if has_listed_tokens else clients.values()),
        *_disk(config),
        *_memory(config, bootstrap),
        _open_files(),
        *reported,
    ]


def _directory_hint(data_dir: Path) -> str:
    """Return a hint if the path is not a node's data directory, such as a local cluster's root."""
    if exists(data_dir / NODE_FILE):
        return ""
    below = in_subdirectories(data_dir, NODE_FILE)
    example = f", such as {below[0].parent}" if below else ""
    return f"; specify a node's data directory{example}"


def show_findings(findings: list[CheckResult], *, as_json: bool) -> ExitCode:
    """Print the findings and return the exit code."""
    is_well = all(one.state is not Severity.TROUBLE for one in findings)
    document = {"well": is_well, "findings": [asdict(one) for one in findings]}
    lines = [f"{one.state:7}  {one.check}: {one.text}" for one in findings]
    print_result(document, *lines, as_json=as_json)
    return ExitCode.OK if is_well else ExitCode.FAILED


def _modes(config: NodeConfig) -> Iterator[CheckResult]:
    found = open_files(config)
    for one in found:
        yield CheckResult("files", Severity.TROUBLE, one)
    if not found:
        yield CheckResult("files", Severity.WELL, "secret files are accessible only to their owner")


def _certificate(config: NodeConfig) -> Iterator[CheckResult]:
    file = config.tls_certificate
    if file is None:
        return
    now_s, validities = time.time(), read_validities(file)
    alarm = certificate_alarm(file, validities, now_s)
    if alarm is not None:
        yield CheckResult("certificate", Severity.TROUBLE, alarm.text)
    else:
        left = days_or_hours(min(one.ends_s for one in validities) - now_s)
        yield CheckResult("certificate", Severity.WELL, f"valid for another {left}")


def _disk(config: NodeConfig) -> Iterator[CheckResult]:
    try:
        free_bytes = free_bytes_at(config.data_dir)
        sync_us = statistics.median(sync_time_us(config.data_dir) for _ in range(PROBES))
    except (OSError, StorageFailedError) as error:
        yield CheckResult("disk", Severity.TROUBLE, f"cannot write to the data directory: {error}")
        return
    needed_bytes = config.reserve_bytes + AHEAD_BYTES
    free = f"{free_bytes / _GIB:.1f} GiB free"
    if free_bytes < needed_bytes:
        text = f"{free}, but writes need {needed_bytes / _GIB:.2f} GiB: free or add disk space"
        yield CheckResult("disk", Severity.TROUBLE, text)
    else:
        yield CheckResult("disk", Severity.WELL, free)
    took = f"median latency is {sync_us / _MICROS_PER_MILLI:.1f} ms"
    if sync_us > SLOW_SYNC_US:
        took += ", which delays every commit: use a faster or dedicated disk"
    yield CheckResult("fsync", Severity.ADVICE if sync_us > SLOW_SYNC_US else Severity.WELL, took)


def _memory(config: NodeConfig, bootstrap: Bootstrap) -> Iterator[CheckResult]:
    cluster_id = genesis_block(bootstrap.genesis).hash
    try:
        with closing(open_index(config.data_dir, cluster_id=cluster_id)) as index:
            needed_bytes = index.needed_filter_bytes
    except StorageError:
        return  # the node rebuilds a missing or damaged index
    text = (
        f"the index's filters need {needed_bytes:,} bytes, and index_filter_bytes is "
        f"{config.index_filter_bytes:,}"
    )
    if needed_bytes <= config.index_filter_bytes:
        yield CheckResult("memory", Severity.WELL, text)
        return
    memory_gib = 1 + math.ceil((1.2 * needed_bytes - DEFAULT_FILTER_BYTES) / _FILTER_BYTES_PER_GIB)
    advised_bytes = DEFAULT_FILTER_BYTES + (memory_gib - 1) * _FILTER_BYTES_PER_GIB
    text += (
        f", so writes with random or text ids wait for disk reads. Give the node {memory_gib} GiB "
        f"of memory, set index_filter_bytes = {advised_bytes} in {NODE_FILE}, and restart the node"
    )
    yield CheckResult("memory", Severity.ADVICE, text)


def _open_files() -> CheckResult:
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    text = f"the open-file limit of this shell is {files}"
    if files >= ENOUGH_FILES:
        return CheckResult("open files", Severity.WELL, text)
    text += f". For many clients, set `ulimit -n {ENOUGH_FILES}` or systemd's LimitNOFILE="
    return CheckResult("open files", Severity.ADVICE, text)


def _file_tokens(clients: Iterable[ApiClient]) -> Iterator[CheckResult]:
    """Check the access file's tokens, without knowledge of the chain's format and revocations."""
    now_s = time.time()
    for client in clients:
        if client.expires is not None and client.is_expired(now_s + EXPIRY_WARNING_S):
            verb = "expired" if client.is_expired(now_s) else "expires"
            text = (
                f"the token of {client.name} {verb} at {format_time(client.expires)}: replace it "
                "with `bitnexus token issue` and `token revoke`, or with `token new` and "
                "`token remove` before chain format 4"
            )
            yield CheckResult("tokens", Severity.ADVICE, text)
        if Right.TRANSFER in client.rights_for_users:
            text = (
                f"{client.name} is scoped to some users but has the right `transfer`, so it can "
                "add keys to its accounts and lock the operator out: replace `transfer` with `pay` "
                "in the access file"
            )
            yield CheckResult("tokens", Severity.ADVICE, text)
        if client.rights_for_users & {Right.PAY, Right.TRANSFER} and client.booking_days is None:
            text = (
                f"{client.name} is scoped to some users but can choose any booking date, so its "
                "balances by date can show money that it never held: add `booking_days = 1` to "
                "its entry in the access file"
            )
            yield CheckResult("tokens", Severity.ADVICE, text)
        if Right.RECORD in client.rights_for_users and not client.strict_ids:
            text = (
                f"{client.name} is scoped to some users but can probe and claim ids derived from "
                f'other users\' idempotency keys: add "{STRICT_IDS}" to its users in the access '
                "file"
            )
            yield CheckResult("tokens", Severity.ADVICE, text)


def _valid_tokens(config: NodeConfig, token: str | None, timeout_s: float) -> Iterator[CheckResult]:
    """Check the valid tokens of the chain and of the access file, if the caller may list them."""
    valid: list[ApiToken] = []
    after: str | None = "file-0"
    first_index = math.inf
    with suppress(NoResponseError):
        while after is not None and config.access_file is not None:
            path = f"{TOKENS_PATH}?consistency=local&after={after}"
            status, body = get(config, path, token=token, timeout_s=timeout_s)
            if status != HTTPStatus.OK:
                break
            page = msgspec.json.decode(body, type=TokenPage)
            valid += [one for one in page.tokens if one.status == "valid"]
            first_index = min(first_index, page.read_index)
            after = page.next
    soon = time_text(int((time.time() + EXPIRY_WARNING_S) * 1_000_000))
    paying = [one for one in valid if one.users and {Right.PAY, Right.TRANSFER} & {*one.may}]
    groups = {
        "expire within 14 days": [one for one in valid if one.expires and one.expires <= soon],
        "are scoped but have `transfer` instead of `pay`": [
            one for one in paying if Right.TRANSFER in one.may
        ],
        "are scoped but have no booking days": [one for one in paying if one.booking_days is None],
        "are scoped but lack strict ids": [
            one for one in valid if one.users and not one.strict_ids
        ],
    }
    # A token that was issued after the first page may have replaced a token of that page.
    counts = Counter(
        listed.name for listed in valid if not listed.issued or listed.issued.index <= first_index
    )
    shared = [name for name, count in counts.items() if count > 1]
    for name in shared[:_SHOWN_TOKENS]:
        text = (
            f"two valid tokens are named {name}, one in the access file and one in the chain, so "
            f"the author of their entries is ambiguous. Run `bitnexus token remove {name}` for "
            "every node's access file, or revoke one digest of `bitnexus token list --live --json`"
        )
        yield CheckResult("tokens", Severity.ADVICE, text)
    if len(shared) > _SHOWN_TOKENS:
        text = f"further names that belong to two valid tokens: {len(shared) - _SHOWN_TOKENS:,}"
        yield CheckResult("tokens", Severity.ADVICE, text)
    if after is None and not shared and not any(groups.values()):
        yield CheckResult("tokens", Severity.WELL, "no valid token needs a replacement")
    for problem, found in groups.items():
        if found:
            names = ", ".join(str(one.name) for one in found[:_SHOWN_TOKENS])
            more = f" and {len(found) - _SHOWN_TOKENS:,} more" * (len(found) > _SHOWN_TOKENS)
            advice = "Replace them with `bitnexus token issue` and `bitnexus token revoke`"
            text = f"these tokens {problem}: {names}{more}. {advice}"
            yield CheckResult("tokens", Severity.ADVICE, text)


def _node(config: NodeConfig, bootstrap: Bootstrap, *, timeout_s: float) -> list[CheckResult]:
    """Query the node, and check its ports if it does not respond."""
    token = environment_token()
    if token is not None:
        try:
            check_token(token, source=TOKEN_VARIABLE)
        except ValueError as error:
            raise CommandError(str(error), ExitCode.USAGE) from error
    try:
        status, body = get(config, "/api/v1/cluster", token=token, timeout_s=timeout_s)
        if status == HTTPStatus.UNAUTHORIZED:
            return _readiness(config, has_token=token is not None, timeout_s=timeout_s)
        if status != HTTPStatus.OK:
            detail = msgspec.json.decode(body, type=Problem).detail
            return [
                CheckResult("node", Severity.TROUBLE, f"the node returned HTTP {status}: {detail}")
            ]
        cluster = msgspec.json.decode(body, type=Cluster)
    except NoResponseError as error:
        if (refusal := _start_refusal(config)) is not None:
            return [CheckResult("node", Severity.TROUBLE, str(refusal))]
        text = f"the node does not respond: start it, or check the end of its log ({error})"
        return [CheckResult("node", Severity.TROUBLE, text), *_ports(config, bootstrap)]
    except DECODE_ERRORS:
        other = "a program that is not a ledger node"
    else:
        if cluster.node == config.name:
            has_tokens = cluster.chain_format >= TOKENS_FORMAT
            return [
                *_answer(cluster),
                _versions(cluster),
                *_chain(cluster),
                *_settings(cluster),
                *_address(config, cluster),
                *(_valid_tokens(config, token, timeout_s) if has_tokens else ()),
            ]
        other = f"the node {cluster.node}"
    text = f"HTTP port {config.http_port} is used by {other}: set another http_port in {NODE_FILE}"
    return [CheckResult("node", Severity.TROUBLE, text)]


def _start_refusal(config: NodeConfig) -> LostChainError | None:
    """Return the startup error if the node's key has already been used with other data."""
    with suppress(OSError):  # the disk check reports a directory that cannot be accessed
        if not has_environment(config.chain_dir) and not is_unused(config.identity_file):
            return lost_chain(config, "the chain is missing")
        return saved_refusal(config)
    return None


def _readiness(config: NodeConfig, *, has_token: bool, timeout_s: float) -> list[CheckResult]:
    """Check the node's readiness, which is all that it reports without a valid token."""
    status, body = get(config, "/readyz", timeout_s=timeout_s)
    ready = CheckResult("node", Severity.WELL, "the node is running and ready")
    if status != HTTPStatus.OK:
        detail = msgspec.json.decode(body, type=Problem).detail
        ready = CheckResult("node", Severity.TROUBLE, f"the node is up but not ready: {detail}")
    cause = "was refused by the node" if has_token else "is not set"
    text = f"alarms, members and versions were not checked, because {TOKEN_VARIABLE} {cause}"
    return [ready, CheckResult("cluster", Severity.ADVICE, text)]


def _answer(cluster: Cluster) -> Iterator[CheckResult]:
    """Convert the cluster health that a running node reports to findings."""
    verdict = cluster.verdict
    if verdict is not None:
        state = Severity.WELL if verdict.state == "healthy" else Severity.TROUBLE
        yield CheckResult("cluster", state, verdict.text)
    for alarm in cluster.alarms:
        yield CheckResult("alarm", Severity.TROUBLE, alarm)
    checkpoint = cluster.checkpoint
    if checkpoint is not None and checkpoint.last_error is not None:
        yield CheckResult("PostgreSQL", Severity.TROUBLE, checkpoint.last_error)
    elif checkpoint is not None:
        lag = checkpoint.lag_blocks
        text = f"the copy is {counted(lag, 'block')} behind" if lag else "the copy is in sync"
        yield CheckResult("PostgreSQL", Severity.WELL, text)


def _versions(cluster: Cluster) -> CheckResult:
    """Compare the members' versions with the installed version."""
    versions = {member.name: member.version for member in cluster.members}
    versions[cluster.node] = versions.get(cluster.node) or cluster.version
    if set(versions.values()) == {VERSION}:
        return CheckResult("versions", Severity.WELL, f"all nodes run {VERSION}")
    listed = ", ".join(
        f"{name} runs {version}" if version else f"{name} reports no version (not running)"
        for name, version in sorted(versions.items())
    )
    text = f"{VERSION} is installed here, but {listed}"
    if set(versions.values()) - {VERSION, None}:
        text += ": restart or upgrade the nodes that run another version"
    return CheckResult("versions", Severity.ADVICE, text)


def _chain(cluster: Cluster) -> Iterator[CheckResult]:
    """Report the chain's format and its recovery key."""
    if (advice := format_advice(cluster)) is not None:
        yield CheckResult("chain format", Severity.ADVICE, advice)
    else:
        yield CheckResult(
            "chain format", Severity.WELL, f"the chain has format {cluster.chain_format}"
        )
    if cluster.recovery_key is None:
        yield CheckResult("recovery key", Severity.ADVICE, NO_RECOVERY_KEY)
    else:
        yield CheckResult("recovery key", Severity.WELL, f"{cluster.recovery_key} is registered")


def _settings(cluster: Cluster) -> Iterator[CheckResult]:
    """Report members whose shared settings differ, and a cluster without backups."""
    reported = [one.settings for one in cluster.members if one.settings is not None]
    if cluster.backup is None and not any("backup_repository" in one for one in reported):
        text = (
            f"{'no member has a' if reported else 'this node has no'} backup_repository. Set it in "
            f"{NODE_FILE} on every node, unless you schedule `bitnexus backup`"
        )
        yield CheckResult("backups", Severity.ADVICE, text)
    for topic, key, values in _differences(cluster):
        # Only the leader backs up, so a different repository interrupts backups after a failover.
        severity = Severity.TROUBLE if key == "backup_repository" else Severity.ADVICE
        text = f"{key} is {values}. Set the same value in {NODE_FILE} on every node, and restart it"
        yield CheckResult(f"{topic} settings", severity, text)
    if unknown := ", ".join(one.name for one in cluster.members if one.settings is None):
        text = (
            f"the settings of {unknown} were not compared. The comparison needs a token with the "
            "right to administer, and running members"
        )
        yield CheckResult("settings", Severity.ADVICE, text)


def _differences(cluster: Cluster) -> Iterator[tuple[str, str, str]]:
    """Yield each topic whose settings differ, with its first differing key and that key's values.

    A member is ignored if its version does not report the key.
    """
    reported = {one.name: one.settings for one in cluster.members if one.settings is not None}
    single = [("shared", (key,)) for key in (*INHERITED, *COMPARED)]
    for topic, keys in (*COPY_SETTINGS.items(), *single):
        for key in keys:
            names: dict[str, list[str]] = {}
            for name, settings in reported.items():
                value = json.dumps(settings[key]) if key in settings else "not set"
                if value in {'"true"', '"false"'}:  # a report has booleans as text
                    value = settings[key]
                if key in settings or topic in COPY_SETTINGS:
                    names.setdefault(value, []).append(name)
            if len(names) > 1:
                values = (f"{value} on {', '.join(on)}" for value, on in names.items())
                yield topic, key, " but ".join(values)
                break


def _address(config: NodeConfig, cluster: Cluster) -> Iterator[CheckResult]:
    """Check that the node's port and certificate match its advertised HTTP address."""
    for member in cluster.members:
        if member.name != config.name:
            continue
        host, port = split_address(member.http)
        listed = f"the cluster lists this node at {member.http}"
        if port != config.http_port:
            text = (
                f"{listed}, but it listens on port {config.http_port}. Unless that port is "
                f"forwarded, change http_port in {NODE_FILE} or run `bitnexus member move`"
            )
            yield CheckResult("address", Severity.ADVICE, text)
        file = config.tls_certificate
        if file is not None and not is_unspecified(host) and not certifies(file, host):
            text = f"{listed}, but {file} is not valid for {host}: issue a certificate for it"
            yield CheckResult("address", Severity.TROUBLE, text)


def _peer_address(config: NodeConfig, bootstrap: Bootstrap) -> str | None:
    """Return the node's peer address from its chain, falling back to its setup files."""
    key = bootstrap.identity.public_key
    members = [*bootstrap.seeds.values(), bootstrap.own, *bootstrap.genesis.members]
    with suppress(StorageError), closing(open_to_read(config.data_dir)) as chain:
        if chain.last_index >= bootstrap.seeds_index:
            members = [*roster_of(chain).latest.members, *members]
    return next((one.peer for one in members if one is not None and one.public_key == key), None)


def _ports(config: NodeConfig, bootstrap: Bootstrap) -> Iterator[CheckResult]:
    """Check that a stopped node could bind its ports."""
    peer = config.peer_bind or _peer_address(config, bootstrap)
    places = {"HTTP": (config.http_host, config.http_port)}
    if peer is not None:
        places["peer"] = split_address(peer)
    for what, (host, port) in places.items():
        try:
            listen(what, host, port).close()
        except ListenError as error:
            text = (
                f"{error}: wait if this node is still starting. Otherwise, stop the process that "
                "uses the port (possibly this node, if it is hung), or choose another port"
            )
            yield CheckResult("ports", Severity.TROUBLE, text)
        else:
            yield CheckResult("ports", Severity.WELL, f"{what} port {port} is free")
