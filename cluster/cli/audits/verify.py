"""`bitnexus verify`: checks a stored chain, its index and PostgreSQL, and prints the results.

Verification stops at the first failure.
"""

import asyncio
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import typer

from bitnexus.cluster.cli.audits.verify_export import verify_export
from bitnexus.cluster.cli.audits.verify_nodes import verify_nodes
from bitnexus.cluster.cli.audits.verify_result import VerifyResult, walk
from bitnexus.cluster.cli.node_options import (
    LOCATION,
    JsonOption,
    NodeOption,
    TimeoutOption,
    node_urls,
)
from bitnexus.cluster.cli.trust_options import ClusterIdOption, GenesisOption, known_cluster
from bitnexus.cluster.errors import (
    CommandError,
    ExitCode,
    cleaning_up,
    exit_on,
    postgres_errors,
)
from bitnexus.cluster.files import checked_location, read_genesis
from bitnexus.cluster.offline.audit import AuditFailure, audit_index, audit_store
from bitnexus.cluster.offline.backup import (
    MANIFEST_MISMATCH,
    chain_in,
    committed_index,
    head_at,
    is_backup,
    open_to_read,
)
from bitnexus.cluster.offline.chain_builder import ChainEnd, ChainRefusedError
from bitnexus.cluster.offline.repository_source import audit_repository, contents_of
from bitnexus.cluster.offline.restore import open_backup
from bitnexus.cluster.output import counted, print_line, print_table, progress_bar, write_json
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.membership.members import genesis_block
from bitnexus.node.api.messages.serializers import time_text
from bitnexus.node.config import (
    CHAIN_DIRECTORY,
    GENESIS_FILE,
    INDEX_DIRECTORY,
    NODE_FILE,
    load_config,
)
from bitnexus.node.index.jobs import confirm_index
from bitnexus.node.index.stored import open_index, read_secret
from bitnexus.node.recovery.repository.repository import open_repository
from bitnexus.node.recovery.repository.writer import newest_block
from bitnexus.node.system.allocator import keep_freed_memory
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import (
    DamagedBlockError,
    DamagedStoreError,
    IndexUnusableError,
    StorageError,
    StoreMissingError,
)
from bitnexus.storage.paths import exists
lazy from bitnexus.cluster.offline.extended_chain import ExtendedChain
lazy from bitnexus.storage.postgres.checkpoint import CheckpointStore
lazy from bitnexus.storage.postgres.compare import compare

_NUMBERS: Final = "blocks transactions"
VerifiedRepositoryOption = Annotated[
    str | None,
    typer.Option(metavar=LOCATION, help="Verify a backup repository, without making a copy."),
]
BackupOfOption = Annotated[
    Path | None,
    typer.Option(
        metavar="DIR",
        help="Verify the backup_repository of this data directory, and compare it with the chain.",
    ),
]


