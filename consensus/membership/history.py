"""The history of one chain's memberships and formats.

"A server always uses the latest configuration in its log, regardless of whether the entry is
committed" (Ongaro's dissertation, §4.1). If that block is truncated, the previous membership
applies again, so the history grows and shrinks with the log.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from bitnexus.consensus.block import (
    FORMAT_VERSION,
    Block,
    InvalidBlockError,
    Rule,
    is_format_switch,
)
from bitnexus.consensus.membership.changes import (
    Change,
    ChangeError,
    ChangeKind,
    ChangeRefusal,
    Membership,
    RecoveryKeyChange,
    change_kind,
    check_change,
    has_misplaced_change,
    is_membership_change,
    recorded_change,
)
from bitnexus.consensus.membership.members import Member, genesis_of, without_sign
from bitnexus.consensus.messages import MemberId

RECOVERY_KEY_FORMAT: Final = 2
"""The first chain format in which a recovery key can be registered."""


@dataclass(frozen=True, slots=True)
class MembershipEntry:
    """A membership, the index at which it takes effect, and the cluster's incarnation."""

    index: int
    membership: Membership
    incarnation: bytes
    former: Mapping[MemberId, tuple[Member, int]]
    """Each removed member, with the index of the block that removed it."""
    recovery_key: bytes | None = None
    change: Change | RecoveryKeyChange | None = None
    """The change that the block records, or None for genesis."""


class Roster:
    """The history of memberships in one log, starting with the genesis membership."""

    def __init__(self, genesis: Block, changes: Iterable[Block] = ()) -> None:
        """Build the history from the ordered roster changes. Raises InvalidBlockError."""
        first = Membership.of_genesis(genesis_of(genesis))
        self._entries: list[MembershipEntry] = []
        self._formats = [(0, FORMAT_VERSION)]
        """Each chain format with the index of the block that switched to it."""
        self._add(MembershipEntry(0, first, genesis.hash, {}))
        for block in changes:
            self.verify(block)
            self.append(block)

    @property
    def change_indexes(self) -> list[int]:
        """The ascending indexes of the membership changes and format switches."""
        switches = [index for index, _ in self._formats[1:]]
        return sorted([entry.index for entry in self._entries[1:]] + switches)

    def format_at(self, index: int) -> int:
        """Return the chain format in effect after the block at `index` was appended."""
        for start, chain_format in reversed(self._formats):
            if start <= index:
                return chain_format
        return FORMAT_VERSION

    @property
    def incarnation(self) -> bytes:
        """The hash of the last forced-recovery block, or of genesis if there is none.

        Members of different incarnations never communicate, because their logs may have diverged.
        """
        return self._entries[-1].incarnation

    @property
    def incarnations(self) -> tuple[bytes, ...]:
        """All incarnations of the cluster in this log, starting with the cluster id."""
        return tuple(dict.fromkeys(entry.incarnation for entry in self._entries))

    @property
    def recovery_key(self) -> bytes | None:
        """The public key that can recover the cluster without a member, if one is registered."""
        return self._entries[-1].recovery_key

    @property
    def recoveries(self) -> list[tuple[int, ChangeKind, Member]]:
        """The block index, the kind and the remaining member of each forced recovery."""
        return [
            (entry.index, entry.change.kind, entry.membership.members[0])
            for entry in self._entries
            if entry.change is not None and entry.change.kind.is_recovery
        ]

    @property
    def recovery_index(self) -> int:
        """The index of the latest forced recovery, or 0 if there is none."""
        return max((index for index, _, _ in self.recoveries), default=0)

    def at(self, index: int) -> Membership:
        """Return the membership in effect after the block at `index` was appended."""
        return self._entries[self._position(index)].membership

    def electors(self, index: int) -> frozenset[MemberId]:
        """Return the members that may seal block `index`: those of the last two memberships.

        A leader that removes itself leads until the removal is committed. A member whose removal is
        uncommitted can still be elected (dissertation §4.2.2), and so can a learner (see
        `Raft._may_campaign`). Two memberships suffice, because a change waits until the previous
        change is committed. If the history has a recovery with the recovery key at `index`, the
        result is that key.
        """
        return self._next_electors if index > self.latest_index else self._electors(index)

    def _electors(self, index: int) -> frozenset[MemberId]:
        own = self._entries[self._position(index)]
        if own.index == index and own.change and own.change.kind is ChangeKind.RECOVER_WITH_KEY:
            return _recovery_keys(own)
        position = self._position(index - 1)
        entry = self._entries[position]
        before = self._entries[max(0, position - 1)]
        if before.incarnation != entry.incarnation:
            return entry.membership.keys  # a forced recovery removes the other members immediately
        return entry.membership.keys | before.membership.keys

    def sealers(self, block: Block) -> frozenset[MemberId]:
        """Return the keys that may seal a block that is not in the history yet.

        Raises InvalidBlockError for a malformed membership change.
        """
        if change_kind(block) is ChangeKind.RECOVER_WITH_KEY:
            return _recovery_keys(self._entries[self._position(block.index - 1)])
        return self.electors(max(1, block.index))

    def former(self, through: int) -> Mapping[MemberId, tuple[Member, int]]:
        """Return the members removed up to block `through`, each with its removal index."""
        return self._entries[self._position(through)].former

    def places(self) -> dict[MemberId, list[str]]:
        """Return each member's current and former peer addresses, newest first."""
        return self._addresses(lambda member: member.peer)

    def http_places(self) -> dict[MemberId, list[str]]:
        """Return each member's current and former HTTP addresses, newest first."""
        return self._addresses(lambda member: member.http)

    def plan(self, change: Change | RecoveryKeyChange) -> None:
        """Raise ChangeError if `change` is invalid for the latest membership or reuses a key."""
        self.latest.after(change)
        _refuse_used_key(change, self._entries[-1])
        _check_format(change, self._formats[-1][1])

    def plan_replacement(self, old: Member, new: Member) -> None:
        """Raise ChangeError unless `new` can be added after the removal of `old`."""
        addition = Change(ChangeKind.ADD, new)
        self.latest.after(Change(ChangeKind.REMOVE, old)).after(addition)
        _refuse_used_key(addition, self._entries[-1])

    def verify(self, block: Block, *, has_switches: bool = True) -> None:
        """Raise InvalidBlockError if `block` is an invalid membership change or format switch.

        Only earlier blocks are considered, because `block` may replace the block at its index.
        `has_switches` is False for a history that omits the format switches, as a proof does.
        """
        if is_format_switch(block) and block.header.version <= self.format_at(block.index - 1):
            detail = f"the chain already has format {self.format_at(block.index - 1)}"
            raise InvalidBlockError(Rule.VERSION, detail)
        if not is_membership_change(block):
            if has_misplaced_change(block):
                detail = "a membership change must be the only transaction in its block"
                raise InvalidBlockError(Rule.MEMBERSHIP, detail)
            return
        recorded = recorded_change(block)
        change = recorded.change
        check_change(block, recorded, self.at(block.index - 1))
        before, sealer = self._entries[self._position(block.index - 1)], block.header.sealer
        if change.kind is ChangeKind.RECOVER and sealer not in recorded.membership.keys:
            detail = "a forced recovery must be sealed by the surviving member"
            raise InvalidBlockError(Rule.MEMBERSHIP, detail)
        if change.kind is ChangeKind.RECOVER_WITH_KEY and sealer != before.recovery_key:
            detail = "the recovery is not sealed by the registered recovery key"
            raise InvalidBlockError(Rule.MEMBERSHIP, detail)
        try:
            _refuse_used_key(change, before)
            if has_switches:
                _check_format(change, self.format_at(block.index - 1))
        except ChangeError as error:
            raise InvalidBlockError(Rule.MEMBERSHIP, error.detail) from None

    def append(self, block: Block) -> bool:
        """Process a sealed or verified block. Return True if it changed the membership."""
        if is_format_switch(block):
            self._formats.append((block.index, block.header.version))
        if not is_membership_change(block):
            return False
        assert block.index > self.latest_index, "changes come in the order of their blocks"
        recorded = recorded_change(block)
        change = recorded.change
        incarnation = block.hash if change.kind.is_recovery else self.incarnation
        key = change.public_key if isinstance(change, RecoveryKeyChange) else self.recovery_key
        gone = {
            member.public_key: (member, block.index)
            for member in self.latest.members
            if member.public_key not in recorded.membership.keys
        }
        former = {**self._entries[-1].former, **gone}
        self._add(
            MembershipEntry(block.index, recorded.membership, incarnation, former, key, change)
        )
        return True

    def truncate_from(self, index: int) -> None:
        """Undo the changes in the blocks from `index` onward."""
        assert index > 0, "genesis is never truncated"
        self._formats = [switch for switch in self._formats if switch[0] < index]
        kept = self._position(index - 1)
        del self._entries[kept + 1 :]
        self._add(self._entries.pop())

    def _add(self, entry: MembershipEntry) -> None:
        self._entries.append(entry)
        self.latest = entry.membership  # in effect even if uncommitted
        self.latest_index = entry.index  # 0 for genesis
        self._next_electors = self._electors(entry.index + 1)

    def _addresses(self, address_of: Callable[[Member], str]) -> dict[MemberId, list[str]]:
        places: dict[MemberId, dict[str, None]] = {}
        for entry in reversed(self._entries):
            for member in entry.membership.members:
                places.setdefault(member.public_key, {})[address_of(member)] = None
        return {key: list(addresses) for key, addresses in places.items()}

    def _position(self, index: int) -> int:
        """Return the position of the entry in effect at `index`, searching newest first."""
        position = len(self._entries) - 1
        while self._entries[position].index > index:
            position -= 1
        return position


