"""Loads a node's identity, and what it must know of its cluster before it has a chain.

Read once at the start from the data folder: the identity, the genesis, and for a node that joins a
running cluster `join.json`, which names members to ask for blocks. Relies on the configuration.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

import msgspec

from bitnexus.consensus.block import HASH_BYTES
from bitnexus.consensus.membership.members import (
    Genesis,
    GenesisError,
    Member,
    check_members,
    load_genesis,
)
from bitnexus.node.config import ConfigError
from bitnexus.node.files.text import TextFileError, read_text
from bitnexus.node.identity import (
    Identity,
    IdentityError,
    is_unused,
    load_identity,
    mark_used,
    unused_file,
)
from bitnexus.node.outcomes import LostChainError
from bitnexus.node.peers.disk_ids import create_disk_id
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import StorageError, StoreMissingError
from bitnexus.storage.lmdb.environment import has_environment

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from bitnexus.consensus.block import Block
    from bitnexus.consensus.messages import MemberId
    from bitnexus.node.config import NodeConfig
    from bitnexus.node.member.peer_discovery import MembershipView

JOIN_FILE: Final = "join.json"
MEMBER_FILE: Final = "member.json"


class _MemberDocument(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    public_key: str
    peer: str
    http: str

    def member(self) -> Member:
        return Member(self.name, bytes.fromhex(self.public_key), self.peer, self.http)


class _JoinDocument(msgspec.Struct, forbid_unknown_fields=True):
    incarnation: str
    index: int
    members: list[_MemberDocument]


@dataclass(frozen=True, slots=True)
class Invitation:
    """What a node was told when it joined: the cluster's incarnation, and who was a member.

    `index` was committed then: what a chain that has not come so far says of them may be old.
    """

    incarnation: bytes
    index: int
    members: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """A node's identity, its cluster's genesis, and its invitation where it has one."""

    identity: Identity
    genesis: Genesis
    invitation: Invitation | None
    own: Member | None
    """Itself as its folder has it; None where only the genesis names it."""

    def without_old_invitation(self, known: Sequence[bytes]) -> Bootstrap:
        """The same, less an invitation to an incarnation that the node's chain has left behind.

        What the others had committed by then is no measure for a chain that went another way.
        `known` are the chain's incarnations, the oldest first.
        """
        if self.invitation is None or self.invitation.incarnation not in known[:-1]:
            return self
        return replace(self, invitation=None)

    def incarnation(self, known: Sequence[bytes]) -> bytes:
        """The incarnation of the cluster that this node belongs to.

        Its chain knows some of them, the oldest first. One that has not come as far as the
        invitation does not know that one's yet.
        """
        invitation = self.invitation
        if invitation is not None and invitation.incarnation not in known:
            return invitation.incarnation
        return known[-1]

    @property
    def seeds(self) -> dict[bytes, Member]:
        """The members that the invitation names, by key."""
        members = self.invitation.members if self.invitation else ()
        return {member.public_key: member for member in members}

    @property
    def seeds_index(self) -> int:
        """How far the cluster had committed when the invitation was made."""
        return self.invitation.index if self.invitation else 0

    def member(self, known: MembershipView) -> Member:
        """This node as the chain has it, or as its own folder has it before it is a member.

        Raises:
            ConfigError: neither knows it.
        """
        key, roster = self.identity.public_key, known.roster
        if known.commit_index < self.seeds_index and key in self.seeds:
            return self.seeds[key]
        for member in roster.latest.members:
            if member.public_key == key:
                return member
        former = roster.former(roster.latest_index).get(key)
        own = former[0] if former else self.own
        if own is None or own.public_key != key:
            detail = "this identity is not a member, and no member.json says where it would listen"
            raise ConfigError(file=None, key="identity_file", detail=detail)
        return own


def load_bootstrap(config: NodeConfig) -> Bootstrap:
    """Read all of it from the data folder.

    Raises:
        ConfigError: a file is missing or wrong.
        GenesisError, IdentityError: that file is wrong.
    """
    identity = load_identity(config.identity_file)
    genesis = load_genesis(_read(config.genesis_file, "genesis_file"))
    join, own = config.data_dir / JOIN_FILE, config.data_dir / MEMBER_FILE
    return Bootstrap(
        identity=identity,
        genesis=genesis,
        invitation=load_invitation(join) if join.exists() else None,
        own=_load_member(own) if own.exists() else None,
    )


def open_chain(config: NodeConfig, genesis: Block) -> ChainStore:
    """Open the node's chain, or begin one under a key that no node has run under.

    A restored chain is taken up under such a key alone, too, for it remembers nobody's votes, and
    so is another member's.

    Raises:
        LostChainError: the node has no chain of its own, and there has been one.
        StorageError: the chain cannot be opened.
        IdentityError: that the key is in use cannot be written down.
        OSError: the disk ID of a new chain cannot be saved.
    """
    key = config.identity_file
    if is_unused(key) and not has_environment(config.chain_dir):
        create_disk_id(config.data_dir)
    try:
        chain = ChainStore.open(
            config.chain_dir,
            genesis=genesis,
            map_bytes=config.map_bytes,
            max_map_bytes=config.max_map_bytes or None,
            reserve_bytes=config.reserve_bytes,
            may_create=is_unused(key),
        )
    except StoreMissingError as error:
        raise lost_chain(config, "the chain is gone") from error
    if chain.migrated_from is not None:
        import structlog  # noqa: PLC0415 - a third of the time until `verify` begins

        log = structlog.get_logger("node")
        log.info("chain_migrated", path=str(chain.path), from_version=chain.migrated_from)
    try:
        own = load_identity(key).public_key
        if not remembers(chain, own):
            if not is_unused(key):
                whose = "was restored from a backup" if chain.is_restored else "is another member's"
                raise lost_chain(config, f"the chain {whose}")
            create_disk_id(config.data_dir)
        if chain.owner != own:
            chain.set_owner(own)
        mark_used(key)
    except (IdentityError, LostChainError, OSError, StorageError):
        chain.close()
        raise
    return chain


def remembers(chain: ChainStore, member: MemberId) -> bool:
    """Whether a chain's store holds this member's durable state.

    One that no node has opened since an earlier version wrote it does not say whose it is, and is
    taken for the member's own.
    """
    return not chain.is_restored and chain.owner in {None, member}


def lost_chain(config: NodeConfig, what: str) -> LostChainError:
    """The error of a node that must not run again under its key, and what to do instead."""
    name, unused = config.name, unused_file(config.identity_file)
    before = f"{name} has run under this identity before"
    if unused.exists() and not is_unused(config.identity_file):
        before = (
            f"{unused.name} does not name this key (an earlier version named none), so {name} may "
            "have run under it before"
        )
    return LostChainError(
        f"{config.chain_dir}: {what}, and {before}: it would have forgotten its votes. Make a new "
        "data folder (`bitnexus node init --join`) with another name and other addresses, and run "
        f"`bitnexus member replace {name} --file`; or, to keep both, first `bitnexus member remove "
        f"{name}`, then make the folder and add that node"
    )


def load_invitation(file: Path) -> Invitation:
    """Read `join.json`; raises ConfigError."""
    try:
        document = msgspec.json.decode(_read(file, JOIN_FILE), type=_JoinDocument)
        members = tuple(member.member() for member in document.members)
        check_members(members)
        incarnation = bytes.fromhex(document.incarnation)
    except (msgspec.DecodeError, GenesisError, ValueError) as error:
        raise ConfigError(file=file, key="", detail=str(error)) from error
    if len(incarnation) != HASH_BYTES:
        raise ConfigError(file=file, key="incarnation", detail="must be 64 hex digits")
    return Invitation(incarnation, document.index, members)


def dump_invitation(invitation: Invitation) -> str:
    """Write `join.json`; `load_invitation` reads the same back."""
    document = {
        "incarnation": invitation.incarnation.hex(),
        "index": invitation.index,
        "members": [json.loads(dump_member(member)) for member in invitation.members],
    }
    return json.dumps(document, indent=2) + "\n"


def dump_member(member: Member) -> str:
    """Write `member.json`: what the others must know of a node."""
    document = {
        "name": member.name,
        "public_key": member.public_key.hex(),
        "peer": member.peer,
        "http": member.http,
    }
    return json.dumps(document, indent=2) + "\n"


def _load_member(file: Path) -> Member:
    try:
        member = msgspec.json.decode(_read(file, MEMBER_FILE), type=_MemberDocument).member()
        check_members((member,))
    except (msgspec.DecodeError, GenesisError, ValueError) as error:
        raise ConfigError(file=file, key="", detail=str(error)) from error
    return member


def _read(file: Path, key: str) -> str:
    try:
        return read_text(file)
    except OSError as error:
        raise ConfigError(file=None, key=key, detail=f"{file}: {error.strerror}") from error
    except TextFileError as error:
        raise ConfigError(file=None, key=key, detail=f"{file}: {error}") from error


def check_name(config: NodeConfig, own: Member) -> None:
    """Check that a node is called in its configuration as in the cluster; raises ConfigError."""
    if own.name != config.name:
        detail = f"{config.name} is called {own.name} in the cluster"
        raise ConfigError(file=None, key="name", detail=detail)
