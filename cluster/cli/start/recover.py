"""`bitnexus node recover --unsafe`: plans a forced recovery, and performs it with `--yes`.

The command locks the data directory, and audits the whole chain unless the audit is deferred.
"""

from __future__ import annotations

import shlex
import tempfile
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated

import typer

from bitnexus.cluster.cli.node_options import (
    DeferAuditOption,
    IgnorePostgresOption,
    IgnoreRepositoryOption,
    InsistOption,
    JsonOption,
    ReplaceProductionOption,
)
from bitnexus.cluster.cli.repository import LOCATION, UntilOption
from bitnexus.cluster.cli.start.recover_copies import compare_copies, span_text
from bitnexus.cluster.cli.start.recover_tokens import (
    RecoveredTokens,
    keep_revocations,
    plan_tokens,
    print_tokens,
)
from bitnexus.cluster.cli.start.restore import (
    BackupSource,
    open_source,
    refuse_other_cluster,
    restore_errors,
    restoring_chain,
)
from bitnexus.cluster.files import naming
from bitnexus.cluster.new.tokens import update_restored_access
from bitnexus.cluster.offline.audit import ChainAuditor, audit_store
from bitnexus.cluster.offline.chain_builder import roster_of
from bitnexus.cluster.offline.force_recovery import (
    RecoveryRefusedError,
    plan_recovery,
    recover,
    responding_members,
)
from bitnexus.cluster.offline.repository_source import RepositorySource
from bitnexus.cluster.offline.tail import Tail
from bitnexus.cluster.output import print_line, progress_bar, warn, write_json
from bitnexus.consensus.membership.members import genesis_block
from bitnexus.node.api.serializers import time_text
from bitnexus.node.config import INDEX_DIRECTORY, LOCK_FILE, load_config
from bitnexus.node.keys.identity import load_identity, mark_used
from bitnexus.node.peers.disk_ids import DISK_IDS_FILE
from bitnexus.node.process.errors import CommandError, ExitCode, cleaning_up
from bitnexus.node.recovery.bootstrap import load_bootstrap, remembers
from bitnexus.node.recovery.repository.errors import NotInRepositoryError
from bitnexus.node.recovery.startup_repair.at_start import SUSPECT_FILE
from bitnexus.node.system.files.damaged_blocks import load_damaged
from bitnexus.node.system.files.folder_lock import DirectoryLock
from bitnexus.node.system.files.pending_audit import load_pending, save_pending
from bitnexus.node.system.files.recovery_marker import Marker, save_marker
from bitnexus.node.system.files.saved_alarms import ALARMS_DIRECTORY, clear_alarms, load_alarms
from bitnexus.node.system.files.staged import require_empty_directory, staged_directory
from bitnexus.storage.chain.salvage import KnownMembership
from bitnexus.storage.chain.sealers import check_signed
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError, StoreMissingError
from bitnexus.storage.index.store import remove_index

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from bitnexus.cluster.cli.start.recover_copies import Copies
    from bitnexus.cluster.cli.start.restore import Source
    from bitnexus.cluster.offline.force_recovery import RecoveryPlan
    from bitnexus.cluster.offline.tail import Span
    from bitnexus.consensus.block import Block
    from bitnexus.consensus.membership.members import Genesis, Member
    from bitnexus.node.config import NodeConfig
    from bitnexus.node.keys.identity import Identity
    from bitnexus.node.recovery.bootstrap import Bootstrap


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


