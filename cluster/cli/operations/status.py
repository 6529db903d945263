"""`bitnexus status`: shows each node's view of the cluster.

One URL is enough, because any node lists the other members.
"""

import asyncio
import ssl
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from http import HTTPStatus
from time import monotonic
from typing import Annotated, Final, NoReturn

import typer
lazy from rich.live import Live
lazy from rich.text import Text

from bitnexus.cluster.calls import NotContactedError, open_member_client
from bitnexus.cluster.cli.node_options import ClientOptions, with_options
from bitnexus.cluster.errors import (
    CommandError,
    ExitCode,
    command_error,
    error_text,
    print_error,
)
from bitnexus.cluster.output import TextTable, counted, print_line, print_table, write_json
from bitnexus.consensus.alarms import SAVED_CODES, TWO_HISTORIES_CODES, Alarm
from bitnexus.node.client.errors import (
    AccessError,
    ClusterMismatchError,
    LedgerClientError,
    UnavailableError,
)
from bitnexus.node.client.policy.cluster_pin import ClusterPin
from bitnexus.node.client.policy.messages import Request, RequestError, Response
from bitnexus.node.client.policy.outcomes import kind_of, problem_of
from bitnexus.node.client.policy.urls import hide_passwords, origin_of
from bitnexus.node.client.transport.asyncio_driver import AsyncioDriver
from bitnexus.node.client.transport.connector import Connector, TrustStore
from bitnexus.node.client.transport.http_transport import HttpTransport
from bitnexus.node.config import join_address, url_of
from bitnexus.node.peers.history_probe import fetch_history
from bitnexus.node.protocol.problem_kinds import ProblemKind
from bitnexus.node.protocol.shapes import Checkpoint, Cluster, MemberState, Verdict
lazy from bitnexus.consensus.block import MAX_CHAIN_FORMAT

WATCH_S: Final = 1.0
ROUNDS: Final = 3
"""The maximum number of rounds for querying newly discovered members."""
SILENT_SHARE: Final = 4
"""After the first response, the remaining nodes get the timeout divided by this number."""
_HEADERS: Final = (
    *("node", "role", "term", "last", "commit", "applied"),
    *("checkpoint", "http", "alarms"),
)
_DATE_INDEX_LAG: Final = 1_000
"""A complete date index follows the chain within this many blocks."""
_NUMBERS: Final = "term last commit applied"
_NODE_FIELDS: Final = (
    *("term", "last_index", "commit_index", "applied_index", "catching_up_to"),
    *("alarms", "checkpoint", "backup", "incarnation", "date_indexed_index"),
    *("bulk_copy", "audit"),
)


class SilentError(UnavailableError):
    """A node did not respond while others did. It may be frozen or on a slow link."""


class NotReadyError(UnavailableError):
    """A node runs, but is not ready and returns no status, usually because it lacks the token."""


class CertificateError(UnavailableError):
    """A node responds, but its TLS certificate fails verification."""