def _recovery_keys(entry: MembershipEntry) -> frozenset[bytes]:
    return frozenset(() if entry.recovery_key is None else (entry.recovery_key,))


def _check_format(change: Change | RecoveryKeyChange, chain_format: int) -> None:
    if isinstance(change, RecoveryKeyChange) and chain_format < RECOVERY_KEY_FORMAT:
        detail = f"a recovery key needs chain format {RECOVERY_KEY_FORMAT}, not {chain_format}"
        raise ChangeError(ChangeRefusal.INVALID, detail)


def _refuse_used_key(change: Change | RecoveryKeyChange, entry: MembershipEntry) -> None:
    """Reject a previously used key, because a new node has no record of that key's votes.

    The recovery key must not be a member's key either, because it is kept offline.
    """
    if isinstance(change, RecoveryKeyChange):
        key, owner = change.public_key, "the recovery key"
    elif change.kind in {ChangeKind.ADD, ChangeKind.RECOVER_WITH_KEY}:
        key, owner = change.member.public_key, f"the key of {change.member.name}"
        if key == entry.recovery_key:
            raise ChangeError(ChangeRefusal.INVALID, f"{owner} is the recovery key; use a new key")
    else:
        return
    if without_sign(key) in map(without_sign, (*entry.former, *entry.membership.keys)):
        detail = f"{owner} belongs to a current or former member; use a new key"
        raise ChangeError(ChangeRefusal.FORMER_MEMBER, detail)