@cleaning_up()
def recover_command(  # noqa: PLR0913 - one argument per option
    *,
    data_dir: Annotated[Path, typer.Option(help="The data directory of the surviving node.")],
    unsafe: Annotated[
        bool,
        typer.Option(
            "--unsafe",
            help="Required. Accept that transactions stored only on other nodes are lost.",
        ),
    ] = False,
    yes: Annotated[
        bool, typer.Option("--yes", help="Perform the recovery. Without it, only show the plan.")
    ] = False,
    from_backup: Annotated[
        str | None,
        typer.Option(metavar=LOCATION, help="Replace the node's lost chain with this backup."),
    ] = None,
    until: UntilOption = None,
    recovery_key: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Recover as a new node, with the recovery key."),
    ] = None,
    insist: InsistOption = False,
    replace_production: ReplaceProductionOption = False,
    ignore_postgres: IgnorePostgresOption = False,
    ignore_repository: IgnoreRepositoryOption = False,
    defer_audit: DeferAuditOption = False,
    as_json: JsonOption = False,
) -> None:
    """Force a single-node cluster from a stopped node after permanent quorum loss.

    Committed transactions may be lost, so use this only if the other nodes will never run again.
    Among the surviving nodes of the newest incarnation, choose the node whose last block has the
    highest term. Break a tie by the longest chain. Newer blocks in the node's backup repository
    and PostgreSQL are verified and appended first. Without --yes, nothing is changed.
    """
    if not unsafe:
        detail = "recovery may lose committed transactions. Read docs/forced-recovery.md"
        raise CommandError(f"{detail}, then pass --unsafe", ExitCode.USAGE)
    if until is not None and from_backup is None:
        raise CommandError("--until requires --from-backup", ExitCode.USAGE)
    request = RecoveryRequest(
        defers_audit=defer_audit,
        is_confirmed=yes,
        ignores_responding=insist,
        replaces_production=replace_production,
        backup=from_backup,
        ignores_postgres=ignore_postgres,
        ignores_repository=ignore_repository,
        until=until,
        recovery_key=recovery_key,
    )
    source = None if request.backup is None else open_source(request.backup, request.until)
    result = run_recovery(data_dir, request, source)
    if as_json:
        write_json(recovery_document(result))
    else:
        print_plan(result, request)
        _print_next_step(result, data_dir, request)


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
    with DirectoryLock(config.data_dir / LOCK_FILE):
        bootstrap = load_bootstrap(config)
        if source is None:
            _check_alarms(config.data_dir, defers=request.defers_audit)
            opened = _own_chain(config, bootstrap.genesis, is_confirmed=is_confirmed)
        else:
            opened = _restored_chain(source, config, bootstrap, request, staging)
        with opened as chain, tempfile.TemporaryFile(dir=config.data_dir) as spool:
            tail, copies = _verify(chain, spool, config, bootstrap.genesis, request, source)
            alive, recovery = _plan(chain, config, bootstrap, tail, key, copies)
            later = copies.discarded["--until"].tokens if "--until" in copies.discarded else ()
            tokens = plan_tokens(chain, tail, bootstrap.identity.index_secret, later)
            block = None
            if is_confirmed:
                _refuse_if_answering(alive, request, config)
                if source is not None:
                    update_restored_access(config)
                keep_revocations(tokens, config.access_file)
                if source is None and request.defers_audit:
                    _defer_audit(config.data_dir, chain, tail, bootstrap.identity)
                save_marker(config.data_dir, request.marker(tail.last_index + 1))
                tail.save()
                block = _begin_incarnation(chain, key or bootstrap.identity, recovery)
        if is_confirmed:
            mark_used(config.identity_file)
            # Disk ids recorded in the old incarnation no longer apply.
            (config.data_dir / DISK_IDS_FILE).unlink(missing_ok=True)
            clear_alarms(config.data_dir)
    return RecoveryResult(recovery, alive, block, copies, config.backup_repository, tokens)


def load_recovery_key(file: Path) -> Identity:
    """Load a recovery key, which has the format of a node's key. Raises CommandError."""
    with naming(file):
        file.stat()
    return load_identity(file)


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
    for file in (data_dir / ALARMS_DIRECTORY / "CORRUPT", data_dir / SUSPECT_FILE):
        if defers and file.exists():
            raise RecoveryRefusedError(
                f"--defer-audit would trust a chain that may be damaged, because {file} exists. "
                "Omit the option to verify the whole chain"
            )


@contextmanager
def _own_chain(config: NodeConfig, genesis: Genesis, *, is_confirmed: bool) -> Iterator[ChainStore]:
    try:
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
    with closing(chain):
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
                if (building / INDEX_DIRECTORY).exists():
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
    copies = compare_copies(
        tail,
        config,
        ignores_postgres=request.ignores_postgres,
        ignores_repository=request.ignores_repository,
        restored=restored,
        cut_short=cut_short,
    )
    if copies.is_repository_empty:
        warn(f"{config.backup_repository} has no blocks. Check its location and its mount")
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
            f"this node reported DAMAGED, and --defer-audit keeps the damage: {error}. After the "
            "recovery, only the backup repository or PostgreSQL can repair it. If neither has "
            "that block, recover another node"
        )


def _trust(chain: ChainStore) -> ChainAuditor:
    """Read only the blocks that a starting node reads: the changes and the uncommitted blocks."""
    for index in range(chain.hard_state.commit_index + 1, chain.last_index + 1):
        chain.block(index)
    return ChainAuditor.deferring(chain)


