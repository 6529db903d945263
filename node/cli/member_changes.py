"""The implementation of the `bitnexus member` commands."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec import UNSET
from nacl.bindings import crypto_core_ed25519_is_valid_point

from bitnexus.consensus.membership.members import GenesisError, Member, check_members
from bitnexus.consensus.membership.rules import ChangeRefusal
from bitnexus.node.api.shapes import MembersChanged, NewMember
from bitnexus.node.cli.calls import call, open_client
from bitnexus.node.cli.errors import CommandError, ExitCode, error_text, exit_code_of
from bitnexus.node.cli.files import reading
from bitnexus.node.cli.output import print_line, print_result, print_table, progress_bar, write_json
from bitnexus.node.client.errors import (
    ChangeRefusedError,
    LedgerClientError,
    UnknownChangeFateError,
)
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.config import url_of
from bitnexus.node.files.text import read_text
from bitnexus.node.peers.http_place import share_http

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence
    from pathlib import Path

    from bitnexus.node.api.shapes import Cluster, MemberList, MemberState
    from bitnexus.node.cli.node_options import ClientOptions

POLL_S: Final = 0.2
LEADER_POLL_TIMEOUT_S: Final = 1.0
"""The timeout for requesting a learner's progress from the leader."""

_HEADERS: Final = ("name", "role", "peer", "http", "saved", "public key")
_LEARNER: Final = "learner"


def read_member(file: Path) -> NewMember:
    """Read the file that `node init` writes; raises CommandError."""
    with reading(file, "is not a member file: "):
        return msgspec.json.decode(read_text(file), type=NewMember)


def show_members(nodes: ClientOptions) -> None:
    """Print the member list reported by the first node that responds."""
    listed = nodes.call(lambda ledger: ledger.members())
    if nodes.as_json:
        write_json(listed)
    else:
        _print_members(listed.members)


def change(
    nodes: ClientOptions, make: Callable[[LedgerClient], Awaitable[MembersChanged]], what: str
) -> MembersChanged:
    """Run the membership change `make`, then print the message `what` and the members."""
    made = nodes.call(make)
    if nodes.as_json:
        write_json(made)
    else:
        print_line(f"{what} in block {made.index}")
        _print_members(made.members)
    return made


def replace(nodes: ClientOptions, old: str, new: NewMember) -> MembersChanged:
    """Replace a member. The new member is validated before the old member is removed."""

    async def work(ledger: LedgerClient) -> MembersChanged:
        _check_newcomer(new, await ledger.members(), old)
        await ledger.remove_member(old)
        try:
            return await add(ledger, new)
        except LedgerClientError as error:
            raise CommandError(_half_done(old, new.name, error), exit_code_of(error)) from error

    return change(nodes, work, f"removed {old} and added {new.name} as a learner")


def wait_promoted(
    nodes: ClientOptions, new: NewMember, made: MembersChanged, wait_timeout_s: float | None
) -> None:
    """Wait up to `wait_timeout_s` for the promotion of the learner that `made` added."""

    async def work(ledger: LedgerClient) -> MemberState:
        async with asyncio.timeout(wait_timeout_s):
            return await _until_promoted(ledger, new, made, url=nodes.urls[0])

    try:
        member = call(nodes.urls, work, timeout_s=nodes.timeout)
    except TimeoutError as error:
        waited = f"{new.name} is still a learner after {wait_timeout_s:g} s"
        raise CommandError(f"{waited} and continues to catch up", ExitCode.NOT_PROMOTED) from error
    role = "a read replica" if member.read_replica else "a voter"
    print_result(member, f"{new.name} has caught up and is now {role}", as_json=nodes.as_json)


def current_status(nodes: ClientOptions) -> Cluster:
    """Return the status of a node that has a leader, preferably the leader's own status.

    Raises CommandError if no such node responds within the timeout.
    """

    async def work(ledger: LedgerClient) -> Cluster:
        deadline_s = time.monotonic() + nodes.timeout
        while (view := await _leaders_view(ledger, nodes.urls[0])).leader is None:
            if time.monotonic() >= deadline_s:
                raise CommandError(f"{view.node} has no leader", ExitCode.NO_LEADER)
            await asyncio.sleep(POLL_S)
        return view

    return nodes.call(work)


def _is_ready_replica(member: MemberState) -> bool:
    return member.read_replica and member.state == "in step"


async def _until_promoted(
    ledger: LedgerClient, new: NewMember, made: MembersChanged, *, url: str
) -> MemberState:
    """Poll the learner by its key, because a stale view may list its predecessor by that name."""
    with progress_bar(f"{new.name} is catching up", total=made.index) as move_on:
        while True:
            view = await _leaders_view(ledger, url, made.members)
            member = next((one for one in view.members if one.public_key == new.public_key), None)
            if member is not None and (member.role != _LEARNER or _is_ready_replica(member)):
                return member
            # A lagging follower may not have the new member yet.
            if member is None and view.leader == view.node and view.last_index >= made.index:
                raise CommandError(f"{new.name} is no longer a member", ExitCode.NOT_FOUND)
            if member is not None and member.match_index is not UNSET:
                move_on(min(member.match_index, made.index))
            await asyncio.sleep(POLL_S)


