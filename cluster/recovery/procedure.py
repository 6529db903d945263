"""Plans a forced recovery, and performs it if it is confirmed. `_commit` has the durable steps.

A recovery locks the data directory, and audits the whole chain unless the audit is deferred.
"""

import asyncio
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import IO

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.files import naming
from bitnexus.cluster.new.tokens import update_restored_access
from bitnexus.cluster.offline.audit import ChainAuditor, audit_store
from bitnexus.cluster.offline.chain_builder import roster_of
from bitnexus.cluster.offline.force_recovery import (
    RecoveryPlan,
    RecoveryRefusedError,
    plan_recovery,
    recover,
    responding_members,
)
from bitnexus.cluster.offline.repository_source import RepositorySource
from bitnexus.cluster.offline.restore import (
    CUT_FILE,
    BackupSource,
    Source,
    refuse_other_cluster,
    restore_errors,
    restoring_chain,
)
from bitnexus.cluster.offline.tail import Tail
from bitnexus.cluster.output import progress_bar, warn
from bitnexus.cluster.recovery.copies import Copies, compare_copies, empty_repository
from bitnexus.cluster.recovery.tokens import RecoveredTokens, keep_revocations, plan_tokens
from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.block import Block
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block
from bitnexus.node.config import INDEX_DIRECTORY, LOCK_FILE, NodeConfig, load_config
from bitnexus.node.keys.identity import Identity, load_identity, mark_used
from bitnexus.node.peers.disk_ids import DISK_IDS_FILE
from bitnexus.node.recovery.bootstrap import Bootstrap, load_bootstrap, remembers
from bitnexus.node.recovery.repository.check import progress_file
from bitnexus.node.recovery.repository.errors import NotInRepositoryError
from bitnexus.node.recovery.startup_repair.at_start import SUSPECT_FILE, is_small
from bitnexus.node.system.files.chain_origin import ORIGIN_FILE
from bitnexus.node.system.files.damaged_blocks import load_damaged
from bitnexus.node.system.files.folder_lock import DirectoryLock
from bitnexus.node.system.files.pending_audit import load_pending, save_pending
from bitnexus.node.system.files.recovery_marker import Marker, save_marker
from bitnexus.node.system.files.saved_alarms import ALARMS_DIRECTORY, clear_alarms, load_alarms
from bitnexus.node.system.files.staged import require_empty_directory, staged_directory
from bitnexus.storage.chain.last_write import check_pages
from bitnexus.storage.chain.salvage import KnownMembership
from bitnexus.storage.chain.sealers import check_signed
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError, DamagedStoreError, StoreMissingError
from bitnexus.storage.index.store import remove_index
from bitnexus.storage.lmdb.environment import has_environment
from bitnexus.storage.paths import exists


@dataclass(frozen=True, slots=True)
class RecoveryResult:
    """The plan and result of a recovery. `alive` lists the members that still respond."""

    recovery: RecoveryPlan
    alive: tuple[Member, ...]
    block: Block | None
    copies: Copies
    repository: str | None
    """The backup repository in which the recovered node will publish the recovery."""
    tokens: RecoveredTokens


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryRequest:
    """The operator's choices for a forced recovery."""

    is_confirmed: bool
    """False to plan the recovery without changing anything."""
    ignores_responding: bool
    """True to recover although another member responds."""
    backup: str | None
    """The location of a backup that replaces the node's lost chain."""
    until: str | None = None
    """The block or time at which the restore of a repository ends."""
    ignores_postgres: bool = False
    """True to skip the newer blocks in the configured PostgreSQL."""
    ignores_repository: bool = False
    """True to continue without the unreadable part of the backup repository."""
    recovery_key: Path | None = None
    """The file with the recovery key, for a node that is not a member."""
    replaces_production: bool = False
    """True to recover although the backup repository will stop the members that respond."""
    defers_audit: bool = False
    """True to leave the checks of signatures and decisions to the running node."""

    def marker(self, index: int) -> Marker:
        """Return the marker of the recovery at block `index`, with the checks that remain due."""
        accepted = {
            "backup_repository": self.ignores_repository or self.until is not None,
            "postgres_dsn": self.ignores_postgres or self.until is not None,
        }
        copies = tuple(setting for setting, is_accepted in accepted.items() if not is_accepted)
        accepts_members = self.ignores_responding or self.replaces_production
        return Marker(index, copies, checks_members=not accepts_members)


