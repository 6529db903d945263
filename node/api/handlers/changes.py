"""Handlers for membership changes and leadership transfer.

Only the leader makes a change. Other nodes redirect the client to it. The response is sent after
the change commits. On timeout the outcome is reported as unknown, never as failed.
"""

from collections.abc import Awaitable
from typing import Final, TypedDict

import msgspec
from msgspec import UNSET

from bitnexus.consensus.membership.changes import ChangeError, ChangeRefusal
from bitnexus.consensus.membership.members import GenesisError, Member, check_members
from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.consensus.transaction import MAX_CHAIN_FORMAT
from bitnexus.node.api.decoding.transaction_decoder import explain, locate
from bitnexus.node.api.handlers.context import ApiContext, ApiRequest
from bitnexus.node.api.handlers.pipeline import TIMEOUT
from bitnexus.node.api.messages.headers import host_name
from bitnexus.node.api.messages.problems import (
    ProblemKind,
    fault_error,
    make_problem,
    problem_reply,
    retryable_problem,
)
from bitnexus.node.api.messages.query import Parameter
from bitnexus.node.api.messages.reply import Reply, json_reply
from bitnexus.node.api.messages.serializers import change_shape
from bitnexus.node.config import is_loopback, join_address, split_address
from bitnexus.node.peers.http_place import is_unspecified, share_http
from bitnexus.node.protocol.outcomes import ClusterStatus, NoLeaderError, UnknownChangeError
from bitnexus.node.protocol.shapes import (
    ChainFormat,
    ConfirmedClock,
    Handover,
    NewAddresses,
    NewLeader,
    NewMember,
    NewRecoveryKey,
    Upgrade,
)
from bitnexus.node.runtime.membership.administration import CommittedChange

CHANGE_PARAMETERS: Final[tuple[Parameter, ...]] = (TIMEOUT,)

_OK: Final = 200
_CREATED: Final = 201
_DEPTH_AROUND: Final = 1
_PROBE: Final = Member("probe", bytes(32), "probe:1", "probe:1")
"""A valid placeholder member, used to validate new addresses on their own."""


async def add_member(api: ApiContext, request: ApiRequest) -> Reply:
    """Add a learner, and respond with 201 and the member list."""
    change = api.node.administration.add(_new_member(request.body), **_options(request))
    return await _commit_reply(api, request, change, status=_CREATED)


async def promote_member(api: ApiContext, request: ApiRequest) -> Reply:
    """Promote a learner to voter."""
    change = api.node.administration.promote(request.path["name"], **_options(request))
    return await _commit_reply(api, request, change)


async def remove_member(api: ApiContext, request: ApiRequest) -> Reply:
    """Remove a member, unless the body names a successor that could not be added afterwards."""
    name, successor = request.path["name"], _new_member(request.body) if request.body else None
    change = api.node.administration.remove(name, successor=successor, **_options(request))
    return await _commit_reply(api, request, change)


async def move_member(api: ApiContext, request: ApiRequest) -> Reply:
    """Change a member's addresses."""
    new = decode_change(request.body, NewAddresses)
    peer = None if new.peer is UNSET else new.peer
    http = None if new.http is UNSET else new.http
    if peer is None and http is None:
        raise fault_error(ProblemKind.INVALID_CONTENT, "$", "must have `peer`, `http` or both")
    given = {"peer": _PROBE.peer if peer is None else peer}
    given["http"] = _PROBE.http if http is None else http
    _check(msgspec.structs.replace(_PROBE, **given))
    name = request.path["name"]
    change = api.node.administration.move(name, peer=peer, http=http, **_options(request))
    return await _commit_reply(api, request, change)


async def set_recovery_key(api: ApiContext, request: ApiRequest) -> Reply:
    """Register or replace the recovery key."""
    public_key = bytes.fromhex(decode_change(request.body, NewRecoveryKey).public_key)
    change = api.node.administration.set_recovery_key(public_key, **_options(request))
    return await _commit_reply(api, request, change)


async def upgrade_chain(api: ApiContext, request: ApiRequest) -> Reply:
    """Switch the chain to a newer format. A follower forwards this request itself."""
    to = decode_change(request.body, Upgrade).to if request.body else UNSET
    wanted = MAX_CHAIN_FORMAT if to is UNSET else to
    chain_format = await api.node.administration.upgrade(to=wanted, **_options(request))
    return json_reply(_OK, ChainFormat(chain_format=chain_format))


async def confirm_clock(api: ApiContext, request: ApiRequest) -> Reply:
    """Adopt a forward step of this node's clock. The request is never redirected."""
    step_s = await api.node.administration.confirm_clock(client=request.client.name)
    return json_reply(_OK, ConfirmedClock(node=api.node.status().node, step_s=step_s))