def verify_command(  # noqa: PLR0913 - one argument per option
    *,
    data_dir: Annotated[
        Path | None,
        typer.Option(help="Verify the chain in this data directory. The node may be running."),
    ] = None,
    node: NodeOption = None,
    postgres: Annotated[
        str | None,
        typer.Option(metavar="DSN", help="With --data-dir: compare PostgreSQL with that chain."),
    ] = None,
    genesis: GenesisOption = None,
    export_file: Annotated[
        Path | None,
        typer.Option(
            "--export", metavar="FILE", help="Verify an export offline against FILE.proof."
        ),
    ] = None,
    cluster_id: ClusterIdOption = None,
    repository: VerifiedRepositoryOption = None,
    backup_of: BackupOfOption = None,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Verify a chain block by block: every hash, Merkle root and signature.

    --data-dir checks a chain on disk and its index. Without any source, the chains that the nodes
    serve over HTTP are checked. Stops at the first invalid block and exits with code 19.
    """
    known = known_cluster(genesis, cluster_id, needed_by="--export" if export_file else None)
    if (export_file, repository, backup_of) != (None, None, None):
        if data_dir is not None or node or postgres is not None:
            option = "--export" if export_file else "--backup-of" if backup_of else "--repository"
            detail = f"{option} cannot be combined with --data-dir, --node or --postgres"
            raise CommandError(detail, ExitCode.USAGE)
        if export_file is None:
            verdicts = [verify_repository(repository, data_dir=backup_of, cluster_id=known)]
        elif repository is None and backup_of is None:
            verdicts = [verify_export(export_file, cluster_id=known)]
        else:
            detail = "--export cannot be combined with --repository or --backup-of"
            raise CommandError(detail, ExitCode.USAGE)
    elif data_dir is None and postgres is not None:
        raise CommandError("--postgres requires --data-dir", ExitCode.USAGE)
    else:
        urls = node_urls(node) if node or data_dir is None else []
        verdicts = _verify_chains(data_dir, urls, postgres, known, timeout)
    show_verdicts(verdicts, is_known=known is not None, as_json=as_json)


@cleaning_up()
def _verify_chains(
    data_dir: Path | None,
    urls: Sequence[str],
    postgres_dsn: str | None,
    cluster_id: bytes | None,
    timeout_s: float,
) -> list[VerifyResult]:
    """Verify the data directory and then the nodes, stopping at the first failure."""
    verdicts: list[VerifyResult] = []
    if data_dir is not None:
        keep_freed_memory()
        verdicts += verify_directory(data_dir, cluster_id=cluster_id, postgres_dsn=postgres_dsn)
        cluster_id = bytes.fromhex(verdicts[0].cluster_id)
    if urls and not any(verdict.finding for verdict in verdicts):
        verdicts += asyncio.run(verify_nodes(urls, cluster_id=cluster_id, timeout_s=timeout_s))
    return verdicts


def show_verdicts(verdicts: Sequence[VerifyResult], *, is_known: bool, as_json: bool) -> None:
    """Print the results, and the cluster id unless `is_known`. Raises CommandError for a fault."""
    bad = next((verdict for verdict in verdicts if verdict.finding is not None), None)
    if as_json:
        write_json({"ok": bad is None, "verdicts": verdicts})
    else:
        rows = [_row(verdict) for verdict in verdicts]
        print_table(("what", "where", "blocks", "transactions", "verdict"), rows, right=_NUMBERS)
        for verdict in verdicts:
            if verdict.cluster_records:
                of_users = verdict.transactions - verdict.cluster_records
                own = f"{verdict.cluster_records:,} internal"
                print_line(f"{verdict.where}: {counted(of_users, 'user transaction')}, {own}")
            _print_changes(verdict)
        if bad is None:
            if not is_known:
                advice = "Check it, or pass --cluster-id or --genesis."
                print_line(f"The cluster id is {verdicts[0].cluster_id}. {advice}")
            _print_scope({verdict.subject for verdict in verdicts})
    if bad is not None:
        raise CommandError(f"{bad.where}: {bad.finding}", ExitCode.VERIFY_FAILED)


def _print_scope(subjects: set[str]) -> None:
    """Print which copies of a node's chain were checked, and the options that check the others."""
    if subjects == {"node"}:
        print_line("Checked the blocks that the nodes serve over HTTP, which may come from memory.")
        print_line("To check a node's files, pass --data-dir DIR.")
    if subjects & {"node", "chain"} and "postgres" not in subjects:
        print_line("To check a PostgreSQL copy, pass --postgres DSN with --data-dir.")


def _row(verdict: VerifyResult) -> tuple[str, ...]:
    words = "valid" if verdict.finding is None else f"invalid at block {verdict.finding.index}"
    if verdict.through < 0 and verdict.finding is None:
        words = verdict.note or "empty"
    elif verdict.note:
        words = f"{words}, {verdict.note}"
    blocks, transactions = f"{verdict.through + 1:,}", f"{verdict.transactions:,}"
    return verdict.subject, verdict.where, blocks, transactions, words


def _print_changes(verdict: VerifyResult) -> None:
    """Print the membership changes, with a warning for each forced recovery."""
    if not verdict.changes:
        return
    members = ", ".join(verdict.changes[-1].members)
    blocks = ", ".join(f"{one.index} ({one.kind} {one.member})" for one in verdict.changes)
    noun = "block" if len(verdict.changes) == 1 else "blocks"
    print_line(f"members: {members}; changed in {noun} {blocks} of {verdict.where}")
    for one in verdict.changes:
        if one.kind.is_recovery:
            means = " with the recovery key," if one.kind is ChangeKind.RECOVER_WITH_KEY else ""
            print_line(
                f"BREAK AT BLOCK {one.index} of {verdict.where}: at "
                f"{time_text(one.timestamp_us)} {one.member} forced a recovery{means} without the "
                "other members; any transactions stored only on those members are not in this chain"
            )


def verify_directory(
    data_dir: Path, *, cluster_id: bytes | None = None, postgres_dsn: str | None = None
) -> list[VerifyResult]:
    """Verify the chain in a data directory, then check its index and PostgreSQL against it.

    The node may be running. `cluster_id` defaults to that of the directory's genesis file. A
    backup's files are first checked against its manifest, as in a restore.
    """
    head = None
    if is_backup(data_dir):
        head = open_backup(data_dir).head
    if cluster_id is None:
        genesis_file = data_dir / GENESIS_FILE
        if exists(data_dir / NODE_FILE):
            genesis_file = load_config(data_dir).genesis_file
        cluster_id = genesis_block(read_genesis(genesis_file)).hash
    where = str(data_dir / CHAIN_DIRECTORY)
    try:
        chain = open_to_read(data_dir)
    except StoreMissingError as error:
        detail = f"{data_dir} contains no chain: its node has never run"
        if exists(data_dir / "cluster.toml"):
            detail = f"{data_dir} contains a whole cluster: specify a node, as in {data_dir}/node1"
        raise CommandError(detail, ExitCode.CONFIG) from error
    except (DamagedBlockError, DamagedStoreError) as error:
        index = error.index if isinstance(error, DamagedBlockError) else 0
        return [VerifyResult(subject="chain", where=where, finding=AuditFailure(index, error.what))]
    except StorageError as error:
        raise CommandError(str(error), ExitCode.DISK_FAILED) from error
    with closing(chain):
        verdicts = [_verify_chain(chain, where, cluster_id, head)]
        if verdicts[-1].finding is None:
            verdicts.append(_verify_index(chain, data_dir))
        if verdicts[-1].finding is None and postgres_dsn is not None:
            verdicts.append(asyncio.run(_verify_postgres(chain, postgres_dsn)))
    return verdicts


@cleaning_up()
def verify_repository(
    location: str | None, *, data_dir: Path | None, cluster_id: bytes | None
) -> VerifyResult:
    """Verify every block of a repository. A verification failure is returned, not raised.

    With `data_dir`, the repository must contain that node's chain, and `location` defaults to the
    node's `backup_repository`.
    """
    if location is None:
        assert data_dir is not None, "a location or a data directory is required"
        if (location := load_config(data_dir).backup_repository) is None:
            detail = (
                f"{data_dir / NODE_FILE} has no backup_repository. Set it, or pass --repository"
            )
            raise CommandError(detail, ExitCode.CONFIG)
    repository = open_repository(checked_location(location, option="--repository"))
    listed_id, starts = contents_of(repository)
    steps = audit_repository(repository, listed_id, starts, cluster_id=cluster_id)
    verdict = walk("repository", location, steps, total=starts[-1] + 1)
    if verdict.finding is not None:
        return verdict
    note = f"ends at {time_text(repository.last_of(starts[-1]).timestamp_us)}"
    if data_dir is not None:
        with chain_in(data_dir) as chain:
            through = committed_index(chain, data_dir)
            last = newest_block(repository, chain, through)  # rejects another cluster or branch
        if last is not None and last.index < through:
            note += f", {counted(through - last.index, 'block')} behind the node"
    return replace(verdict, note=note)


def _verify_chain(
    chain: ChainStore, where: str, cluster_id: bytes, head: ChainEnd | None
) -> VerifyResult:
    """Verify every block. If `head` is given, the chain must end with that block."""
    steps = audit_store(chain, cluster_id=cluster_id)
    verdict = walk("chain", where, steps, total=chain.last_index + 1)
    is_sound = verdict.finding is None
    if is_sound and head is not None and head != head_at(chain, verdict.through):
        return replace(verdict, finding=AuditFailure(verdict.through, MANIFEST_MISMATCH))
    return verdict


def _verify_index(chain: ChainStore, data_dir: Path) -> VerifyResult:
    nothing = VerifyResult(subject="index", where=str(data_dir / INDEX_DIRECTORY))
    try:
        index = open_index(data_dir, cluster_id=chain.cluster_id)
    except StoreMissingError:  # backups have no index, because it is derived data
        return replace(nothing, note="not present: a node builds it from the chain at startup")
    except IndexUnusableError:
        return replace(nothing, note="unusable: the node will rebuild it")
    with closing(index):
        if index.applied_index < 0:
            return nothing
        total = index.applied_index + 1
        confirm = partial(confirm_index, chain.path, index.path, read_secret(data_dir))
        steps = audit_index(chain, index, confirm=confirm)
        with exit_on(DamagedBlockError, DamagedStoreError, code=ExitCode.VERIFY_FAILED):
            return walk("index", nothing.where, steps, total=total)


async def _verify_postgres(chain: ChainStore, dsn: str) -> VerifyResult:
    result = partial(VerifyResult, subject="postgres", where="PostgreSQL")
    with postgres_errors():
        async with await CheckpointStore.connect(dsn, cluster_id=chain.cluster_id) as store:
            blocks = ExtendedChain(chain, store)
            last = blocks.last_saved
            try:
                with progress_bar("verify PostgreSQL", total=last + 1) as move:
                    found = await compare(
                        store,
                        blocks,
                        through=sys.maxsize,
                        on_block=lambda index: move(min(index, last) + 1),
                    )
            except ChainRefusedError as error:
                failure = AuditFailure(error.index, f"{error.what} (after the end of this chain)")
                return result(through=last, transactions=blocks.saved_transactions, finding=failure)
    finding = None
    if found.difference is not None:
        prefix = f"block {found.difference.index}"
        what = str(found.difference).removeprefix(prefix).lstrip(",: ")
        if chain.hard_state.commit_index < found.difference.index <= last:
            what += " (the block may be uncommitted. Repeat the check after the next write)"
        finding = AuditFailure(found.difference.index, what)
    behind = chain.hard_state.commit_index - found.checkpointed_index
    note = f"{counted(behind, 'block')} behind" if behind > 0 else ""
    if (ahead := found.checkpointed_index - last) > 0 and finding is None:
        note = f"{counted(ahead, 'signed block')} ahead of this chain"
    return result(
        through=min(found.through, last),
        transactions=min(found.transactions, blocks.saved_transactions),
        note=note,
        finding=finding,
    )
