"""Decides whose signatures count under a policy, starting from the genesis members.

One leader seals a membership change, so a change is only a claim until a majority of the trusted
voters has signed it: either the change's approval, or the proof's head, which covers the change. A
change lists all resulting members, so an approved change also settles the changes before it. Every
trusted set of voters is therefore a set that the cluster really had, even if a proof omits changes.
Any earlier trusted set may approve a change, because a proof could also omit the later changes.
"""

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass

from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import Member
from bitnexus.node.proofs.errors import PolicyError
from bitnexus.node.proofs.policy import Policy, majority_of


@dataclass(frozen=True, slots=True)
class Quorum:
    """The members whose signatures count, by public key, and the number that must sign."""

    members: Mapping[bytes, Member]
    threshold: int
    unknown_keys: frozenset[bytes] = frozenset()
    """The pinned keys that belong to no current or former member."""

    def is_met(self, keys: AbstractSet[bytes]) -> bool:
        """Return True if enough of the members are among `keys`."""
        return len(self.members.keys() & keys) >= self.threshold

    def shortfall(self, keys: AbstractSet[bytes]) -> str:
        """Describe how many signatures are present, and which members have not signed."""
        missing = [member.name for key, member in self.members.items() if key not in keys]
        count = f"{len(self.members) - len(missing)} of the {self.threshold} required signatures"
        missing += [f"{key.hex()} (not a member)" for key in sorted(self.unknown_keys)]
        return f"{count} (missing: {', '.join(missing)})"

    def require(self, field: str, keys: AbstractSet[bytes]) -> tuple[Member, ...]:
        """Return the members among `keys`. Raises PolicyError if there are too few."""
        if not self.is_met(keys):
            raise PolicyError(field, f"has {self.shortfall(keys)}")
        return tuple(member for key, member in self.members.items() if key in keys)


def voters_at(roster: Roster, index: int) -> Quorum:
    """Return the majority of the voters after block `index`."""
    membership = roster.at(index)
    voters = {m.public_key: m for m in membership.members if m.public_key in membership.voters}
    return Quorum(voters, majority_of(len(voters)))


def quorum_of(
    policy: Policy,
    roster: Roster,
    known: Mapping[bytes, Member],
    signers: Iterable[tuple[int, AbstractSet[bytes]]],
) -> Quorum:
    """Return the quorum that must sign a head. Raises PolicyError.

    `known` holds the current and former members. `signers` pairs the index of each change, in
    order, with the keys that signed its approval or the head.
    """
    recoveries = [index for index, _, _ in roster.recoveries]
    for index, block_hash in zip(recoveries, roster.incarnations[1:], strict=True):
        if block_hash not in policy.accepted_recoveries:
            detail = f"block {index} is a forced recovery that the policy does not accept"
            advice = f"If the cluster's operator confirms it, accept its hash, {block_hash.hex()}"
            raise PolicyError("members", f"{detail}. {advice}")
    if policy.threshold is not None:
        # A pinned key counts only as a member, so a proof cannot omit how that member joined.
        pinned = {key: known[key] for key in known if key in policy.keys}
        return Quorum(pinned, policy.threshold, policy.keys.difference(known))
    trusted, failure = [voters_at(roster, 0)], None
    for index, keys in signers:
        voters = voters_at(roster, index)
        if index in recoveries:
            trusted, failure = [voters], None
        elif voters.members.keys() == trusted[-1].members.keys():
            failure = None
        elif any(earlier.is_met(keys) for earlier in reversed(trusted)):
            trusted.append(voters)
            failure = None
        elif failure is None:
            failure = f"block {index} changes the voters with {trusted[-1].shortfall(keys)}"
    if failure is not None:
        raise PolicyError("members", failure)
    return trusted[-1]
