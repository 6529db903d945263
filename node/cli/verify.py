"""`bitnexus verify`: checks a stored chain, its index, an export, a node or PostgreSQL.

For a node, the canonical bytes, hashes, roots and signatures are recomputed from its JSON
responses. Verification stops at the first failure.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.node.api.serializers import time_text
from bitnexus.node.cli.calls import open_client
from bitnexus.node.cli.errors import CommandError, ExitCode, cleaning_up, postgres_errors
from bitnexus.node.cli.files import read_genesis
from bitnexus.node.cli.output import counted, print_line, print_table, progress_bar, write_json
from bitnexus.node.client.errors import AccessError, NotFoundError, RejectedError
from bitnexus.node.client.http import hide_passwords
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.config import (
    CHAIN_DIRECTORY,
    GENESIS_FILE,
    INDEX_DIRECTORY,
    NODE_FILE,
    load_config,
)
from bitnexus.node.index.stored import open_index
from bitnexus.node.offline.audit import (
    AuditFailure,
    ChainAuditor,
    MemberChange,
    audit_index,
    audit_store,
    check_served_block,
)
from bitnexus.node.offline.backup import MANIFEST_MISMATCH, head_at, is_backup, open_to_read
from bitnexus.node.offline.export_audit import ExportFaultError, audit_export
from bitnexus.node.offline.export_proof import ExportProofError, proof_path
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import (
    DamagedBlockError,
    DamagedStoreError,
    IndexUnusableError,
    StorageError,
    StoreMissingError,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterator, Sequence
    from pathlib import Path

    from bitnexus.consensus.membership.members import Genesis
    from bitnexus.node.api.shapes import BlockDetail
    from bitnexus.node.offline.audit import Step
    from bitnexus.node.offline.chain_builder import ChainEnd
    from bitnexus.node.offline.export_audit import ProvedExport

_AHEAD: Final = 16
"""The number of blocks that are requested concurrently."""
_NUMBERS: Final = "blocks transactions"


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifyResult:
    """The result of verifying one subject. Blocks 0 to `through` are valid."""

    subject: str
    """What was verified: `chain`, `index`, `repository`, `node` or `postgres`."""
    where: str
    through: int = -1
    transactions: int = 0
    note: str = ""
    finding: AuditFailure | None = None
    changes: tuple[MemberChange, ...] = ()
    """The membership changes in the valid blocks."""
    cluster_records: int = 0
    """The number of internal transactions: the genesis and each membership change."""


@cleaning_up()
def verify_all(
    *,
    data_dir: Path | None,
    urls: Sequence[str],
    postgres_dsn: str | None,
    genesis_file: Path | None,
    timeout_s: float,
) -> list[VerifyResult]:
    """Verify the data directory and then the nodes, stopping at the first failure."""
    verdicts: list[VerifyResult] = []
    if data_dir is not None:
        verdicts += verify_directory(data_dir, genesis_file=genesis_file, postgres_dsn=postgres_dsn)
    if urls and not any(verdict.finding for verdict in verdicts):
        genesis = None if genesis_file is None else read_genesis(genesis_file)
        verdicts += asyncio.run(verify_nodes(urls, genesis=genesis, timeout_s=timeout_s))
    return verdicts


def show_verdicts(verdicts: Sequence[VerifyResult], *, as_json: bool) -> None:
    """Print the results. Raises CommandError if a verification failed."""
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
    if bad is not None:
        raise CommandError(f"{bad.where}: {bad.finding}", ExitCode.VERIFY_FAILED)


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
    data_dir: Path, *, genesis_file: Path | None = None, postgres_dsn: str | None = None
) -> list[VerifyResult]:
    """Verify the chain in a data directory, then check its index and PostgreSQL against it.

    The node may be running. `genesis_file` defaults to the directory's own genesis. A backup's
    files are first checked against its manifest, as in a restore.
    """
    head = None
    if is_backup(data_dir):
        from bitnexus.node.cli.restore import open_backup

        head = open_backup(data_dir).head
    if genesis_file is None and (data_dir / NODE_FILE).exists():
        genesis_file = load_config(data_dir).genesis_file
    genesis = read_genesis(genesis_file or data_dir / GENESIS_FILE)
    where = str(data_dir / CHAIN_DIRECTORY)
    try:
        chain = open_to_read(data_dir)
    except StoreMissingError as error:
        detail = f"{data_dir} contains no chain: its node has never run"
        if (data_dir / "cluster.toml").exists():
            detail = f"{data_dir} contains a whole cluster: specify a node, as in {data_dir}/node1"
        raise CommandError(detail, ExitCode.CONFIG) from error
    except DamagedBlockError as error:
        return [
            VerifyResult(
                subject="chain", where=where, finding=AuditFailure(error.index, error.what)
            )
        ]
    except DamagedStoreError as error:
        return [VerifyResult(subject="chain", where=where, finding=AuditFailure(0, error.what))]
    except StorageError as error:
        raise CommandError(str(error), ExitCode.DISK_FAILED) from error
    with closing(chain):
        verdicts = [_verify_chain(chain, where, genesis, head)]
        if verdicts[-1].finding is None:
            verdicts.append(_verify_index(chain, data_dir))
        if verdicts[-1].finding is None and postgres_dsn is not None:
            verdicts.append(asyncio.run(_verify_postgres(chain, postgres_dsn)))
    return verdicts


def _verify_chain(
    chain: ChainStore, where: str, genesis: Genesis, head: ChainEnd | None
) -> VerifyResult:
    """Verify every block. If `head` is given, the chain must end with that block."""
    steps = audit_store(chain, genesis=genesis)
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
        try:
            return walk("index", nothing.where, audit_index(chain, index), total=total)
        except (DamagedBlockError, DamagedStoreError) as error:
            raise CommandError(str(error), ExitCode.VERIFY_FAILED) from error


def walk(subject: str, where: str, steps: Iterator[Step], *, total: int) -> VerifyResult:
    """Run an audit with a progress bar for `total` blocks, and return its result."""
    through, transactions, finding = -1, 0, None
    changes: list[MemberChange] = []
    with progress_bar(f"verify {subject}", total=total) as move:
        for step in steps:
            finding = step.finding
            if finding is None:
                through = step.index
                transactions += step.transactions
                changes += [] if step.change is None else [step.change]
                move(min(step.index + 1, total))
    return VerifyResult(
        subject=subject,
        where=where,
        through=through,
        transactions=transactions,
        finding=finding,
        changes=tuple(changes),
        cluster_records=1 + len(changes) if subject != "index" and through >= 0 else 0,
    )


async def _verify_postgres(chain: ChainStore, dsn: str) -> VerifyResult:
    from bitnexus.storage.postgres.checkpoint import CheckpointStore
    from bitnexus.storage.postgres.compare import SavedBlocks, compare

    last_index = chain.last_index
    with postgres_errors():
        async with await CheckpointStore.connect(dsn, cluster_id=chain.cluster_id) as store:
            with progress_bar("verify PostgreSQL", total=last_index + 1) as move:
                found = await compare(
                    store,
                    SavedBlocks(chain),
                    through=last_index,
                    on_block=lambda index: move(index + 1),
                )
    finding = None
    if found.difference is not None:
        prefix = f"block {found.difference.index}"
        what = str(found.difference).removeprefix(prefix).lstrip(",: ")
        if found.difference.index > chain.hard_state.commit_index:
            what += " (this block is not committed on this node: try another node)"
        finding = AuditFailure(found.difference.index, what)
    behind = chain.hard_state.commit_index - found.checkpointed_index
    return VerifyResult(
        subject="postgres",
        where="PostgreSQL",
        through=found.through,
        transactions=found.transactions,
        note=f"{counted(behind, 'block')} behind" if behind > 0 else "",
        finding=finding,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportResult(VerifyResult):
    """The result of verifying an export. Hashes are in hex."""

    cluster_id: str = ""
    lines: int = 0
    block_hash: str = ""
    """The hash of the last block."""
    sealer: str | None = None
    """The member that signed the last block."""
    signer: str | None = None
    """The member that signed the head in the proof, if there is one."""
    head: str | None = None
    """The signed head, in the format of `bitnexus head verify`."""


@cleaning_up()
def verify_export(file: Path, *, cluster_id: bytes | None) -> ExportResult:
    """Verify an export. A verification failure is returned, not raised."""
    try:
        with progress_bar(f"verify {file.name}", total=file.stat().st_size) as move:
            proved = audit_export(file, cluster_id=cluster_id, on_bytes=move)
    except ExportFaultError as error:
        finding = AuditFailure(error.index, f"line {error.line}: {error.what}")
        return _refused(file, finding)
    except ExportProofError as error:
        return _refused(file, AuditFailure(0, str(error)))
    except FileNotFoundError as error:
        if error.filename != str(proof_path(file)):
            raise CommandError(f"{file}: {error.strerror}", ExitCode.INPUT) from error
        detail = f"{file} has no .proof file: create it with `bitnexus export --resume`"
        raise CommandError(detail, ExitCode.INPUT) from error
    except OSError as error:
        raise CommandError(f"{error.filename or file}: {error.strerror}", ExitCode.INPUT) from error
    return _verdict(file, proved, is_known=cluster_id is not None)


def _refused(file: Path, finding: AuditFailure) -> ExportResult:
    through = finding.index - 1
    return ExportResult(subject="export", where=str(file), through=through, finding=finding)


def _verdict(file: Path, proved: ProvedExport, *, is_known: bool) -> ExportResult:
    last, cluster_id = proved.chain.last, proved.chain.cluster_id.hex()
    note = "its last block is the genesis"
    if proved.signer is not None:
        note = f"signed by {proved.signer.name}"
    elif proved.sealer is not None:
        note = f"its last block is signed by {proved.sealer.name}"
    if not is_known:
        note += f"; check the cluster id: {cluster_id}"
    return ExportResult(
        subject="export",
        where=str(file),
        through=last.index,
        transactions=proved.transactions,
        cluster_records=proved.chain.cluster_records,
        note=note,
        cluster_id=cluster_id,
        lines=proved.lines,
        block_hash=last.hash.hex(),
        sealer=None if proved.sealer is None else proved.sealer.name,
        signer=None if proved.signer is None else proved.signer.name,
        head=proved.head,
    )


async def verify_nodes(
    urls: Sequence[str], *, genesis: Genesis | None, timeout_s: float
) -> list[VerifyResult]:
    """Verify the chain that each node serves, and check that the chains agree."""
    verdicts: list[VerifyResult] = []
    longest: list[str] = []
    for url in urls:
        auditor = ChainAuditor(genesis)
        hashes: list[str] = []
        async with open_client([url], timeout_s=timeout_s) as ledger:
            last_index = (await ledger.cluster()).applied_index
            with progress_bar(f"verify {hide_passwords(url)}", total=last_index + 1) as move:
                finding = await _walk_node(ledger, last_index, auditor, hashes, longest, move)
        verdicts.append(
            VerifyResult(
                subject="node",
                where=hide_passwords(url),
                through=auditor.next_index - 1,
                transactions=auditor.transactions,
                finding=finding,
                changes=tuple(auditor.changes),
                cluster_records=1 + len(auditor.changes) if hashes else 0,
            )
        )
        if finding is not None:
            break
        longest = max(longest, hashes, key=len)
    return verdicts


async def _walk_node(
    ledger: LedgerClient,
    last_index: int,
    auditor: ChainAuditor,
    hashes: list[str],
    others: Sequence[str],
    move: Callable[[int], None],
) -> AuditFailure | None:
    """Verify a node's blocks and return the first failure. `others` has another node's hashes."""
    try:
        async for served in _served_blocks(ledger, last_index):
            finding = check_served_block(auditor, served)
            if finding is not None:
                return finding
            hashes.append(served.hash)
            known = others[served.index] if served.index < len(others) else served.hash
            if known != served.hash:
                detail = f"fork: the hash is {served.hash} here, but {known} on another node"
                return AuditFailure(served.index, detail)
            move(served.index + 1)
    except AccessError:
        raise  # an access error is not a fault of the chain
    except NotFoundError:
        return AuditFailure(auditor.next_index, "the node does not serve this block")
    except RejectedError as error:
        return AuditFailure(
            auditor.next_index, f"the node rejected the request for this block: {error}"
        )
    return None


async def _served_blocks(ledger: LedgerClient, last_index: int) -> AsyncIterator[BlockDetail]:
    """Yield blocks 0 to `last_index` in order, fetching several concurrently."""
    for first in range(0, last_index + 1, _AHEAD):
        indexes = range(first, min(first + _AHEAD, last_index + 1))
        for detail in await asyncio.gather(*(ledger.block(index) for index in indexes)):
            yield detail
