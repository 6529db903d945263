"""Reads member files, adds learners, and finds the leader's view of the members."""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from bitnexus.cluster.calls import open_member_client
from bitnexus.cluster.files import reading
from bitnexus.consensus.membership.members import Member
from bitnexus.node.client.errors import LedgerClientError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.config import url_of
from bitnexus.node.protocol.shapes import Cluster, MembersChanged, MemberState, NewMember
from bitnexus.node.system.files.text import read_text

POLL_S: Final = 0.2
LEADER_POLL_TIMEOUT_S: Final = 1.0
"""The timeout for requesting a learner's progress from the leader."""


def read_member(file: Path) -> NewMember:
    """Read the file that `node init` writes; raises CommandError."""
    with reading(file, "is not a member file: "):
        return msgspec.json.decode(read_text(file), type=NewMember)


def to_member(listed: NewMember | MemberState) -> Member:
    return Member(listed.name, bytes.fromhex(listed.public_key), listed.peer, listed.http)


async def add_learner(ledger: LedgerClient, new: NewMember) -> MembersChanged:
    return await ledger.add_member(
        name=new.name, public_key=new.public_key, peer=new.peer, http=new.http
    )


async def leaders_view(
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
            async with open_member_client(
                address, timeout_s=LEADER_POLL_TIMEOUT_S, cluster_id=first.cluster_id
            ) as own:
                views.append(await own.cluster())
        if views[-1].leader == views[-1].node:
            return views[-1]
    return max(views, key=lambda view: (view.leader is not None, view.commit_index))