@dataclass(frozen=True, slots=True)
class StatusSnapshot:
    """The status reported by each node, keyed by name. `best` is the most authoritative one."""

    best: Cluster
    own: dict[str, Cluster]
    errors: dict[str, LedgerClientError]
    """The error of each node that returned no status, by address."""
    histories: dict[str, list[str]] = field(default_factory=dict)
    """The addresses that responded, by their incarnation of the cluster."""
    urls: dict[str, str] = field(default_factory=dict)
    """The URL at which each node of `own` responded."""
    unready: dict[str, str] | None = None
    """The reason for each voter that is not ready, or None if readiness was not checked."""

    @property
    def has_two_histories(self) -> bool:
        """True if the nodes run different incarnations, or a node has found another history."""
        alarms = (Alarm.parse(text) for view in self.own.values() for text in view.alarms)
        return len(self.histories) > 1 or any(alarm.code in TWO_HISTORIES_CODES for alarm in alarms)

    @property
    def has_corrupt_member(self) -> bool:
        """True if a member reports lost or conflicting blocks, directly or through another node."""
        indirect = (one.alarms or [] for one in self.best.members if one.name not in self.own)
        reports = (*(view.alarms for view in self.own.values()), *indirect)
        return any(Alarm.parse(text).code in SAVED_CODES for texts in reports for text in texts)

    def document(self) -> dict[str, object]:
        """Return the status as a JSON document."""
        return {
            "name": self.best.name,
            "cluster_id": self.best.cluster_id,
            "incarnation": self.best.incarnation,
            "histories": self.histories,
            "leader": self.best.leader,
            "term": self.best.term,
            "commit_index": self.best.commit_index,
            "verdict": self._verdict(),
            "chain_format": self.best.chain_format,
            "recovery_key": self.best.recovery_key,
            "nodes": [self._node_document(member) for member in self.best.members],
        } | ({} if self.unready is None else {"unready": self.unready})

    async def unready_voters(self, *, timeout_s: float) -> dict[str, str]:
        """Check the readiness of all voters, and return the reason for each failure by name."""
        voters = [one for one in self.best.members if one.role != "learner"]
        views = [self.own[one.name] for one in voters if one.name in self.own]

        async def check(voter: MemberState) -> str | None:
            if voter.name not in self.own:
                return (
                    _explained(self._error(voter.http)) or f"another node responds at {voter.http}"
                )
            failure = await _readiness_failure(self.urls[voter.name], timeout_s=timeout_s)
            return failure or _silence(voter, views)

        reasons = await asyncio.gather(*map(check, voters))
        return {one.name: reason for one, reason in zip(voters, reasons, strict=True) if reason}

    def check_leader_contact(self) -> None:
        """Raise CommandError if the leader was not contacted, because waiting cannot help."""
        for member in self.best.members:
            error = self._error(member.http)
            if member.name == self.best.leader and isinstance(error, NotContactedError):
                detail = f"cannot contact the leader {member.name}: {error}"
                raise CommandError(detail, ExitCode.USAGE)

    def rows(self) -> list[tuple[str, ...]]:
        """Return one table row per member."""
        return [self._row(member) for member in self.best.members]

    def headline(self) -> str:
        """Return a one-line summary of the cluster."""
        best = self.best
        leader = f"{best.leader} leads in term {best.term}" if best.leader else "there is no leader"
        line = f"cluster {best.name} ({best.cluster_id[:16]}): {leader}"
        if (verdict := self._verdict()) is None:
            return line
        absent = [
            member
            for member in best.members
            if member.name not in self.own
            and not isinstance(self._error(member.http), NotContactedError)
        ]
        if absent and verdict.state == "healthy":
            if all(isinstance(self._error(one.http), NotReadyError) for one in absent):
                states = (f"{one.name} is {_unready_role(one)}" for one in absent)
                return f"{line}. {', '.join(states)}"
            # The other nodes may still reach it, or have not detected the failure yet.
            return f"{line}. No response from {' and '.join(one.name for one in absent)}"
        return f"{line}. {verdict.text}"

    def history_lines(self) -> list[str]:
        """Return one line per incarnation if there are several, and otherwise no line."""
        if len(self.histories) <= 1:
            return []
        return [
            f"incarnation {one}{' (never recovered)' * (one == self.best.cluster_id)}: "
            + ", ".join(addresses)
            for one, addresses in self.histories.items()
        ]

    def date_index_lines(self) -> list[str]:
        """Return a line for each node that is building its date index."""
        return [
            f"{view.node}: building the date index, at block {index:,} of {view.applied_index:,}"
            for view in self.own.values()
            if (index := view.date_indexed_index) is not None
            and view.applied_index - index > _DATE_INDEX_LAG
        ]

    def job_lines(self) -> list[str]:
        """Return a line for each bulk copy and each deferred audit that is in progress."""
        return [
            f"{view.node}: {name} at block {job.index:,} of {job.target_index:,}"
            + ("" if job.remaining_s is None else f", about {job.remaining_s:,} s left")
            for view in self.own.values()
            for name, job in (("bulk copy", view.bulk_copy), ("deferred verification", view.audit))
            if job is not None
        ]

    def backup_lines(self) -> list[str]:
        """Return a line about the continuous backup, or no line if no node has a repository."""
        views = (view for view in self.own.values() if view.incarnation == self.best.incarnation)
        states = [view.backup for view in views if view.backup is not None]
        if not states:
            return []
        backup = max(states, key=lambda one: one.index)
        if backup.age_s is None:
            return ["backup: no backed-up block is known"]
        lag = "no newer blocks waiting"
        if backup.lag_blocks:
            lag = f"{counted(backup.lag_blocks, 'newer block')} waiting for {backup.lag_s:,} s"
        return [f"backup: ends at block {backup.index}, sealed {backup.age_s:,} s ago; {lag}"]

    def _verdict(self) -> Verdict | None:
        if not self.has_two_histories:
            return self.best.verdict
        state = "down" if self.best.leader is None else "degraded"
        return Verdict(
            state=state, text="The cluster has two histories: see docs/operate/forced-recovery.md"
        )

    def _node_document(self, member: MemberState) -> dict[str, object]:
        name, http, view = member.name, member.http, self.own.get(member.name)
        document: dict[str, object] = {"name": name, "reachable": view is not None, "http": http}
        if view is None:
            document["error"] = _explained(error := self._error(member.http))
            if isinstance(error, NotReadyError):
                document |= {"role": _unready_role(member), "applied_index": _progress(member)}
            return document
        document |= {key: getattr(member, key) for key in ("max_chain_format", "read_replica")}
        fields = {one: getattr(view, one) for one in _NODE_FIELDS}
        return document | {"role": _role(member, view)} | fields

    def _row(self, member: MemberState) -> tuple[str, ...]:
        name, http, view = member.name, member.http, self.own.get(member.name)
        if view is None:
            error = self._error(http)
            role, applied = _absence(error), "-"
            if isinstance(error, NotReadyError):
                role = _unready_role(member)
                if (index := _progress(member)) is not None:
                    applied = f"{index} of {self.best.commit_index}"
            return (name, role, "-", "-", "-", applied, "-", http, _explained(error))
        commit = str(view.commit_index)
        if view.catching_up_to is not None:
            commit += f" of {view.catching_up_to}"
        numbers = (str(view.term), str(view.last_index), commit, str(view.applied_index))
        troubles = list(view.alarms)
        checkpoint = view.checkpoint
        if checkpoint is not None and checkpoint.last_error not in {None, *view.alarms}:
            troubles.append(f"PostgreSQL: {checkpoint.last_error}")
        alarms = "; ".join(troubles) or "none"
        role = "read replica" if member.read_replica else _role(member, view)
        return (name, role, *numbers, _lag_text(checkpoint), http, alarms)

    def _error(self, http: str) -> LedgerClientError | str:
        """Return the error for the member with this HTTP address, or an empty string."""
        return self.errors.get(url_of(http).partition("://")[2], "")


