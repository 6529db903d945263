"""Checks the files of another member, the donor, and moves them into a new node.

The files are prepared in the donor's directory and moved last. Marking the chain as `_RELEASED` is
the point of no return: the donor's key can start before it, and never afterwards. Every step can be
repeated. The new node's first start claims the chain and draws a disk ID (`open_chain`).
"""

import errno
import filecmp
import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from bitnexus.cluster.calls import call
from bitnexus.cluster.errors import (
    CommandError,
    ExitCode,
    cleaning_up,
    error_text,
    known_errors,
)
from bitnexus.cluster.offline.backup import blocks_through
from bitnexus.cluster.offline.chain_builder import roster_of
from bitnexus.cluster.offline.export_lines import What, lines_of
from bitnexus.cluster.output import counted, warn
from bitnexus.consensus.block import Block
from bitnexus.consensus.membership.changes import is_internal_block
from bitnexus.consensus.membership.members import genesis_block
from bitnexus.node.client.errors import UnavailableError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.config import LOCK_FILE, NodeConfig
from bitnexus.node.keys.identity import is_unused, load_identity, unused_file
from bitnexus.node.protocol.shapes import Cluster, MemberState
from bitnexus.node.recovery.bootstrap import load_bootstrap
from bitnexus.node.recovery.startup_repair.at_start import SUSPECT_FILE, is_small
from bitnexus.node.system.files.damaged_blocks import load_damaged
from bitnexus.node.system.files.directory_sync import sync_directory
from bitnexus.node.system.files.folder_lock import DirectoryLock
from bitnexus.node.system.files.pending_audit import load_pending, save_pending
from bitnexus.node.system.files.saved_alarms import load_alarms
from bitnexus.node.system.files.staged import write_atomically
from bitnexus.storage.chain.last_write import check_pages
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedStoreError, IndexMismatchError, IndexUnusableError
from bitnexus.storage.index.account_snapshot import SNAPSHOT_FILE, remove_snapshot
from bitnexus.storage.index.inherited import (
    Inheritance,
    inheritance_file,
    load_inheritance,
    mac_secret,
)
from bitnexus.storage.index.store import IndexStore
from bitnexus.storage.lmdb.environment import has_environment, verify_pages
from bitnexus.storage.paths import exists, is_symlink

CHECKED_BLOCKS: Final = 1_000
"""The newest blocks are verified at once, because a torn copy is most likely to damage them."""
_CHECKED_BYTES: Final = 4 << 20
_MISSING_FILE: Final = ".mount-check"
_RELEASED: Final = bytes(32)
"""The owner of a chain that only an unused key can claim."""


class Adopted(NamedTuple):
    """The result of an adoption."""

    last_index: int
    last_hash: str
    has_index: bool
    saved_transactions: int
    sharing_members: list[str]
    """The names of the members that have the same index files."""


@cleaning_up()
def adopt(
    new: NodeConfig,
    donor: NodeConfig,
    urls: Sequence[str],
    *,
    save_tail: Path | None,
    timeout_s: float,
) -> Adopted:
    """Compare the donor's chain with the cluster at `urls`, and move it. Raises CommandError."""
    for option, path in (("--data-dir", new.data_dir), ("--save-tail", save_tail)):
        if path is not None and path.resolve().is_relative_to(donor.data_dir.resolve()):
            raise CommandError(f"{option} must be outside {donor.data_dir}", ExitCode.USAGE)
    with (
        known_errors(includes_os_errors=True),
        DirectoryLock(new.data_dir / LOCK_FILE),
        DirectoryLock(donor.data_dir / LOCK_FILE),
    ):
        adoption = Adoption(new, donor)
        with adoption.open_chain() as chain:
            inheritance = adoption.check(chain)
            cluster, last = call(urls, partial(_compare, adoption, chain), timeout_s=timeout_s)
            adoption.check_key(chain, cluster.members)
            saved, last_hash = _keep_tail(chain, last, save_tail), chain.tip(last).hash.hex()
        if inheritance is not None and inheritance.last_index > last:
            inheritance = None  # an index cannot be truncated
        adoption.move(last, inheritance)
    if inheritance is None:
        warn(f"{donor.name} has no index of just these blocks, so the first start will build one")
    if not adoption.deletes_key:
        warn(f"the old key {donor.identity_file} was kept, because it is outside {donor.data_dir}")
    donors = () if inheritance is None else inheritance.donors
    members = [one.name for one in cluster.members if bytes.fromhex(one.public_key) in donors]
    return Adopted(last, last_hash, bool(donors), saved, members)


