"""Queries the running cluster for `cluster add`, and derives the new node's place.

The cluster directory may lack the directories of running nodes. Names and liveness therefore come
from the running members.
"""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Final

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.files import naming, read_genesis
from bitnexus.cluster.new.directories import CA_FILE, TOKEN_FILE, known_addresses
from bitnexus.cluster.new.machines import Machine, default_ports, plan_machines
from bitnexus.cluster.new.node import Introduction, cluster_id, introduce, refuse_other_chain
from bitnexus.cluster.new.running_access import read_access
from bitnexus.cluster.offline.restore import Source, refuse_other_cluster
from bitnexus.consensus.membership.members import Member
from bitnexus.node.client.environment import TOKEN_VARIABLE
from bitnexus.node.config import GENESIS_FILE, join_address, split_address
from bitnexus.node.protocol.access_file import AccessFile
from bitnexus.node.protocol.outcomes import MemberState
from bitnexus.node.protocol.outgoing import TRUST_VARIABLE
from bitnexus.storage.paths import exists

SILENCE_WAIT_S: Final = 5.0
"""The time within which the cluster reports a member that has just failed as silent."""
_POLL_S: Final = 0.5
_REQUEST_TIMEOUT_S: Final = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class RequestedNode:
    """The options that place a new node. Omitted ports are empty."""

    host: str
    name: str | None
    peer_ports: Sequence[int]
    http_ports: Sequence[int]


def place_node(
    directory: Path, requested: RequestedNode, source: Source | None
) -> tuple[Introduction, Machine, Member | None, AccessFile | None]:
    """Return the cluster, the new node's place, the member that it replaces, and the tokens in use.

    Raises:
        CommandError: no node responds, or the name or the address belongs to a running member.
    """
    cluster, access = _ask_cluster(directory, source)
    lost = _addressed_member(requested, cluster.invitation.members)
    deadline_s = time.monotonic() + SILENCE_WAIT_S
    while lost is not None and not _is_silent(lost, cluster):
        if time.monotonic() < deadline_s:
            time.sleep(_POLL_S)
            cluster, access = _ask_cluster(directory, source)
        elif lost.name == requested.name or requested.peer_ports:
            raise CommandError(
                f"{lost.name} at {lost.peer} is a running member. Choose another name and address. "
                f"To replace it, first stop it or run `bitnexus member remove {lost.name}`",
                ExitCode.ALREADY_THERE,
            )
        else:
            lost = None  # the new node only shares that member's host
    members = cluster.invitation.members
    peer_port, http_port = default_ports(members, lost=lost, host=requested.host)
    (machine,) = plan_machines(
        [requested.host],
        names=[requested.name or _default_name(directory, members, lost)],
        peer_ports=requested.peer_ports or [peer_port],
        http_ports=requested.http_ports or [http_port],
    )
    return cluster, machine, lost, access


def _addressed_member(requested: RequestedNode, members: Sequence[Member]) -> Member | None:
    """Return the member that has the requested name or peer address, or is alone on the host."""
    named = [one for one in members if one.name == requested.name]
    if requested.peer_ports:
        peer = join_address(requested.host, requested.peer_ports[0])
        located = [one for one in members if one.peer == peer]
    elif len(members) > 1:  # the only member of a cluster has just responded
        located = [one for one in members if split_address(one.peer)[0] == requested.host]
    else:
        located = []
    found = named or located
    return found[0] if len(found) == 1 else None


def _is_silent(member: Member, cluster: Introduction) -> bool:
    assert cluster.status is not None, "a running node introduced the cluster"
    states = {one.public_key: one.state for one in cluster.status.members}
    return states.get(member.public_key.hex()) == MemberState.SILENT


def _default_name(directory: Path, members: Sequence[Member], lost: Member | None) -> str:
    if lost is not None and not exists(directory / lost.name):
        return lost.name
    taken = {one.name for one in members}
    names = (f"node{number}" for number in count(1))
    return next(name for name in names if name not in taken and not exists(directory / name))


def _ask_cluster(directory: Path, source: Source | None) -> tuple[Introduction, AccessFile | None]:
    """Query the cluster with the directory's token, or else with BITNEXUS_TOKEN.

    The file comes first, because the variable may hold a weaker token, or that of another cluster.
    """
    file, personal = directory / TOKEN_FILE, os.environ.get(TOKEN_VARIABLE, "")
    if exists(file) or not personal:
        with naming(file):
            token = file.read_text(encoding="utf-8").strip()
        try:
            return _ask_with(token, directory, source)
        except CommandError as error:
            if error.exit_code != ExitCode.NOT_ALLOWED or personal in {"", token}:
                raise
    return _ask_with(personal, directory, source)


def _ask_with(
    token: str, directory: Path, source: Source | None
) -> tuple[Introduction, AccessFile | None]:
    """Fetch the members and the access file's summary from a node whose chain contains `source`.

    A node that has a leader is preferred, because the view of a removed or isolated node is stale.
    """
    genesis = read_genesis(directory / GENESIS_FILE)
    if source is not None:
        refuse_other_cluster(source, cluster_id(genesis))
    responses: dict[str, Introduction] = {}
    failure = None
    with _as_administrator(directory, token):
        for address in sorted({one.http for one in genesis.members} | known_addresses(directory)):
            url = f"https://{address}"
            try:
                found = introduce(url, cluster_id=cluster_id(genesis), timeout_s=_REQUEST_TIMEOUT_S)
            except CommandError as error:
                if error.exit_code != ExitCode.UNREACHABLE:
                    raise
                failure = error
                continue
            responses[url] = found
            if found.status is not None and found.status.leader is not None:
                break
        if not responses:
            raise CommandError(f"no node of the cluster responded: {failure}", ExitCode.UNREACHABLE)
        url, cluster = responses.popitem()
        if source is not None:
            refuse_other_chain(url, source.head)
        return cluster, read_access(url, timeout_s=_REQUEST_TIMEOUT_S).file


@contextmanager
def _as_administrator(directory: Path, token: str) -> Iterator[None]:
    """Temporarily set the token and CA variables as the cluster's client.sh does."""
    ours = {TOKEN_VARIABLE: token, TRUST_VARIABLE: str(directory / CA_FILE)}
    before = {name: os.environ.get(name) for name in ours}
    os.environ.update(ours)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                del os.environ[name]
            else:
                os.environ[name] = value
