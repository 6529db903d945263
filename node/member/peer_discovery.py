"""Finds the addresses of the members: in the chain, or in `join.json` while that is newer.

Relies on the roster; pure.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping

    from bitnexus.consensus.membership.history import Roster
    from bitnexus.consensus.membership.members import Member
    from bitnexus.consensus.messages import MemberId

MAX_FORMER_PLACES: Final = 3
"""Former addresses at which a member that has moved is looked for."""


class MembershipView(Protocol):
    """The members by a chain: that of a log, or the rest of a damaged one."""

    @property
    def roster(self) -> Roster:
        """The memberships."""

    @property
    def commit_index(self) -> int:
        """Through which block they are known, and committed."""


def find_members(
    known: MembershipView, seeds: Mapping[MemberId, Member], seeds_index: int
) -> dict[MemberId, Member]:
    """The members of the latest and the committed membership, and seeds not removed, by key.

    Until a change is committed it may be undone: who is removed is looked for all the same, and who
    moves where it was. `seeds` were members when `seeds_index` was committed. Until the chain has
    come as far, what it says of them may be out of date, and theirs counts; after that, they are
    for when nobody else leads or answers.
    """
    roster = known.roster
    both = (*roster.latest.members, *roster.at(known.commit_index).members)
    members = {member.public_key: member for member in both}
    gone, taken = roster.former(roster.latest_index), {one.peer for one in members.values()}
    spare = {key: one for key, one in seeds.items() if key not in gone and one.peer not in taken}
    found = spare | members
    return {**found, **seeds} if known.commit_index < seeds_index else found


def former_places(roster: Roster, peers: Mapping[MemberId, Member]) -> dict[MemberId, list[str]]:
    """Where those of `peers` that have moved were before, the latest first.

    There they are until they are restarted, or for good where the new address is mistyped. If that
    cost the quorum, no commit could correct the address any more.
    """
    taken = {member.peer for member in peers.values()}
    places = {
        key: [address for address in addresses if address not in taken][:MAX_FORMER_PLACES]
        for key, addresses in roster.places().items()
        if key in peers
    }
    return {key: addresses for key, addresses in places.items() if addresses}
