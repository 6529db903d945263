"""Memberships and the blocks of kind `membership` that change them.

Such a block contains exactly one transaction. Its payload names the change and the member, and
lists the resulting members. One block therefore gives the full membership, and a comparison with
the previous membership shows that nothing else changed. Changes affect one server at a time
(Ongaro's dissertation, §4.1), so any old and new majority share a voter. Joint consensus could
change several servers at once but would need two majorities for every decision.

From chain format 2 on, such a block can also register the recovery key. That key belongs to no
member, and can seal only a block that replaces all members with one new member.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum, unique
from functools import cached_property
from typing import ClassVar, Final, assert_never

import msgspec
from nacl.bindings import crypto_core_ed25519_is_valid_point

from bitnexus.consensus.block import (
    HASH_BYTES,
    TRANSACTION_ID_BYTES,
    Block,
    InvalidBlockError,
    InvalidTransactionError,
    Rule,
    check_transaction,
    decode_transaction,
    encode_transaction,
    is_format_switch,
    transaction_id,
)
from bitnexus.consensus.membership.members import (
    CLUSTER_USER_ID,
    Genesis,
    GenesisError,
    Member,
    check_members,
)
from bitnexus.consensus.membership.rules import ChangeError, ChangeRefusal
from bitnexus.consensus.messages import MemberId

__all__ = [
    "MEMBERSHIP_KIND",
    "Change",
    "ChangeError",
    "ChangeKind",
    "ChangeRefusal",
    "Membership",
    "RecordedChange",
    "RecoveryKeyChange",
    "change_kind",
    "change_transaction",
    "check_change",
    "has_misplaced_change",
    "is_internal_block",
    "is_membership_change",
    "is_roster_change",
    "may_use_reserve",
    "recorded_change",
]

MEMBERSHIP_KIND: Final = "membership"


@unique
class ChangeKind(StrEnum):
    """The type of a membership change."""

    ADD = "add"
    """Add a learner, which receives all blocks but does not count towards a quorum."""
    PROMOTE = "promote"
    """Promote a learner to a voter."""
    REMOVE = "remove"
    """Remove a member. Its key can never rejoin."""
    MOVE = "move"
    """Change a member's addresses."""
    RECOVER = "recover"
    """Force recovery after quorum loss: one member continues alone, without the others' consent."""
    RECOVER_WITH_KEY = "recover-with-key"
    """Replace all members with one new member. The recovery key seals the block."""
    SET_RECOVERY_KEY = "set-recovery-key"
    """Register or replace the recovery key. The members stay the same."""

    @property
    def is_recovery(self) -> bool:
        """True if a change of this kind begins a new incarnation of the cluster."""
        return self in {ChangeKind.RECOVER, ChangeKind.RECOVER_WITH_KEY}


@dataclass(frozen=True, slots=True)
class Change:
    """A membership change. `member` holds the new or updated member, or the member to remove."""

    kind: ChangeKind
    member: Member


@dataclass(frozen=True, slots=True)
class RecoveryKeyChange:
    """The registration of a recovery key, which replaces any earlier recovery key."""

    public_key: bytes
    kind: ClassVar[ChangeKind] = ChangeKind.SET_RECOVERY_KEY