class Adoption:
    """One adoption, which may have been interrupted. The caller locks both directories."""

    def __init__(self, new: NodeConfig, donor: NodeConfig) -> None:
        """Raises CommandError if the directories are unsuitable."""
        self._new, self._donor = new, donor
        self.bootstrap = load_bootstrap(new)
        self._secret = self.bootstrap.identity.index_secret
        self._is_moved = exists(new.chain_dir)
        if detail := self._refusal():
            raise CommandError(f"{detail}. Nothing was changed", ExitCode.REFUSED)

    @contextmanager
    def open_chain(self) -> Iterator[ChainStore]:
        """Open the donor's chain read-only. Raises StorageError if it is foreign or damaged."""
        path = (self._new if self._is_moved else self._donor).chain_dir
        check_pages(path, everything=is_small(path))
        genesis = genesis_block(self.bootstrap.genesis)
        with closing(ChainStore.open(path, genesis=genesis, readonly=True)) as chain:
            if self._is_moved and chain.owner != _RELEASED:
                raise CommandError(f"{self._new.data_dir} already has a chain", ExitCode.REFUSED)
            yield chain

    def check(self, chain: ChainStore) -> Inheritance | None:
        """Verify the parts that a start needs. Return the index's record if there is an index."""
        donor = self._donor
        chain.term_starts()
        reported = [one for one in load_damaged(donor.data_dir) if one <= chain.last_index]
        for index in (*chain.change_indexes(), *reported):
            chain.block(index)
        newest = _newest_blocks(chain)
        if chain.owner == _RELEASED:
            places = (load_inheritance(one.index_dir, self._secret) for one in (donor, self._new))
            return next(filter(None, places), None)
        if not has_environment(donor.index_dir):
            return None
        try:
            return self._check_index(chain, newest)
        except (DamagedStoreError, IndexMismatchError, IndexUnusableError) as error:
            raise CommandError(
                f"the index of {donor.data_dir} cannot be adopted: {error}. Use a copy that was "
                f"taken at one instant, or delete {donor.index_dir} to let the node rebuild it",
                ExitCode.CORRUPT,
            ) from error

    def check_key(self, chain: ChainStore, members: Sequence[MemberState]) -> None:
        """Raise CommandError if the chain or the cluster shows that the new key has been used.

        A learner that has never reported is accepted, because `member add` can precede this step.
        """
        key, roster = self.bootstrap.identity.public_key, roster_of(chain)
        used = {chain.owner, *roster.latest.voters, *roster.former(roster.latest_index)}
        started = (one for one in members if one.role != "learner" or one.version is not None)
        if key in used or any(one.public_key == key.hex() for one in started):
            raise CommandError(
                f"a member has already used the key {key.hex()}, so "
                f"{unused_file(self._new.identity_file)} is stale. Create a node with a new key, "
                "with `bitnexus cluster add` or `bitnexus node init --join`. Nothing was changed",
                ExitCode.REFUSED,
            )

    def move(self, last_index: int, inheritance: Inheritance | None) -> None:
        """Move the blocks through `last_index` and, with `inheritance`, the indexes."""
        new, donor = self._new, self._donor
        record = inheritance_file(donor.index_dir, self._secret)
        if not self._is_moved:
            save_pending(new.data_dir, range(1, last_index + 1))
            if inheritance is not None:
                write_atomically(record, inheritance.encrypted(self._secret))
            with closing(ChainStore.open(donor.chain_dir)) as chain:
                if inheritance is None:  # the donor may have run since an interrupted attempt
                    record.unlink(missing_ok=True)
                chain.set_owner(_RELEASED)
                # The term and the vote stay, because they can only prevent a vote.
                state = msgspec.structs.replace(chain.hard_state, commit_index=last_index)
                chain.save(hard_state=state, truncate_from=None, blocks=())
                chain.save(hard_state=None, truncate_from=last_index + 1, blocks=())
            if self.deletes_key:
                donor.identity_file.unlink(missing_ok=True)
            _rename(donor.chain_dir, new.chain_dir)
        if exists(record):  # an index without its chain would raise INDEXAHEAD
            remove_snapshot(donor.index_dir / SNAPSHOT_FILE)  # no audit checks its balances
            _rename(donor.index_dir, new.index_dir)

    @property
    def deletes_key(self) -> bool:
        """False if the donor's key is outside its directory, where a running node may use it."""
        return self._donor.identity_file.resolve().is_relative_to(self._donor.data_dir.resolve())

    def _refusal(self) -> str:
        new, donor = self._new, self._donor
        if not is_unused(new.identity_file) or self.bootstrap.invitation is None:
            return (
                f"{new.data_dir} is not a joining node that has never started. Create one with "
                "`bitnexus cluster add` or `bitnexus node init --join`"
            )
        if exists(donor.chain_dir) and (self._is_moved or exists(new.index_dir)):
            return f"{new.data_dir} already has a chain or an index"
        if not (self._is_moved or has_environment(donor.chain_dir)):
            return f"{donor.data_dir} has no chain. Pass a data directory in which a node has run"
        if alarms := load_alarms(donor.data_dir):
            return f"{donor.name} reported {alarms[0]}. Use the files of another member"
        if exists(suspect := donor.data_dir / SUSPECT_FILE):
            return f"{suspect} marks the chain as damaged. Use the files of another member"
        return _why_immovable(donor, new.data_dir)

    def _check_index(self, chain: ChainStore, newest: Sequence[Block]) -> Inheritance:
        path, identity = self._donor.index_dir, load_identity(self._donor.identity_file)
        secret = identity.index_secret
        if is_small(path):
            verify_pages(path)
        with closing(
            IndexStore.open(path, cluster_id=chain.cluster_id, secret=secret, readonly=True)
        ) as index:
            last_index = index.applied_index
            if last_index >= 0 and chain.expected_hash(last_index) != index.applied_hash:
                raise IndexMismatchError(f"its block {last_index} is not in the chain")
            index.check(newest)
        donors: tuple[bytes, ...] = (identity.public_key,)
        if (earlier := load_inheritance(path, secret)) is not None:
            donors += earlier.unaudited_donors(load_pending(self._donor.data_dir, chain.last_index))
        return Inheritance(mac_secret(path, secret), last_index, donors)