async def _leaders_view(
    ledger: LedgerClient, url: str, members: Sequence[MemberState] = ()
) -> Cluster:
    """Return the leader's cluster status, which includes the progress of learners.

    The first node that responds may have been removed or isolated, so the other `members` (by
    default, those that it lists) are queried too. If no leader responds, returns the newest status.
    """
    views = [await ledger.cluster()]
    first = views[0]
    if first.leader == first.node:
        return first
    for member in sorted(members or first.members, key=lambda one: one.name != first.leader):
        address = url_of(member.http, scheme_from=url)
        with suppress(LedgerClientError):
            async with open_client(
                [address], timeout_s=LEADER_POLL_TIMEOUT_S, cluster_id=first.cluster_id
            ) as own:
                views.append(await own.cluster())
        if views[-1].leader == views[-1].node:
            return views[-1]
    return max(views, key=lambda view: (view.leader is not None, view.commit_index))


async def add(ledger: LedgerClient, new: NewMember) -> MembersChanged:
    """Add a learner."""
    return await ledger.add_member(
        name=new.name, public_key=new.public_key, peer=new.peer, http=new.http
    )


def _half_done(old: str, new: str, error: LedgerClientError) -> str:
    """Describe a replacement that failed after the removal, and how to complete it."""
    if isinstance(error, UnknownChangeFateError):
        what, then = "may not have been added", "if it is missing, run `bitnexus member add --file`"
    elif isinstance(error, ChangeRefusedError) and error.reason == ChangeRefusal.FORMER_MEMBER:
        what = "was not added"
        then = (
            "create a new node (`bitnexus node init --join`) and run `bitnexus member add --file`"
        )
    else:
        what, then = "was not added", "fix the cause and run `bitnexus member add --file`"
    return f"{old} was removed, but {new} {what} ({error_text(error)}); {then}"


def _check_newcomer(new: NewMember, listed: MemberList, old: str) -> None:
    """Raise CommandError if the new member could not be added after the old one is removed.

    The key of a former member is not detected here, because only the chain records it.
    """
    if all(one.name != old for one in listed.members):
        message = f"{old} is not a member. To add a member, run `bitnexus member add --file`"
        raise CommandError(message, ExitCode.NOT_FOUND)
    for one in listed.members:
        if (one.name, one.public_key) == (new.name, new.public_key):
            what = f"{new.name} is already a member with this key. Nothing was changed"
            advice = "Either the replacement is complete, or the file belongs to the old node"
            raise CommandError(f"{what}. {advice}", ExitCode.CHANGE_REFUSED)
        if one.public_key == new.public_key:
            what = f"{new.name} has the same key as {one.name}; a new node needs a new key"
            raise CommandError(f"{what} (`bitnexus node init`)", ExitCode.CHANGE_REFUSED)
        if one.name != old and (one.name == new.name or one.peer == new.peer):
            what = f"{one.name} already uses the new member's name or peer address"
            raise CommandError(what, ExitCode.CHANGE_REFUSED)
    _check_valid(new, [one for one in listed.members if one.name != old])


def _check_valid(new: NewMember, staying: Sequence[MemberState]) -> None:
    """Raise CommandError if the new member is invalid or conflicts with a remaining member."""
    key = bytes.fromhex(new.public_key)
    others = [
        Member(one.name, bytes.fromhex(one.public_key), one.peer, one.http) for one in staying
    ]
    member = Member(new.name, key, new.peer, new.http)
    try:
        check_members([*others, member])
    except GenesisError as error:
        what = f"{new.name} cannot be added: {error.path.rpartition('.')[2]}: {error.detail}"
        raise CommandError(what, ExitCode.INPUT) from error
    if not crypto_core_ed25519_is_valid_point(key):
        what = f"{new.name} cannot be added: public_key: is not an Ed25519 public key"
        raise CommandError(what, ExitCode.INPUT)
    for one in others:
        if share_http(one, member):
            what = f"{one.name} already uses the new member's HTTP address"
            raise CommandError(what, ExitCode.CHANGE_REFUSED)


def _print_members(members: Sequence[MemberState]) -> None:
    rows = [
        (
            one.name,
            "read replica" if one.read_replica else one.role,
            one.peer,
            one.http,
            "-" if one.match_index is UNSET else str(one.match_index),
            one.public_key,
        )
        for one in members
    ]
    print_table(_HEADERS, rows, right="saved")