@dataclass(frozen=True)
class Membership:
    """The members at one index of the chain, sorted by name."""

    members: tuple[Member, ...]
    learners: frozenset[MemberId] = frozenset()

    @classmethod
    def of_genesis(cls, genesis: Genesis) -> Membership:
        """Return the initial membership, in which all members are voters."""
        return cls(genesis.members)

    @cached_property
    def keys(self) -> frozenset[MemberId]:
        """The members' ids."""
        return frozenset(member.public_key for member in self.members)

    @cached_property
    def voters(self) -> frozenset[MemberId]:
        """The ids of the members that count towards a quorum."""
        return self.keys - self.learners

    def named(self, name: str) -> Member:
        """Return the member called `name`. Raises ChangeError if there is none."""
        for member in self.members:
            if member.name == name:
                return member
        raise ChangeError(ChangeRefusal.UNKNOWN_MEMBER, f"{name} is not a member")

    def after(self, change: Change | RecoveryKeyChange) -> Membership:
        """Return the membership that results from `change`. Raises ChangeError if it is invalid."""
        if isinstance(change, RecoveryKeyChange):
            _check_key(change.public_key, "recovery key")
            return self
        return self._changed(change)

    def _changed(self, change: Change) -> Membership:
        match change.kind:
            case ChangeKind.ADD:
                return self._with(change.member, self.learners | {change.member.public_key})
            case ChangeKind.PROMOTE:
                return self._promoted(self._known(change.member))
            case ChangeKind.REMOVE:
                return self._without(self._known(change.member))
            case ChangeKind.MOVE:
                return self._moved(change.member)
            case ChangeKind.RECOVER:
                return Membership((self._known(change.member),))
            case ChangeKind.RECOVER_WITH_KEY:
                return Membership(())._with(change.member, frozenset())  # noqa: SLF001 - same class
            case ChangeKind.SET_RECOVERY_KEY:
                raise ChangeError(ChangeRefusal.INVALID, "the change specifies no recovery key")
            case _:
                assert_never(change.kind)

    def _known(self, member: Member) -> Member:
        if member not in self.members:
            raise ChangeError(ChangeRefusal.UNKNOWN_MEMBER, f"{member.name} is not a member")
        return member

    def _with(self, member: Member, learners: frozenset[MemberId]) -> Membership:
        _check_key(member.public_key, member.name)
        return _checked(Membership(_ordered((*self.members, member)), learners))

    def _promoted(self, member: Member) -> Membership:
        if member.public_key not in self.learners:
            raise ChangeError(ChangeRefusal.INVALID, f"{member.name} is already a voter")
        return Membership(self.members, self.learners - {member.public_key})

    def _without(self, member: Member) -> Membership:
        rest = tuple(other for other in self.members if other != member)
        after = Membership(rest, self.learners - {member.public_key})
        if not after.voters:
            raise ChangeError(ChangeRefusal.NO_QUORUM, f"{member.name} is the last voter")
        return after

    def _moved(self, member: Member) -> Membership:
        before = self.named(member.name)
        if before == member or before.public_key != member.public_key:
            detail = f"to move {member.name}, specify a new address and the same public key"
            raise ChangeError(ChangeRefusal.INVALID, detail)
        rest = (other for other in self.members if other != before)
        return _checked(Membership(_ordered((*rest, member)), self.learners))


@dataclass(frozen=True, slots=True)
class RecordedChange:
    """The content of a `membership` block: the change and the resulting membership."""

    change: Change | RecoveryKeyChange
    membership: Membership


class _MemberDocument(msgspec.Struct, forbid_unknown_fields=True):
    """A member as stored in a membership block, with a hex key and a `voter` or `learner` role."""

    name: str
    public_key: str
    peer: str
    http: str
    role: str


class _ChangeDocument(msgspec.Struct, forbid_unknown_fields=True):
    """The payload of a transaction of kind `membership`."""

    change: str
    members: list[_MemberDocument]
    member: _MemberDocument | None = None
    recovery_key: str = ""


def change_transaction(
    change: Change | RecoveryKeyChange, before: Membership, *, change_id: bytes
) -> bytes:
    """Encode the transaction that records `change`. Raises ChangeError if it is invalid."""
    after = before.after(change)
    payload: dict[str, object] = {
        "change": change.kind.value,
        "members": [_to_document(member, after) for member in after.members],
    }
    if isinstance(change, RecoveryKeyChange):
        payload["recovery_key"] = change.public_key.hex()
    else:
        described = before if change.kind is ChangeKind.REMOVE else after
        payload["member"] = _to_document(change.member, described)
    return encode_transaction(
        transaction_id=change_id,
        user_id=CLUSTER_USER_ID,
        kind=MEMBERSHIP_KIND,
        payload=payload,
    )


def is_membership_change(block: Block) -> bool:
    """Return True if `block` is a membership-change block."""
    if len(block.transactions) != 1 or block.index == 0:
        return False
    return block.transactions[0].startswith(_MARK, _MARK_OFFSET)


def change_kind(block: Block) -> ChangeKind | None:
    """Return the kind of a block's membership change, if any. Raises InvalidBlockError."""
    return recorded_change(block).change.kind if is_membership_change(block) else None


def is_roster_change(block: Block) -> bool:
    """Return True if `block` changes the members or the chain format. Stores list these blocks."""
    return is_membership_change(block) or is_format_switch(block)


def has_misplaced_change(block: Block) -> bool:
    """Return True if an ordinary block contains a `membership` transaction, which is invalid.

    A substring search of the body avoids decoding in the common case.
    """
    if _KIND not in block.body:
        return False
    return any(_has_that_kind(raw) for raw in block.transactions if _KIND in raw)