@with_options(timeout=2.0)
def status_command(
    *,
    watch: Annotated[
        bool, typer.Option("--watch", help="Refresh every second until Ctrl-C.")
    ] = False,
    strict: Annotated[
        bool, typer.Option("--strict", help="Exit with code 15 unless every voter is ready.")
    ] = False,
    nodes: ClientOptions,
) -> None:
    """Show the role, replication progress and alarms of every node.

    After the first response, the command waits a quarter of --timeout for the other nodes, and
    shows the rest as silent. If the cluster has two histories, it exits with code 9, and --json
    lists the URLs of each incarnation in `histories`. Otherwise it exits with 13 if there is no
    leader, and with 11 if a member reports CORRUPT, ROLLEDBACK or INDEXAHEAD.

    A member that would receive the token over plain HTTP is shown as "not contacted".

    A running node that cannot check the token yet is shown as "joining" or "not ready", with the
    progress that the leader knows. In --json, it has that `role`, and `reachable` is false.

    Use --strict before you stop a node. Every voter must then respond, pass /readyz, and be in
    contact with the other voters. --json lists the voters that fail in `unready`.
    """
    if watch and strict:
        raise CommandError("--strict cannot be combined with --watch", ExitCode.USAGE)
    if watch:
        asyncio.run(_watch(nodes))
    snapshot = asyncio.run(take_snapshot(nodes.urls, timeout_s=nodes.timeout))
    if strict:
        unready = asyncio.run(snapshot.unready_voters(timeout_s=nodes.timeout))
        snapshot = replace(snapshot, unready=unready)
    _show_below(snapshot, as_json=nodes.as_json)
    if snapshot.has_two_histories:
        raise typer.Exit(ExitCode.OTHER_CLUSTER)
    if snapshot.best.leader is None:
        raise typer.Exit(ExitCode.NO_LEADER)
    if snapshot.has_corrupt_member:
        raise typer.Exit(ExitCode.CORRUPT)
    if snapshot.unready:
        reasons = (f"voter {name} is not ready: {why}" for name, why in snapshot.unready.items())
        raise CommandError("; ".join(reasons), ExitCode.UNREACHABLE)