def _defer_audit(data_dir: Path, chain: ChainStore, tail: Tail, identity: Identity) -> None:
    """Add the blocks that this node has not verified to its pending audit."""
    first = tail.first_index if remembers(chain, identity.public_key) else 1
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
    may_lack_blocks = copies.refusal is not None or copies.repository_error is not None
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
    if (repository := config.backup_repository) is not None:
        raise RecoveryRefusedError(
            f"other members still respond: {_names(alive)}. The recovered node would back up to "
            f"{repository}, which stops every old member that uses that repository. For a drill, "
            "omit --backup-repository or remove backup_repository from node.toml, and pass "
            "--although-they-answer. To replace those members, stop them or pass "
            "--replace-production"
        )
    if request.ignores_responding and config.postgres_dsn is not None:
        raise RecoveryRefusedError(
            f"other members still respond: {_names(alive)}. The recovered node would write to "
            "PostgreSQL, and the old members could never continue that copy. For a drill, omit "
            "--postgres or remove postgres_dsn from node.toml. To replace those members, stop them "
            "or pass --replace-production"
        )
    if not request.ignores_responding:
        raise RecoveryRefusedError(
            f"other members still respond: {_names(alive)}. Check whether they have a quorum. "
            "To recover, stop them or pass --although-they-answer"
        )


def _begin_incarnation(chain: ChainStore, sealer: Identity, recovery: RecoveryPlan) -> Block:
    """Append the recovery block, then make this node the owner of the chain."""
    own = recovery.member.public_key
    block = recover(chain, sealer, recovery)
    if not remembers(chain, own):
        chain.set_owner(own)
    return block


def _audit(chain: ChainStore, genesis: Genesis) -> ChainAuditor:
    """Verify the whole chain, because no other member remains to supply a correct copy."""
    auditor = ChainAuditor(genesis)
    with progress_bar("verify the chain", total=chain.last_index + 1) as move:
        for step in audit_store(chain, auditor=auditor):
            if step.finding is not None:
                raise CommandError(
                    f"the chain failed verification: {step.finding}", ExitCode.CORRUPT
                )
            move(step.index + 1)
    return auditor


def _names(members: Sequence[Member]) -> str:
    return ", ".join(member.name for member in members)


def recovery_document(result: RecoveryResult) -> dict[str, object]:
    """Return the plan and the result of a recovery as a JSON document."""
    recovery, block, copies = result.recovery, result.block, result.copies
    return {
        "done": block is not None,
        "member": recovery.member.name,
        "last_term": recovery.last_term,
        "last_index": recovery.last_index,
        "last_hash": recovery.last_hash.hex(),
        "commit_index": recovery.commit_index,
        "incarnations": [
            {"index": index, "hash": block_hash.hex()}
            for index, block_hash in recovery.incarnations
        ],
        "given_up": [member.name for member in recovery.given_up],
        "answering": [member.name for member in result.alive],
        "new_term": recovery.new_term,
        "index": recovery.last_index + 1,
        "incarnation": None if block is None else block.hash.hex(),
        "postgres_blocks": copies.postgres and copies.postgres.blocks,
        "postgres_transactions": copies.postgres and copies.postgres.transactions,
        "repository_blocks": copies.repository and copies.repository.blocks,
        "repository_transactions": copies.repository and copies.repository.transactions,
        "repository_error": copies.repository_error,
        "discarded": [
            {"option": option, "blocks": loss.blocks, "transactions": loss.transactions}
            for option, loss in copies.discarded.items()
        ],
        "refusal": copies.refusal,
        "last_timestamp": time_text(recovery.last_timestamp_us),
        "valid_tokens": result.tokens.valid,
        "blocked_tokens": result.tokens.blocked,
    }


def _print_copies(result: RecoveryResult, request: RecoveryRequest) -> None:
    copies = result.copies

    def summary(added: Span | None, otherwise: str) -> str:
        if added is None:
            return otherwise
        if not added.blocks:
            return "has no newer block"
        checked = "unaudited" if request.defers_audit else "verified"
        return f"adds {span_text(added, 'newer block')}, {checked} and included below"

    if copies.refusal is not None:
        print_line("  repository      DIFFERS from the chain, so --yes will be refused")
        return
    if result.repository is not None and request.until is None:
        found = summary(copies.repository, "NOT COMPARED: unreadable")
        if copies.repository is not None and copies.repository_error is not None:
            found = f"PARTLY UNREADABLE: the readable part {found}"
        print_line(f"  repository      {'IS EMPTY' if copies.is_repository_empty else found}")
    if copies.repository_error is not None:
        print_line("                  Keep it, and set backup_repository to a new location")
    skipped = "not compared, because node.toml has no postgres_dsn"
    if request.ignores_postgres:
        skipped = "NOT COMPARED: it may hold the only copy of newer blocks, so keep its data"
    print_line(f"  PostgreSQL      {summary(copies.postgres, skipped)}")
    for option, loss in copies.discarded.items():
        print_line(f"  discarded       {span_text(loss)}, because of {option}")