def recorded_change(block: Block) -> RecordedChange:
    """Decode a membership-change block. Raises InvalidBlockError.

    `check_change` verifies the change against the previous membership.
    """
    try:
        transaction = check_transaction(block.transactions[0])
        document = msgspec.msgpack.decode(transaction.payload, type=_ChangeDocument)
        kind = ChangeKind(document.change)
        learners = [_from_document(member) for member in document.members if _learns(member)]
        members = tuple(_from_document(member) for member in document.members)
        change: Change | RecoveryKeyChange
        if document.member is not None:
            change = Change(kind, _from_document(document.member))
        elif kind is ChangeKind.SET_RECOVERY_KEY:
            change = RecoveryKeyChange(bytes.fromhex(document.recovery_key))
        else:
            raise InvalidBlockError(Rule.MEMBERSHIP, "the change specifies no member")
    except (InvalidTransactionError, msgspec.DecodeError, ValueError) as error:
        raise InvalidBlockError(Rule.MEMBERSHIP, str(error)) from None
    membership = Membership(members, frozenset(member.public_key for member in learners))
    return RecordedChange(change, membership)


def check_change(block: Block, recorded: RecordedChange, before: Membership) -> None:
    """Raise InvalidBlockError unless the block records exactly one valid change to `before`.

    The bytes must equal the output of `change_transaction`, so each change has only one encoding.
    """
    try:
        expected = change_transaction(
            recorded.change, before, change_id=transaction_id(block.transactions[0])
        )
    except ChangeError as error:
        raise InvalidBlockError(Rule.MEMBERSHIP, error.detail) from None
    if block.transactions[0] != expected:
        raise InvalidBlockError(Rule.MEMBERSHIP, "the member list does not match the change")


def is_internal_block(block: Block) -> bool:
    """Return True if `block` is a leader's no-op block or a membership-change block."""
    return not block.transactions or is_membership_change(block)


def may_use_reserve(blocks: Sequence[Block]) -> bool:
    """Return True if a save of `blocks` may use the reserved disk space.

    That applies to a save without blocks and to a save that ends with a block without user
    transactions. Otherwise a full cluster could not elect a leader to serve reads or replace a full
    member. The preceding blocks are included because a chain has no gaps, and the leader's
    in-flight window bounds their size.
    """
    return not blocks or is_internal_block(blocks[-1])


_KIND: Final = msgspec.msgpack.encode(MEMBERSHIP_KIND)
_MARK: Final = msgspec.msgpack.encode(CLUSTER_USER_ID) + _KIND
_MARK_OFFSET: Final = 3 + TRANSACTION_ID_BYTES
"""Offset of the user id, after the array header, the id's header and the id."""
_VOTER: Final = "voter"
_LEARNER: Final = "learner"


def _has_that_kind(raw: bytes) -> bool:
    """Return True if `raw` decodes as a transaction of kind `membership`."""
    try:
        return decode_transaction(raw).kind == MEMBERSHIP_KIND
    except InvalidTransactionError:
        return False


def _check_key(public_key: bytes, owner: str) -> None:
    if len(public_key) != HASH_BYTES or not crypto_core_ed25519_is_valid_point(public_key):
        raise ChangeError(ChangeRefusal.INVALID, f"{owner}: not an Ed25519 public key")


def _checked(membership: Membership) -> Membership:
    """Validate the members and return `membership`. Raises ChangeError."""
    try:
        check_members(membership.members)
    except GenesisError as error:
        raise ChangeError(ChangeRefusal.INVALID, str(error)) from None
    return membership


def _ordered(members: tuple[Member, ...]) -> tuple[Member, ...]:
    return tuple(sorted(members, key=lambda member: member.name))


def _to_document(member: Member, membership: Membership) -> dict[str, object]:
    return {
        "name": member.name,
        "public_key": member.public_key.hex(),
        "peer": member.peer,
        "http": member.http,
        "role": _LEARNER if member.public_key in membership.learners else _VOTER,
    }


def _from_document(document: _MemberDocument) -> Member:
    public_key = bytes.fromhex(document.public_key)
    if len(public_key) != HASH_BYTES:
        raise ValueError(f"{document.name}: a public key must have {HASH_BYTES} bytes")
    return Member(document.name, public_key, document.peer, document.http)


def _learns(document: _MemberDocument) -> bool:
    if document.role not in {_VOTER, _LEARNER}:
        raise ValueError(f"{document.name}: unknown role: {document.role}")
    return document.role == _LEARNER