def _why_immovable(donor: NodeConfig, target: Path) -> str:
    """Return why the donor's stores cannot be renamed into `target`, or an empty string."""
    for store in filter(has_environment, (donor.chain_dir, donor.index_dir)):
        file = store / "data.mdb"
        if is_symlink(store) or is_symlink(file) or file.stat().st_nlink > 1:
            return f"{file} is linked to another path, where a node may use it. Make a real copy"
        if store.stat().st_dev != target.stat().st_dev:
            return f"{target} is not on the file system of {store}. Move it there first"
        if _crosses_mounts(store, target):
            return (
                f"{target} and {store} are on different mounts, so the files cannot be renamed. "
                "Put both directories under one mount, such as one volume of a container"
            )
    return ""


def _crosses_mounts(source: Path, target: Path) -> bool:
    """Return True if two directories are on different mounts, even of one file system.

    Linux compares the mounts before it looks up the file, so renaming a missing file tests this.
    """
    try:
        (source / _MISSING_FILE).rename(target / _MISSING_FILE)
    except OSError as error:
        return error.errno == errno.EXDEV
    return False


def _newest_blocks(chain: ChainStore) -> list[Block]:
    blocks, size_bytes = [], 0
    for index in range(chain.last_index, 0, -1)[:CHECKED_BLOCKS]:
        blocks.append(chain.block(index))
        if (size_bytes := size_bytes + blocks[-1].size_bytes) >= _CHECKED_BYTES:
            break
    return blocks[::-1]


def _rename(source: Path, target: Path) -> None:
    source.rename(target)
    sync_directory(target.parent)
    sync_directory(source.parent)


async def _compare(
    adoption: Adoption, chain: ChainStore, ledger: LedgerClient
) -> tuple[Cluster, int]:
    """Return the cluster's status, and the last block of `chain` that the cluster has committed."""
    cluster, invitation = await ledger.cluster(), adoption.bootstrap.invitation
    assert invitation is not None, "`Adoption` requires a joining node"
    if cluster.incarnation != invitation.incarnation.hex():
        raise CommandError(
            f"--node runs incarnation {cluster.incarnation} of cluster {cluster.cluster_id}, but "
            f"the new node was created for incarnation {invitation.incarnation.hex()}. Pass a node "
            "of that incarnation, or create the new node again",
            ExitCode.OTHER_CLUSTER,
        )
    try:  # a linearizable read proves that a majority exists without the locked directory
        read_index = (await ledger.history_page("cluster", limit=1)).read_index
    except UnavailableError as error:
        raise CommandError(
            f"no majority confirmed the cluster's chain: {error_text(error)}. The cluster may "
            "still need the old node, so nothing was changed",
            ExitCode.UNREACHABLE,
        ) from error
    common, index = 0, min(read_index, chain.last_index)
    differing = index + 1
    while index > common:
        page = await ledger.blocks(index, limit=1)
        if [one.hash for one in page.blocks] == [chain.tip(index).hash.hex()]:
            common = index
        else:
            differing = index
        index = (common + differing) // 2
    return await ledger.cluster(), common  # the first status may predate a promotion


def _keep_tail(chain: ChainStore, last_index: int, file: Path | None) -> int:
    """Durably save the transactions after block `last_index`, and return their number."""
    count = sum(len(block.transactions) for block in _tail(chain, last_index))
    if not count:
        return 0
    if file is None:
        raise CommandError(
            f"the cluster lacks the blocks of {chain.path} after block {last_index}, which have "
            f"{counted(count, 'transaction')}. This may be the last copy of an acknowledged "
            "payment, so nothing was changed. Pass --save-tail FILE, and reconcile that file",
            ExitCode.OTHER_CLUSTER,
        )
    with tempfile.TemporaryDirectory(dir=file.parent, prefix=f"{file.name}.") as directory:
        (staged := Path(directory, file.name)).touch(mode=0o600)
        with staged.open("wb") as stream:
            for block in _tail(chain, last_index):
                stream.writelines(lines_of(block, What.TRANSACTIONS))
            stream.flush()
            os.fsync(stream)
        if exists(file) and not filecmp.cmp(staged, file, shallow=False):
            detail = f"--save-tail: {file} already exists with other content. Choose another file"
            raise CommandError(detail, ExitCode.ALREADY_THERE)
        staged.replace(file)
    sync_directory(file.parent)
    return count


def _tail(chain: ChainStore, last_index: int) -> Iterator[Block]:
    blocks = blocks_through(chain, last_index + 1, chain.last_index)
    return (block for block in blocks if not is_internal_block(block))