async def transfer_leadership(api: ApiContext, request: ApiRequest) -> Reply:
    """Transfer leadership, and respond with the new leader."""
    to = decode_change(request.body, Handover).to if request.body else UNSET
    try:
        leader = await api.node.administration.transfer_leadership(
            None if to is UNSET else to, **_options(request)
        )
    except ChangeError as error:
        return _redirect(api, request, error)
    except NoLeaderError as error:
        # The transfer has started and may still succeed, because the election takes time.
        raise UnknownChangeError(str(error)) from error
    return json_reply(_OK, NewLeader(leader=leader))


async def _commit_reply(
    api: ApiContext, request: ApiRequest, change: Awaitable[CommittedChange], *, status: int = _OK
) -> Reply:
    """Wait for a change to commit and respond with it, or redirect to the leader."""
    try:
        made = await change
    except ChangeError as error:
        return _redirect(api, request, error)
    return json_reply(status, change_shape(made, api.node.status()))


def _redirect(api: ApiContext, request: ApiRequest, error: ChangeError) -> Reply:
    """Redirect to the leader if the error is NOT_LEADER. Re-raise any other error."""
    if error.reason is not ChangeRefusal.NOT_LEADER:
        raise error
    return leader_reply(api.node.status(), request)


class _ChangeOptions(TypedDict):
    timeout_s: float
    client: str


def _options(request: ApiRequest) -> _ChangeOptions:
    """Return the keyword arguments common to all cluster changes: timeout and client name."""
    return {"timeout_s": request.query.integer("timeout_ms") / 1000, "client": request.client.name}


def decode_change[Shape: msgspec.Struct](body: bytes, shape: type[Shape]) -> Shape:
    """Decode a request body with strict JSON rules. Raises ProblemError for the first error."""
    located = locate(body, "$", _DEPTH_AROUND)
    if located is not None:
        raise located
    try:
        return msgspec.json.decode(body, type=shape)
    except DECODE_ERRORS as error:
        raise explain(body, error, "$", _DEPTH_AROUND, shape) from None


def _new_member(body: bytes) -> Member:
    """Decode and validate a member. Raises ProblemError."""
    new = decode_change(body, NewMember)
    member = Member(new.name, bytes.fromhex(new.public_key), new.peer, new.http)
    _check(member)
    return member


def _check(member: Member) -> None:
    """Raise ProblemError if a member's name or address is invalid."""
    try:
        check_members((member,))
    except GenesisError as error:
        path = error.path.replace("$.members[0]", "$", 1)
        raise fault_error(ProblemKind.INVALID_CONTENT, path, error.detail) from None


def leader_reply(status: ClusterStatus, request: ApiRequest) -> Reply:
    """Redirect a request to the leader with 307, or respond with 503 if none is reachable.

    The redirect uses the leader's HTTP address from the membership.
    """
    members = {seen.member.name: seen.member for seen in status.members}
    leader = None if status.leader is None else members.get(status.leader)
    own = members.get(status.node)
    if leader is None or leader is own:
        verdict = status.verdict
        cause = f" ({verdict.text})" if verdict is not None and leader is None else ""
        detail = f"this node has no leader{cause}; retry shortly"
        return problem_reply(retryable_problem(ProblemKind.NO_LEADER, detail))
    address = _reachable(leader, own=own, reached_as=host_name(request.headers))
    detail = ""
    if address is None:
        detail = f"the leader {leader.name} accepts HTTP only on loopback; retry on its machine"
    elif own is not None and share_http(leader, own):
        shared = f"it has the same address as this node ({address})"
        detail = f"{leader.name} is the leader, but {shared}; specify the leader with --node"
    if detail:
        return problem_reply(retryable_problem(ProblemKind.UNAVAILABLE, detail))
    location = f"{request.scheme}://{address}".encode("ascii") + request.target
    detail = f"the leader is {leader.name} at {address}"
    problem = make_problem(ProblemKind.NOT_LEADER, detail)
    return problem_reply(problem, ((b"location", location),))


def _reachable(leader: Member, *, own: Member | None, reached_as: str | None) -> str | None:
    """Return the leader's HTTP address as the client can reach it, or None if it cannot.

    The leader runs on this machine if its peer address is a loopback address or has the same host
    as this node's. A wildcard host is replaced by a concrete name of the leader's machine.
    """
    host, port = split_address(leader.http)
    peer_host = split_address(leader.peer)[0]
    is_here = is_loopback(peer_host) or (
        own is not None and split_address(own.peer)[0] == peer_host
    )
    if is_unspecified(host):
        host = reached_as if is_here and reached_as is not None else peer_host
    elif is_loopback(host) and not is_here:
        return None
    return join_address(host, port)