def run_recovery(
    data_dir: Path, request: RecoveryRequest, source: Source | None, *, staging: Path | None = None
) -> RecoveryResult:
    """Plan a recovery from the node's chain or from `source`, and execute it if it is confirmed.

    `staging` is the staging directory that contains `data_dir`, if any; see `restoring_chain`.
    """
    config, is_confirmed = load_config(data_dir), request.is_confirmed
    dsn = None if request.ignores_postgres else config.postgres_dsn
    if request.until is not None and dsn is not None:
        detail = "--until requires --ignore-postgres, or PostgreSQL would restore the later blocks"
        raise CommandError(detail, ExitCode.USAGE)
    key = None if request.recovery_key is None else load_recovery_key(request.recovery_key)
    if key is not None and isinstance(source, RepositorySource):
        _check_key_early(source, key, may_grow=dsn is not None)
    with DirectoryLock(config.data_dir / LOCK_FILE), ExitStack() as files:
        bootstrap = load_bootstrap(config)
        if source is None:
            _check_alarms(config.data_dir, defers=request.defers_audit)
            opened = _own_chain(config, bootstrap.genesis, is_confirmed=is_confirmed)
        else:
            opened = _restored_chain(source, config, bootstrap, request, staging)
        chain = files.enter_context(opened)
        spool = files.enter_context(tempfile.TemporaryFile(dir=config.data_dir))
        tail, copies = _verify(chain, spool, config, bootstrap.genesis, request, source)
        alive, recovery = _plan(chain, config, bootstrap, tail, key, copies)
        later = copies.discarded["--until"].tokens if "--until" in copies.discarded else ()
        tokens = plan_tokens(chain, tail, bootstrap.identity.index_secret, later)
        plan = RecoveryResult(recovery, alive, None, copies, config.backup_repository, tokens)
        if not is_confirmed:
            return plan
        _refuse_if_answering(alive, request, config)
        return _commit(
            plan, request, config, chain, tail, sealer=key or bootstrap.identity, files=files
        )


def load_recovery_key(file: Path) -> Identity:
    """Load a recovery key, which has the format of a node's key. Raises CommandError."""
    with naming(file):
        file.stat()
    return load_identity(file)


def member_names(members: Sequence[Member]) -> str:
    return ", ".join(member.name for member in members)


def _commit(
    plan: RecoveryResult,
    request: RecoveryRequest,
    config: NodeConfig,
    chain: ChainStore,
    tail: Tail,
    *,
    sealer: Identity,
    files: ExitStack,
) -> RecoveryResult:
    """Perform the durable steps of a recovery, and close `files`.

    The node can start as soon as its chain has the recovery block. The revocations, the pending
    audit and the marker are therefore saved before that block, and the alarms are cleared after it.
    """
    own = plan.recovery.member.public_key
    if request.backup is not None:
        update_restored_access(config)
    keep_revocations(plan.tokens, config.access_file)
    if request.backup is None and request.defers_audit:
        _defer_audit(config.data_dir, chain, tail, own)
    save_marker(config.data_dir, request.marker(tail.last_index + 1))
    tail.save()
    block = recover(chain, sealer, plan.recovery)
    if not remembers(chain, own):
        chain.set_owner(own)
    files.close()  # installs a restored chain; see `_restored_chain`
    mark_used(config.identity_file)
    # Disk ids recorded in the old incarnation no longer apply.
    (config.data_dir / DISK_IDS_FILE).unlink(missing_ok=True)
    (config.data_dir / ORIGIN_FILE).unlink(missing_ok=True)  # the recovery has compared the copies
    clear_alarms(config.data_dir)
    return replace(plan, block=block)


def _check_key_early(source: RepositorySource, key: Identity, *, may_grow: bool) -> None:
    """Refuse a wrong recovery key before the download. The plan checks it again afterwards.

    `may_grow` is True if PostgreSQL may add a block that registers the key.
    """
    try:
        with restore_errors(source):
            registered = source.recovery_key()
    except NotInRepositoryError as error:
        warn(f"the recovery key can be checked only after the download, because {error}")
        return
    if registered == key.public_key:
        return
    found = "no recovery key" if registered is None else f"the recovery key {registered.hex()}"
    detail = (
        f"{source.where} has {found} as of block {source.head.index}, but the given key is "
        f"{key.public_key.hex()}"
    )
    if not may_grow:
        raise RecoveryRefusedError(
            f"{detail}. Use the key that was registered as of that block. If only version 0.3 has "
            "backed up this key's registration, run `node init --from-backup` and then `node "
            "recover --recovery-key`, which search the whole chain"
        )
    warn(f"{detail}. The recovery will fail unless PostgreSQL has a later registration of that key")


def _check_alarms(data_dir: Path, *, defers: bool) -> None:
    """Warn about the node's saved alarms, and refuse to trust a chain that may be damaged."""
    for alarm in load_alarms(data_dir):
        warn(f"this recovery keeps the node's own chain, although it reported {alarm}")
    for file in (data_dir / ALARMS_DIRECTORY / AlarmCode.CORRUPT, data_dir / SUSPECT_FILE):
        if defers and exists(file):
            raise RecoveryRefusedError(
                f"--defer-audit would trust a chain that may be damaged, because {file} exists. "
                "Omit the option to verify the whole chain"
            )