def format_advice(cluster: Cluster) -> str | None:
    """Describe the chain's format and the members' formats, unless they are all the newest."""
    accepted = {one.name: one.max_chain_format for one in cluster.members if one.max_chain_format}
    if {cluster.chain_format, *accepted.values()} == {MAX_CHAIN_FORMAT}:
        return None
    older = [
        f"{name} accepts only format {newest}"
        for name, newest in accepted.items()
        if newest < MAX_CHAIN_FORMAT
    ]
    advice = (
        f"`bitnexus cluster upgrade` switches to format {MAX_CHAIN_FORMAT}, "
        "which older versions cannot open. First read docs/operate/upgrading.md"
    )
    return f"the chain has format {cluster.chain_format}; {', '.join(older) or advice}"


def _role(member: MemberState, view: Cluster) -> str:
    """Return the node's own role, unless the member list shows it as a learner."""
    return member.role if member.role == "learner" else view.role


def _unready_role(member: MemberState) -> str:
    """Return the text of the role column for a running node that returned no status."""
    return "joining" if member.role == "learner" else "not ready"


def _progress(member: MemberState) -> int | None:
    """Return a member's last block according to another node, or None if it is unknown."""
    if member.applied_index is not None:
        return member.applied_index
    return member.match_index or None


def _absence(error: LedgerClientError | str) -> str:
    """Return the text of the role column for a node that returned no status."""
    if isinstance(error, AccessError):
        return "access denied"
    if isinstance(error, CertificateError):
        return "bad certificate"
    if isinstance(error, NotContactedError):
        return "not contacted"
    return "no response" if isinstance(error, SilentError) else "unreachable"


def _explained(error: LedgerClientError | str) -> str:
    """Return the error's message, with the remedy if a certificate is the cause."""
    return error_text(error) if isinstance(error, CertificateError) else str(error)


def _lag_text(checkpoint: Checkpoint | None) -> str:
    """Format the PostgreSQL lag, or return a dash if the node does not use PostgreSQL."""
    if checkpoint is None:
        return "-"
    return f"{checkpoint.lag_blocks} behind" if checkpoint.lag_blocks else "in sync"


async def take_snapshot(urls: Sequence[str], *, timeout_s: float) -> StatusSnapshot:
    """Query the given nodes, then the members that the most authoritative response lists.

    This takes several rounds, because a lagging node may list old addresses or removed members.
    """
    errors: dict[str, LedgerClientError] = {}
    views = await _ask_all(urls, errors, timeout_s=timeout_s)
    if not views:
        raise _no_view(urls, errors)
    if len({view.cluster_id for view in views.values()}) > 1:
        raise CommandError(
            "the specified nodes belong to different clusters", ExitCode.OTHER_CLUSTER
        )
    own = {view.node: view for view in views.values()}
    best, asked = max(views.values(), key=_knowledge), set(urls)
    for _ in range(ROUNDS):
        there = {
            url_of(one.http, scheme_from=urls[0]) for one in best.members if one.name not in own
        }
        others = sorted(there - asked)
        if not others:
            break
        asked.update(others)
        found = await _ask_all(others, errors, timeout_s=timeout_s / SILENT_SHARE)
        views |= {url: view for url, view in found.items() if view.cluster_id == best.cluster_id}
        own = {view.node: view for view in views.values()}
        best = max(views.values(), key=_knowledge)
    # Two histories can use the same name for different nodes.
    own |= {view.node: view for view in views.values() if view.incarnation == best.incarnation}
    incarnations = {url: view.incarnation for url, view in views.items()}
    refusals = (AccessError, CertificateError, ClusterMismatchError, NotReadyError)
    for url in sorted(asked):
        if isinstance(errors.get(url.partition("://")[2]), refusals):
            incarnations |= await _incarnation_at(url, best.cluster_id, timeout_s / SILENT_SHARE)
    histories: dict[str, list[str]] = {}
    for url, incarnation in sorted(incarnations.items()):
        histories.setdefault(incarnation, []).append(hide_passwords(url))
    own_urls = {view.node: url for url, view in views.items() if own[view.node] is view}
    return StatusSnapshot(best, own, errors, histories, own_urls)