def print_plan(result: RecoveryResult, request: RecoveryRequest) -> None:
    """Print the recovery plan and its consequences."""
    recovery, backup = result.recovery, request.backup
    name, last = recovery.member.name, recovery.last_index
    given_up = _names(recovery.given_up)
    tail = last - recovery.commit_index
    who = name if request.recovery_key is None else f"The new node {name}"
    print_line(
        f"{who} becomes the only member, without the consent of {given_up or 'any other node'}."
    )
    _print_copies(result, request)
    for number, (index, block_hash) in enumerate(recovery.incarnations):
        print_line(f"  {'' if number else 'incarnations':15} block {index}, {block_hash.hex()}")
    print_line(f"  last block      of term {recovery.last_term}, block {last}")
    print_line(f"                  {time_text(recovery.last_timestamp_us)}")
    print_line(f"                  {recovery.last_hash.hex()}")
    witness = name if backup is None else "the restored chain"
    print_line(f"  committed       through block {recovery.commit_index}, according to {witness}")
    if tail:
        blocks = f"blocks {recovery.commit_index + 1} to {last}" if tail > 1 else f"block {last}"
        print_line(f"  force-committed {blocks}, even if never replicated to a majority")
    losers = given_up if given_up and backup is None else "any node"
    print_line(f"  lost            anything that {losers} recorded after block {last},")
    print_line("                  even if a client has a receipt for it")
    print_tokens(result.tokens, time_text(recovery.last_timestamp_us))
    if given_up:
        print_line(
            f"  removed         {given_up}: their keys and data directories can never rejoin."
        )
        print_line("                  Keep the directories: they may have the only copy of lost")
        print_line("                  blocks. Add new nodes with `bitnexus cluster add`, or,")
        print_line("                  without a cluster directory, `bitnexus node init --join`")
    print_line(
        f"  new incarnation starts at block {last + 1}; the old members cannot connect to it."
    )
    print_line("                  If a majority of them runs again, the result is split brain")
    if result.repository is not None:
        print_line(f"  old members that back up to {result.repository} will stop.")
        print_line("                  For a drill, remove backup_repository from node.toml")
    if request.defers_audit:
        print_line("  audit           deferred: the running node checks signatures and decisions")
    if result.alive:
        print_line(f"  RESPONDING      {_names(result.alive)}")
    if request.until is not None:
        print_line(f"  backups         if {backup} has later blocks, it rejects the new branch.")
        print_line("                  Keep it, and set backup_repository to a new location")
    if (block := result.block) is not None:
        print_line(f"Done: block {block.index} begins the incarnation {block.hash.hex()}")


def _print_next_step(result: RecoveryResult, data_dir: Path, request: RecoveryRequest) -> None:
    block, backup, key = result.block, request.backup, request.recovery_key
    source = "" if backup is None else f" --from-backup {shlex.quote(backup)}"
    source += "" if request.until is None else f" --until {result.recovery.last_index}"
    source += " --ignore-postgres" if request.ignores_postgres else ""
    source += " --ignore-repository" if request.ignores_repository else ""
    source += " --defer-audit" if request.defers_audit else ""
    source += "" if key is None else f" --recovery-key {shlex.quote(str(key))}"
    if result.copies.refusal is not None:
        print_line("Nothing was changed. Follow the warning before you pass --yes.")
        return
    if block is None:
        if backup is None:
            print_line("Compare this plan on all surviving nodes that list the newest incarnation.")
            print_line(
                "Choose the node whose last block has the highest term, and break a tie by the"
            )
            print_line("longest chain. Any other node may lack acknowledged transactions.")
        else:
            print_line(
                "If a node still has its chain, or a newer backup exists, use that to lose less."
            )
        print_line("Nothing was changed. If the other members are permanently lost, run:")
        print_line(f"  bitnexus node recover --unsafe --yes --data-dir {data_dir}{source}")
        return
    print_line(f"next: bitnexus node run --data-dir {data_dir}")