@contextmanager
def _own_chain(config: NodeConfig, genesis: Genesis, *, is_confirmed: bool) -> Iterator[ChainStore]:
    try:
        if has_environment(config.chain_dir):
            check_pages(config.chain_dir, everything=is_small(config.chain_dir))
        chain = ChainStore.open(
            config.chain_dir,
            genesis=genesis_block(genesis),
            readonly=not is_confirmed,
            may_create=False,
        )
    except StoreMissingError as error:
        detail = (
            f"{config.data_dir} contains no chain to recover from. Pass the data directory in "
            "which the node ran, not its copy in the cluster directory. If the chain is lost, "
            "pass --from-backup"
        )
        raise CommandError(detail, ExitCode.CONFIG) from error
    except DamagedStoreError as error:
        detail = (
            f"{error}. Start the node, which rebuilds the store, stop it and repeat this command. "
            "If the node cannot start, recover another node or pass --from-backup"
        )
        raise CommandError(detail, ExitCode.CORRUPT) from error
    with closing(chain):
        cut = config.data_dir / CUT_FILE
        if exists(cut) and cut.read_text() == chain.header(chain.last_index).hash.hex():
            raise RecoveryRefusedError(
                "`node init --until` has cut this chain, so its recovery would accept the tokens "
                "that were revoked later. Pass --from-backup and --until to `cluster restore`, or "
                "to `node recover` in a directory without a chain"
            )
        yield chain


@contextmanager
def _restored_chain(
    source: Source,
    config: NodeConfig,
    bootstrap: Bootstrap,
    request: RecoveryRequest,
    staging: Path | None,
) -> Iterator[ChainStore]:
    """Yield a backup's chain. If the request is confirmed, install it on exit.

    The chain is installed atomically with its recovery block. The key therefore never runs in the
    old incarnation, whose votes it has lost.
    """
    is_confirmed, defers = request.is_confirmed, request.defers_audit
    refuse_other_cluster(source, genesis_block(bootstrap.genesis).hash.hex())
    with restore_errors(source):
        require_empty_directory(config.chain_dir)
        if not is_confirmed and isinstance(source, BackupSource):
            with source.open() as chain:
                yield chain
            return
        part = config.chain_dir.name
        contents = {part, f"{part}.new", INDEX_DIRECTORY}
        secret = bootstrap.identity.index_secret if is_confirmed else None
        with staged_directory(
            config.chain_dir, contents=contents, part=part, is_trial=not is_confirmed
        ) as building:
            with (
                restoring_chain(
                    source, building / part, defers=defers, index_secret=secret, staging=staging
                ) as restored,
                closing(ChainStore.open(restored)) as chain,
            ):
                yield chain
                unaudited = range(1, chain.last_index if defers else 0)
            if is_confirmed:
                save_pending(config.data_dir, unaudited)
                remove_index(config.index_dir)  # the index of the lost chain would raise INDEXAHEAD
                if exists(building / INDEX_DIRECTORY):
                    (building / INDEX_DIRECTORY).rename(config.index_dir)


def _verify(
    chain: ChainStore,
    spool: IO[bytes],
    config: NodeConfig,
    genesis: Genesis,
    request: RecoveryRequest,
    source: Source | None,
) -> tuple[Tail, Copies]:
    """Compare the chain with its copies, spool their newer blocks, and audit the chain."""
    defers = request.defers_audit
    if defers and source is None:
        _warn_of_damage(chain, config.data_dir)
    audit = partial(_trust, chain) if defers else partial(_audit, chain, genesis)
    tail, restored, cut_short = Tail(chain, spool, audit), None, None
    if isinstance(source, RepositorySource):
        if request.until is not None:
            cut_short = source.repository
        elif not request.ignores_responding:  # in a drill, production keeps the newer blocks
            restored = source.repository
    comparing = compare_copies(
        tail,
        config,
        ignores_postgres=request.ignores_postgres,
        ignores_repository=request.ignores_repository,
        restored=restored,
        cut_short=cut_short,
    )
    with asyncio.Runner() as runner:  # `run` would defer Ctrl-C until a long audit has ended
        copies = runner.get_loop().run_until_complete(comparing)
    if copies.is_repository_empty and not (request.ignores_repository or request.until):
        refusal = empty_repository(str(config.backup_repository))
        if request.is_confirmed:
            raise refusal
        warn(str(refusal))
    elif copies.is_repository_empty and request.is_confirmed:  # the node may start a new repository
        progress_file(config.data_dir, str(config.backup_repository)).unlink(missing_ok=True)
    if copies.refusal is not None:
        if request.is_confirmed:
            raise CommandError(f"{copies.refusal}. Nothing was changed", ExitCode.OTHER_CLUSTER)
        warn(copies.refusal)
    # Only the plan for a full backup skips the restore, which audits every block.
    is_restored = request.is_confirmed if isinstance(source, BackupSource) else source is not None
    if not is_restored and not tail.landmarks:  # otherwise the first new block started the audit
        audit()
    return tail, copies


