"""Finds the members' addresses in the chain, or in `join.json` while that file is newer."""

from collections.abc import Mapping
from typing import Final, Protocol

from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import Member
from bitnexus.consensus.messages import MemberId

MAX_FORMER_ADDRESSES: Final = 3
"""The number of previous addresses that are tried for a member that has moved."""


class MembershipView(Protocol):
    """The membership history of a log, or of the readable part of a damaged chain."""

    @property
    def roster(self) -> Roster:
        """All known memberships."""

    @property
    def commit_index(self) -> int:
        """The index up to which the memberships are known to be committed."""


def find_members(
    known: MembershipView, seeds: Mapping[MemberId, Member], seeds_index: int
) -> dict[MemberId, Member]:
    """Return the members to contact, keyed by id: the latest and committed members and the seeds.

    An uncommitted change can be undone, so a member keeps its committed entry and address until the
    change commits. `seeds` are the members as of block `seeds_index`. They override the chain until
    it reaches that block. After that, seeds that were not removed serve as fallback contacts.
    """
    roster = known.roster
    both = (*roster.latest.members, *roster.at(known.commit_index).members)
    members = {member.public_key: member for member in both}
    gone, taken = roster.former(roster.latest_index), {one.peer for one in members.values()}
    spare = {key: one for key, one in seeds.items() if key not in gone and one.peer not in taken}
    found = spare | members
    return {**found, **seeds} if known.commit_index < seeds_index else found


def former_places(roster: Roster, peers: Mapping[MemberId, Member]) -> dict[MemberId, list[str]]:
    """Return the previous addresses of the `peers` that have moved, most recent first.

    A moved member stays at its old address until it restarts, or permanently if the new address is
    mistyped. If losing contact with that member broke the quorum, the cluster could not commit a
    correction. An address that a current member uses is omitted. A removed member does not reserve
    its address.
    """
    removed = roster.former(roster.latest_index)
    taken = {member.peer for key, member in peers.items() if key not in removed}
    places = {
        key: [address for address in addresses if address not in taken][:MAX_FORMER_ADDRESSES]
        for key, addresses in roster.places().items()
        if key in peers and key not in removed
    }
    return {key: addresses for key, addresses in places.items() if addresses}