async def _incarnation_at(url: str, cluster_id: str, timeout_s: float) -> dict[str, str]:
    """Map `url` to its incarnation of the cluster, if any, without a token or a trusted CA.

    After `cluster restore`, the two histories have different tokens and certificates.
    """
    origin = origin_of(url)
    address = join_address(origin.host, origin.port)
    history = await asyncio.to_thread(
        fetch_history, address, schemes=(origin.scheme,), timeout_s=timeout_s
    )
    is_own = history is not None and history.incarnations[0] == cluster_id
    return {url: history.incarnations[-1]} if history and is_own else {}


def _no_view(urls: Sequence[str], errors: dict[str, LedgerClientError]) -> CommandError:
    """Return the error to report if no node returned a status.

    A refused token and another incarnation take precedence. Another cluster counts as no response.
    """
    for error in errors.values():
        if isinstance(error, NotContactedError):
            return CommandError(str(error), ExitCode.USAGE)
        if isinstance(error, AccessError) or (
            isinstance(error, ClusterMismatchError)
            and error.problem.type.endswith(ProblemKind.INCARNATION_MISMATCH)
        ):
            return command_error(error)
    for address, error in errors.items():
        if isinstance(error, NotReadyError):
            detail = f"the node at {address.rpartition('@')[2]} returns no status: {error}"
            advice = "Try another node, or a token of the node's access file"
            return CommandError(f"{detail}. {advice}", ExitCode.UNREACHABLE)
    why = error_text(next(iter(errors.values())))
    return CommandError(f"no node responds at {', '.join(urls)}; {why}", ExitCode.UNREACHABLE)


def _knowledge(view: Cluster) -> tuple[bool, int, bool, int]:
    """Return a sort key that ranks the latest leader highest, and then the longest chain."""
    return view.leader is not None, view.term, view.leader == view.node, view.commit_index


async def _ask_all(
    urls: Iterable[str], errors: dict[str, LedgerClientError], *, timeout_s: float
) -> dict[str, Cluster]:
    """Return the status by URL, without waiting the full timeout for a frozen node."""
    asked = {asyncio.ensure_future(_ask(url, errors, timeout_s=timeout_s)): url for url in urls}
    views: dict[str, Cluster] = {}
    silent = set(asked)
    while silent:
        wait_s = timeout_s / SILENT_SHARE if views else None
        done, silent = await asyncio.wait(
            silent, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED
        )
        views |= {asked[call]: view for call in done if (view := call.result()) is not None}
        if not done:
            break
    for call in silent:
        call.cancel()
        detail = (
            f"no response within {timeout_s / SILENT_SHARE:g} s, although other nodes responded"
        )
        errors.setdefault(asked[call].partition("://")[2], SilentError(detail))
    await asyncio.gather(*silent, return_exceptions=True)
    return views


async def _ask(
    url: str, errors: dict[str, LedgerClientError], *, timeout_s: float
) -> Cluster | None:
    """Return a node's status, or None after storing the failure in `errors`."""
    address = url.partition("://")[2]
    try:
        async with open_member_client(url, timeout_s=timeout_s) as ledger:
            if failure := await _probe_failure(url, timeout_s=timeout_s / SILENT_SHARE):
                # The node may be starting. This error remains if the retries are cancelled.
                errors[address] = failure
            view = await ledger.cluster()
    except LedgerClientError as error:
        is_unready = isinstance(errors.get(address), NotReadyError)
        if not (is_unready and isinstance(error, UnavailableError)):
            errors[address] = error
        return None
    errors.pop(address, None)
    return view


