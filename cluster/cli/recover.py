"""`bitnexus node recover --unsafe`: plans a forced recovery, and performs it with `--yes`.

The command locks the data directory and audits the whole chain first.
"""

from __future__ import annotations

import shlex
import tempfile
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated

import typer

from bitnexus.cluster.cli.files import naming
from bitnexus.cluster.cli.node_options import (
    DeferAuditOption,
    IgnorePostgresOption,
    InsistOption,
    JsonOption,
    ReplaceProductionOption,
)
from bitnexus.cluster.cli.output import counted, print_line, progress_bar, warn, write_json
from bitnexus.cluster.cli.repository import LOCATION, UntilOption
from bitnexus.cluster.cli.restore import (
    BackupSource,
    open_source,
    refuse_other_cluster,
    restore_chain,
    restore_errors,
)
from bitnexus.cluster.offline.audit import ChainAuditor, audit_store
from bitnexus.cluster.offline.chain_builder import ChainRefusedError, roster_of
from bitnexus.cluster.offline.force_recovery import (
    RecoveryRefusedError,
    plan_recovery,
    recover,
    responding_members,
)
from bitnexus.cluster.offline.postgres_tail import (
    PostgresTail,
    append_tail,
    compare_with_postgres,
    read_tail,
)
from bitnexus.cluster.offline.repository_source import RepositorySource
from bitnexus.consensus.membership.members import genesis_block
from bitnexus.node.api.serializers import time_text
from bitnexus.node.config import INDEX_DIRECTORY, LOCK_FILE, load_config
from bitnexus.node.keys.identity import load_identity, mark_used
from bitnexus.node.peers.disk_ids import DISK_IDS_FILE
from bitnexus.node.process.errors import CommandError, ExitCode, cleaning_up, postgres_errors
from bitnexus.node.recovery.bootstrap import load_bootstrap, remembers
from bitnexus.node.recovery.repository.errors import NotInRepositoryError, RepositoryError
from bitnexus.node.recovery.repository.repository import open_repository
from bitnexus.node.system.files.folder_lock import DirectoryLock
from bitnexus.node.system.files.pending_audit import save_pending
from bitnexus.node.system.files.saved_alarms import clear_alarms, load_alarms
from bitnexus.node.system.files.staged import require_empty_directory, staged_directory
from bitnexus.storage.chain.salvage import KnownMembership
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import StoreMissingError
from bitnexus.storage.index.store import remove_index

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from bitnexus.cluster.cli.restore import Source
    from bitnexus.cluster.offline.force_recovery import RecoveryPlan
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
    tail: PostgresTail | None
    """The newer blocks in PostgreSQL; None if no database was compared."""
    repository: str | None
    """The backup repository in which the recovered node will publish the recovery."""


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
    recovery_key: Path | None = None
    """The file with the recovery key, for a node that is not a member."""
    replaces_production: bool = False
    """True to recover although the backup repository will stop the members that respond."""
    defers_audit: bool = False
    """True to leave the backup's signatures and decisions to the running node."""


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
    defer_audit: DeferAuditOption = False,
    as_json: JsonOption = False,
) -> None:
    """Force a single-node cluster from a stopped node after permanent quorum loss.

    Committed transactions may be lost, so use this only if the other nodes will never run again.
    Among the surviving nodes of the newest incarnation, choose the node whose last block has the
    highest term. Break a tie by the longest chain. Newer blocks in the node's PostgreSQL are
    verified and appended first. Without --yes, nothing is changed.
    """
    if not unsafe:
        detail = "recovery may lose committed transactions. Read docs/backups.md"
        raise CommandError(f"{detail}, then pass --unsafe", ExitCode.USAGE)
    if until is not None and from_backup is None:
        raise CommandError("--until requires --from-backup", ExitCode.USAGE)
    if defer_audit and from_backup is None:
        raise CommandError("--defer-audit requires --from-backup", ExitCode.USAGE)
    request = RecoveryRequest(
        defers_audit=defer_audit,
        is_confirmed=yes,
        ignores_responding=insist,
        replaces_production=replace_production,
        backup=from_backup,
        ignores_postgres=ignore_postgres,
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

    `staging` is the staging directory that contains `data_dir`, if any; see `restore_chain`.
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
            for alarm in load_alarms(config.data_dir):
                warn(f"this recovery keeps the node's own chain, although it reported {alarm}")
            opened = _own_chain(config, bootstrap.genesis, is_confirmed=is_confirmed)
        else:
            opened = _restored_chain(source, config, bootstrap, request, staging)
        with opened as chain, tempfile.TemporaryFile(dir=config.data_dir) as spool:
            # Only the plan for a full backup skips the restore, which audits every block.
            is_restored = is_confirmed if isinstance(source, BackupSource) else source is not None
            tail = _verify(
                chain,
                bootstrap.genesis,
                dsn,
                spool,
                is_audited=is_restored,
                defers=request.defers_audit,
            )
            alive, recovery = _plan(chain, config, bootstrap, tail, key)
            block = None
            # `cluster restore`, which uses a recovery key, checks before its download.
            if key is None and request.until is None and config.backup_repository is not None:
                loss = _loss_in_repository(config.backup_repository, chain, recovery)
                if loss is not None and is_confirmed:
                    raise CommandError(f"{loss}. Nothing was changed", ExitCode.OTHER_CLUSTER)
                if loss is not None:
                    warn(loss)
            if is_confirmed:
                _refuse_if_answering(alive, request, config)
                append_tail(chain, spool)
                block = _begin_incarnation(chain, key or bootstrap.identity, recovery)
        if is_confirmed:
            mark_used(config.identity_file)
            # Disk ids recorded in the old incarnation no longer apply.
            (config.data_dir / DISK_IDS_FILE).unlink(missing_ok=True)
            clear_alarms(config.data_dir)
    return RecoveryResult(recovery, alive, block, tail, config.backup_repository)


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
        detail = f"{config.data_dir} contains no chain to recover from"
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
            restore_chain(
                source, building / part, defers=defers, index_secret=secret, staging=staging
            )
            with closing(ChainStore.open(building / part)) as chain:
                yield chain
                unaudited = range(1, chain.last_index if defers else 0)
            if is_confirmed:
                save_pending(config.data_dir, unaudited)
                remove_index(config.index_dir)  # the index of the lost chain would raise INDEXAHEAD
                if (building / INDEX_DIRECTORY).exists():
                    (building / INDEX_DIRECTORY).rename(config.index_dir)


def _verify(
    chain: ChainStore,
    genesis: Genesis,
    dsn: str | None,
    spool: IO[bytes],
    *,
    is_audited: bool,
    defers: bool,
) -> PostgresTail | None:
    """Audit the chain, compare it with PostgreSQL, and spool the newer blocks found there."""
    with _postgres_refusals():
        through = -1 if dsn is None else compare_with_postgres(dsn, chain)
    if dsn is None or through <= chain.last_index:
        if not is_audited and not defers:
            _audit(chain, genesis)
        return None if dsn is None else PostgresTail()
    auditor = ChainAuditor.deferring(chain) if defers else _audit(chain, genesis)
    with _postgres_refusals():
        return read_tail(dsn, chain.cluster_id, auditor, through=through, spool=spool)


@contextmanager
def _postgres_refusals() -> Iterator[None]:
    """Explain why a failed comparison with PostgreSQL stops the recovery."""
    advice = (
        "Nothing was changed. PostgreSQL may hold the only copy of acknowledged transactions: "
        'see docs/backups.md, "Recovery and PostgreSQL". To discard them, pass --ignore-postgres'
    )
    try:
        with postgres_errors():
            yield
    except CommandError as error:
        raise CommandError(f"{error}. {advice}", error.exit_code) from error
    except ChainRefusedError as error:
        raise CommandError(f"PostgreSQL: {error}. {advice}", ExitCode.VERIFY_FAILED) from error


def _plan(
    chain: ChainStore,
    config: NodeConfig,
    bootstrap: Bootstrap,
    tail: PostgresTail | None,
    recovery_key: Identity | None,
) -> tuple[tuple[Member, ...], RecoveryPlan]:
    """Return the members that still respond, and the plan of the recovery.

    If the chain is not the node's own, the node's own address is probed too, because the member
    may still run somewhere else.
    """
    newer = () if tail is None else tail.landmarks
    own = bootstrap.identity.public_key
    is_own = remembers(chain, own)
    roster = roster_of(chain)
    for block in newer:
        roster.append(block)
    known = KnownMembership(roster, chain.hard_state.commit_index, roster.incarnations)
    recovery = plan_recovery(
        chain,
        recovery_key or bootstrap.identity,
        is_own=is_own,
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


def _loss_in_repository(location: str, chain: ChainStore, recovery: RecoveryPlan) -> str | None:
    """Describe the blocks in the node's backup repository that the recovery would discard, if any.

    A repository that lacks the node's last committed block is older, or has another history.
    """
    repository, committed = open_repository(location), chain.hard_state.commit_index
    try:
        if (first := next(repository.starts(), None)) is None:
            return None
        end = repository.last_of(first)
        if end.index <= committed:
            return None
        if repository.block(committed).hash != chain.header(committed).hash:
            return None
    except RepositoryError as error:
        warn(f"the backup repository was not compared, and may have newer blocks: {error}")
        return None
    if chain.last_index < end.index <= recovery.last_index:  # PostgreSQL adds these blocks
        return None
    if end.index <= chain.last_index and chain.header(end.index).hash == end.hash:
        return None
    return (
        f"{location} ends at block {end.index}, and has committed blocks that this recovery would "
        "discard. To keep them, move the node's `chain` directory aside, and recover with "
        f"--from-backup {shlex.quote(location)}. To discard them, set backup_repository in "
        "node.toml to a new location"
    )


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
    recovery, block = result.recovery, result.block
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
        "postgres_blocks": None if result.tail is None else result.tail.blocks,
        "postgres_transactions": None if result.tail is None else result.tail.transactions,
    }


def _postgres_summary(tail: PostgresTail | None, request: RecoveryRequest) -> str:
    if tail is None:
        if request.ignores_postgres:
            return "NOT COMPARED: it may hold the only copy of newer blocks, so keep its data"
        return "not compared, because node.toml has no postgres_dsn"
    if not tail.blocks:
        return "has no newer block"
    newer = (
        f"{counted(tail.blocks, 'newer block')} with {counted(tail.transactions, 'transaction')}"
    )
    return f"adds {newer}, {'unaudited' if request.defers_audit else 'verified'} and included below"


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
    print_line(f"  PostgreSQL      {_postgres_summary(result.tail, request)}")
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
    losers = "any node" if backup is not None else given_up
    print_line(f"  lost            anything that {losers} recorded after block {last},")
    print_line("                  even if a client has a receipt for it")
    if given_up:
        print_line(
            f"  removed         {given_up}: their keys and data directories can never rejoin."
        )
        print_line("                  Keep the directories: they may have the only copy of lost")
        print_line("                  blocks. Add new nodes with `bitnexus node init --join`")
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


def _print_next_step(result: RecoveryResult, data_dir: Path, request: RecoveryRequest) -> None:
    block, backup, key = result.block, request.backup, request.recovery_key
    source = "" if backup is None else f" --from-backup {shlex.quote(backup)}"
    source += "" if request.until is None else f" --until {result.recovery.last_index}"
    source += " --ignore-postgres" if request.ignores_postgres else ""
    source += " --defer-audit" if request.defers_audit else ""
    source += "" if key is None else f" --recovery-key {shlex.quote(str(key))}"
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
    print_line(f"Done: block {block.index}, {block.hash.hex()}")
    print_line(f"next: bitnexus node run --data-dir {data_dir}")