def _warn_of_damage(chain: ChainStore, data_dir: Path) -> None:
    """Warn if a block that has raised DAMAGED is still damaged."""
    try:
        for index in load_damaged(data_dir):
            if 0 < index <= chain.last_index:
                check_signed(chain.block(index))
    except DamagedBlockError as error:
        warn(
            f"this node reported {AlarmCode.DAMAGED}, and --defer-audit keeps the damage: {error}. "
            "After the recovery, only the backup repository or PostgreSQL can repair it. If "
            "neither has that block, recover another node"
        )


def _trust(chain: ChainStore) -> ChainAuditor:
    """Read only the blocks that a starting node reads: the changes and the uncommitted blocks."""
    for index in range(chain.hard_state.commit_index + 1, chain.last_index + 1):
        chain.block(index)
    return ChainAuditor.deferring(chain)


def _defer_audit(data_dir: Path, chain: ChainStore, tail: Tail, own_key: bytes) -> None:
    """Add the blocks that this node has not verified to its pending audit."""
    first = tail.first_index if remembers(chain, own_key) else 1
    ranges = load_pending(data_dir, chain.last_index), range(first, tail.last_index + 1)
    if pending := list(filter(None, ranges)):
        save_pending(data_dir, range(min(one.start for one in pending), pending[-1].stop))


def _plan(
    chain: ChainStore,
    config: NodeConfig,
    bootstrap: Bootstrap,
    tail: Tail,
    recovery_key: Identity | None,
    copies: Copies,
) -> tuple[tuple[Member, ...], RecoveryPlan]:
    """Return the members that still respond, and the plan of the recovery.

    If the chain is not the node's own, the node's own address is probed too, because the member
    may still run somewhere else.
    """
    newer = tail.landmarks
    own = bootstrap.identity.public_key
    is_own = remembers(chain, own)
    roster = roster_of(chain)
    for block in newer:
        roster.append(block)
    known = KnownMembership(roster, chain.hard_state.commit_index, roster.incarnations)
    may_lack_blocks = any((copies.refusal, copies.repository_error, copies.is_repository_empty))
    recovery = plan_recovery(
        chain,
        recovery_key or bootstrap.identity,
        is_own=is_own and not may_lack_blocks,  # otherwise even a sole voter needs the recovery
        newer=newer,
        newcomer=None if recovery_key is None else bootstrap.member(known),
        is_read_replica=config.read_replica,
    )
    asked = {member.public_key: member for member in recovery.before.members} | bootstrap.seeds
    if is_own:
        asked.pop(own, None)
    places = roster.http_places()
    for key, seed in bootstrap.seeds.items():  # seeds may be newer than this chain
        places.setdefault(key, []).append(seed.http)
    return responding_members(tuple(asked.values()), places, chain.cluster_id), recovery


def _refuse_if_answering(
    alive: Sequence[Member], request: RecoveryRequest, config: NodeConfig
) -> None:
    if not alive or request.replaces_production:
        return
    found = f"other members still respond: {member_names(alive)}"
    if (repository := config.backup_repository) is not None:
        raise RecoveryRefusedError(
            f"{found}. The recovered node would back up to "
            f"{repository}, which stops every old member that uses that repository. For a drill, "
            "omit --backup-repository or remove backup_repository from node.toml, and pass "
            "--although-they-answer. To replace those members, stop them or pass "
            "--replace-production"
        )
    if request.ignores_responding and config.postgres_dsn is not None:
        raise RecoveryRefusedError(
            f"{found}. The recovered node would write to "
            "PostgreSQL, and the old members could never continue that copy. For a drill, omit "
            "--postgres or remove postgres_dsn from node.toml. To replace those members, stop them "
            "or pass --replace-production"
        )
    if not request.ignores_responding:
        raise RecoveryRefusedError(
            f"{found}. Check whether they have a quorum. "
            "To recover, stop them or pass --although-they-answer"
        )


def _audit(chain: ChainStore, genesis: Genesis) -> ChainAuditor:
    """Verify the whole chain, because no other member remains to supply a correct copy."""
    auditor = ChainAuditor(genesis_block(genesis).hash)
    with progress_bar("verify the chain", total=chain.last_index + 1) as move:
        for step in audit_store(chain, auditor=auditor):
            if step.finding is not None:
                raise CommandError(
                    f"the chain failed verification: {step.finding}", ExitCode.CORRUPT
                )
            move(step.index + 1)
    return auditor