async def _probe_failure(url: str, *, timeout_s: float) -> UnavailableError | None:
    """Return an error if the node refuses connections or is not ready. Raises CertificateError.

    The ledger client retries these failures until its timeout, which would show the node as silent.
    """
    try:
        response = await _probe(url, "/readyz", timeout_s=timeout_s)
    except RequestError as error:
        if isinstance(cause := error.__cause__, ssl.SSLCertVerificationError):
            raise CertificateError(
                f"CERTIFICATE_VERIFY_FAILED at {hide_passwords(url)}: "
                + cause.verify_message.removesuffix(".")
            ) from error
        if isinstance(cause, ConnectionRefusedError):
            return UnavailableError(f"connection refused at {hide_passwords(url)}")
        return None
    problem = problem_of(response)
    is_unready = problem.status == HTTPStatus.SERVICE_UNAVAILABLE and kind_of(problem)
    return NotReadyError(problem.detail) if is_unready else None


async def _readiness_failure(url: str, *, timeout_s: float) -> str | None:
    """Return why the node at `url` fails /readyz, or None if it is ready."""
    try:
        response = await _probe(url, "/readyz", timeout_s=timeout_s)
        if response.status_code == HTTPStatus.OK:
            return None
        return f"/readyz returned {response.status_code} ({problem_of(response).detail})"
    except (RequestError, LedgerClientError) as error:
        return f"/readyz failed ({str(error) or type(error).__name__})"


def _silence(voter: MemberState, views: Iterable[Cluster]) -> str | None:
    """Name the nodes that report `voter` as silent, or return None if there are none.

    Two followers without contact are both ready, but cannot elect a leader on their own.
    """
    names = [
        view.node
        for view in views
        if any(one.name == voter.name and one.state == "silent" for one in view.members)
    ]
    return f"it does not respond to {' and '.join(names)}" if names else None


async def _probe(url: str, path: str, *, timeout_s: float) -> Response:
    """Send one health check without a token. Raises RequestError."""
    driver, tls = AsyncioDriver(), TrustStore() if url.startswith("https:") else None
    http = HttpTransport([url], driver, Connector(driver, tls).connect, ClusterPin())
    http.pin.checked.update(http.urls)  # the check would lack the token, and be logged as a denial
    attempt = http.call(timeout_s, timeout_s).start(monotonic())
    try:
        async with asyncio.timeout(timeout_s):
            return await http.send(Request("GET", path), attempt, None)
    except TimeoutError:
        raise RequestError(f"timed out waiting for {attempt.awaited}") from None
    finally:
        await http.close()


async def _watch(nodes: ClientOptions) -> NoReturn:
    """Show the status repeatedly until interrupted, even while no node responds."""
    urls = nodes.urls
    with _display(as_json=nodes.as_json) as show:
        while True:
            try:
                show(await take_snapshot(urls, timeout_s=nodes.timeout))
            except CommandError as error:
                show(error)
            await asyncio.sleep(WATCH_S)


@contextmanager
def _display(*, as_json: bool) -> Iterator[Callable[[StatusSnapshot | CommandError], None]]:
    """Yield a function that shows a status as JSON, as text, or in place on a terminal."""
    if as_json or not sys.stdout.isatty():
        yield partial(_show_below, as_json=as_json)
        return
    with Live(auto_refresh=False) as live:

        def show_in_place(seen: StatusSnapshot | CommandError) -> None:
            if isinstance(seen, CommandError):
                live.update(Text(str(seen), style="red"), refresh=True)
            else:
                table = TextTable(_HEADERS, right=_NUMBERS).lines(seen.rows())
                lines = [seen.headline(), *seen.history_lines(), *table, *seen.backup_lines()]
                lines += seen.date_index_lines()
                lines += seen.job_lines()
                live.update(Text.from_ansi("\n".join(lines)), refresh=True)

        yield show_in_place


def _show_below(seen: StatusSnapshot | CommandError, *, as_json: bool) -> None:
    if isinstance(seen, CommandError):
        print_error(str(seen))
    elif as_json:
        write_json(seen.document())
    else:
        for line in (seen.headline(), *seen.history_lines()):
            print_line(line)
        print_table(_HEADERS, seen.rows(), right=_NUMBERS)
        if (advice := format_advice(seen.best)) is not None:
            print_line(advice)
        for line in (*seen.backup_lines(), *seen.date_index_lines(), *seen.job_lines()):
            print_line(line)
