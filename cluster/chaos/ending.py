"""Collects the results of a run: reads every node's chain, and compares PostgreSQL with it.

The nodes first get time to reach the same height. Then they stop, so that the data read from their
disks is what a restart would find. A joined cluster keeps running and may have other writers, so
each node's chain is read over HTTP instead, up to the highest block known to be committed.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, closing, suppress
from typing import Final
from uuid import UUID

import psycopg

from bitnexus.cluster.chaos.clients.caller import Caller
from bitnexus.cluster.chaos.clients.evidence import StreamSegment, content_of, raw_of
from bitnexus.cluster.chaos.fault_context import FaultContext
from bitnexus.cluster.chaos.history import (
    ChainBlock,
    ChainHashes,
    ChainTransaction,
    Events,
    Outcome,
    Postgres,
    digest,
)
from bitnexus.cluster.chaos.journal import Journal
from bitnexus.cluster.chaos.workloads.workloads import transfer_of
from bitnexus.cluster.errors import ClusterError, ExitCode
from bitnexus.consensus.accounts.results import count_plain, decisions_in
from bitnexus.consensus.block import RESERVED_KINDS, Block
from bitnexus.node.api.messages.serializers import block_detail, block_item
from bitnexus.node.client.errors import LedgerClientError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.config import CHAIN_DIRECTORY
from bitnexus.node.protocol.shapes import BlockDetail, BlockSummary
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import StorageError, StoreMissingError
from bitnexus.storage.postgres.checkpoint import CheckpointClusterError, CheckpointStore
from bitnexus.storage.postgres.compare import SavedBlocks, compare
from bitnexus.storage.postgres.schema import CheckpointError

PROVER: Final = 900_000
"""The client number under which proofs are requested at the end of a run."""
FIRST_LISTENER: Final = 910_000
"""The lowest client number of the clients that read the event streams at the end of a run."""
_LAST_BLOCKS: Final = 20
_PIECE_S: Final = 2.0
_PAUSE_S: Final = 0.1
_LINE_HASHES: Final = 1_000

_EXTERNAL_TRANSACTION: Final = ChainTransaction("", "", "")


async def same_height(context: FaultContext, *, timeout_s: float) -> None:
    """Wait until every committed block is applied on all nodes and copied to PostgreSQL."""
    observer = context.observer

    def height() -> int | None:
        seen = [observer.latest.get(name) for name in context.site.names]
        known = {one.applied_index for one in seen if one is not None}
        wanted = {one.commit_index for one in seen if one is not None}
        if None in seen or known != wanted or len(known) != 1:
            return None
        copied = [one.checkpoint.index for one in seen if one is not None and one.checkpoint]
        (index,) = known
        return index if context.site.dsn is None or max(copied, default=-1) >= index else None

    await observer.look()  # observations from before the last client stopped are stale
    if not await context.until(lambda: height() is not None, timeout_s):
        heights = {
            name: None if seen is None else seen.applied_index
            for name, seen in observer.latest.items()
        }
        context.journal.breach(f"the nodes did not reach the same height: {heights}")


async def follow_streams(context: FaultContext, *, timeout_s: float, may_refuse: bool) -> None:
    """Read the last blocks from each node's event stream.

    This detects a stalled stream, which under load is indistinguishable from an idle one.
    `may_refuse` is True if nodes may require tokens, or other clients may hold all their streams.
    """
    caller = Caller(FIRST_LISTENER, context.site, context.journal)
    try:
        async with asyncio.TaskGroup() as group:
            for place, name in enumerate(context.site.names):
                if context.journal.breaches and context.observer.latest.get(name) is None:
                    continue  # the run has failed, and this node would only time out again
                listener = caller.session(FIRST_LISTENER + place)
                group.create_task(
                    _follow(context, listener, name, timeout_s, may_refuse=may_refuse)
                )
    finally:
        await caller.close()


async def _follow(
    context: FaultContext, caller: Caller, node: str, timeout_s: float, *, may_refuse: bool
) -> None:
    """Record the blocks that a node streams, and the block that the stream had to reach."""
    observer, journal = context.observer, context.journal
    through = observer.highest_commit
    first = max(0, through - _LAST_BLOCKS + 1)
    start_us, until_s = journal.now_us, observer.effective_s + timeout_s
    received, piece = StreamSegment(), StreamSegment()
    is_excused = False
    while received.last < through and not is_excused and observer.effective_s <= until_s:
        following = max(first, received.last + 1)
        piece = await caller.events(node, following, for_s=_PIECE_S, through=through)
        received.blocks += piece.blocks
        is_excused = may_refuse and piece.is_refused
        if piece.is_broken:
            await asyncio.sleep(_PAUSE_S)
    journal.add(
        Events(
            client=caller.number,
            node=node,
            start_us=start_us,
            end_us=journal.now_us,
            outcome=Outcome.REFUSED if piece.is_refused else Outcome.OK,
            after=first - 1 if first else None,
            blocks=tuple(received.blocks),
            through=None if is_excused else through,
        )
    )


async def prove_sample(context: FaultContext) -> None:
    """Request proofs of a sample of acknowledged transactions, from the nodes in rotation.

    The checker compares the proofs with the chain. Stop at the first transaction that no node can
    prove, because each further request could time out on every node.
    """
    caller = Caller(PROVER, context.site, context.journal)
    names = context.site.names
    try:
        for place, transaction_id in enumerate(tuple(context.journal.acknowledged)):
            for number in range(len(names)):
                line = await caller.proof(names[(place + number) % len(names)], transaction_id)
                if line.outcome is Outcome.OK:
                    break
            else:
                context.journal.breach(
                    f"no node returned a proof for acknowledged transaction {transaction_id}"
                )
                return
    finally:
        await caller.close()


def known_commit(context: FaultContext) -> int:
    """Return the highest commit index in any node's status, on any disk or in any response.

    The nodes must have stopped. `dump_chains` reports a chain that cannot be opened.
    """
    known = [context.observer.highest_commit, context.journal.highest_reported]
    for node in context.site.nodes.values():
        with (
            suppress(StorageError),
            closing(ChainStore.open(node.data_dir / CHAIN_DIRECTORY, readonly=True)) as chain,
        ):
            known.append(chain.hard_state.commit_index)
    return max(known)


def dump_chains(context: FaultContext, through: int, *, is_interrupted: bool) -> dict[str, str]:
    """Record every node's hashes and one node's blocks. Return the error of each unreadable node.

    In an interrupted run, a missing chain is not a violation: the node may have been wiped or be
    new.
    """
    unreadable: dict[str, str] = {}
    longest, last_index = None, -1
    for name, node in sorted(context.site.nodes.items()):
        directory = node.data_dir / CHAIN_DIRECTORY
        try:
            with closing(ChainStore.open(directory, readonly=True)) as chain:
                # Read whole blocks, because a header does not reveal damaged transactions.
                blocks = map(chain.block, range(min(through, chain.last_index) + 1))
                _dump_hashes(context.journal, name, [block.hash.hex() for block in blocks])
                if chain.last_index > last_index:
                    longest, last_index = directory, chain.last_index
        except StorageError as error:
            if not (is_interrupted and isinstance(error, StoreMissingError)):
                context.journal.breach(f"the chain of {name} cannot be read: {error}")
            unreadable[name] = str(error)
    if max(last_index, 0) < through:  # genesis is committed before any node has a chain
        context.journal.breach(
            f"block {through} was committed, but the longest chain ends at block {last_index}"
        )
    if longest is not None:
        with closing(ChainStore.open(longest, readonly=True)) as chain:
            for block in map(chain.block, range(min(through, last_index) + 1)):
                context.journal.add(_stored_block(block))
    return unreadable


async def dump_postgres(context: FaultContext, through: int) -> None:
    """Compare PostgreSQL with one node's chain row by row, and record the result."""
    dsn = context.site.dsn
    if dsn is None:
        return
    directory = next(iter(context.site.nodes.values())).data_dir / CHAIN_DIRECTORY
    journal = context.journal
    try:
        with closing(ChainStore.open(directory, readonly=True)) as chain:
            async with await CheckpointStore.connect(dsn, cluster_id=chain.cluster_id) as store:
                found = await compare(
                    store, SavedBlocks(chain), through=through, on_block=lambda _: None
                )
    except (psycopg.Error, CheckpointError, CheckpointClusterError, StorageError) as error:
        journal.breach(f"cannot compare PostgreSQL with the chain: {error}")
        return
    journal.add(
        Postgres(
            at_us=journal.now_us,
            through=found.through,
            transactions=found.transactions,
            difference=None if found.difference is None else str(found.difference),
        )
    )


def _dump_hashes(journal: Journal, name: str, hashes: Sequence[str]) -> None:
    for first in range(0, len(hashes), _LINE_HASHES):
        part = tuple(hashes[first : first + _LINE_HASHES])
        journal.add(ChainHashes(node=name, first=first, hashes=part))


async def dump_served(context: FaultContext, *, timeout_s: float) -> dict[str, str]:
    """Record the hashes and blocks served over HTTP. Return the error of each unreadable node."""
    through = max(context.observer.highest_commit, context.journal.highest_reported)
    terms: dict[int, tuple[str, int]] = {}
    missing: dict[str, str] = {}
    for name, node in context.site.nodes.items():
        try:
            found = await _headers(node.url, through, timeout_s)
        except (TimeoutError, LedgerClientError) as error:
            missing[name] = str(error) or f"no block received for {timeout_s:g} s"
            context.journal.breach(f"the chain of {name} cannot be read: {missing[name]}")
            continue
        terms = terms or found
        _dump_hashes(context.journal, name, [found[index][0] for index in range(through + 1)])
    if terms:
        try:
            await _dump_served_blocks(context, terms, through, timeout_s)
        except (TimeoutError, LedgerClientError) as error:
            cause = str(error) or f"no node sent a block for {timeout_s:g} s"
            raise ClusterError(f"the chain cannot be read: {cause}", ExitCode.FAILED) from error
    return missing


async def _until[BlockT: BlockSummary](
    last: int, blocks: AsyncGenerator[BlockT], timeout_s: float
) -> AsyncGenerator[BlockT]:
    """Yield blocks up to index `last`. Raise TimeoutError if one takes longer than `timeout_s`.

    The total time is unlimited, because other clients may have written many large blocks.
    """
    async with aclosing(blocks):
        index = -1
        while index < last:
            async with asyncio.timeout(timeout_s):
                block = await anext(blocks)
            index = block.index
            yield block


async def _headers(url: str, through: int, timeout_s: float) -> dict[int, tuple[str, int]]:
    async with LedgerClient([url]) as ledger:
        blocks = _until(through, ledger.block_headers(0), timeout_s)
        return {block.index: (block.hash, block.term) async for block in blocks}


async def _dump_served_blocks(
    context: FaultContext, terms: dict[int, tuple[str, int]], through: int, timeout_s: float
) -> None:
    """Record the blocks, omitting the transactions of blocks that precede this run."""
    site, journal = context.site, context.journal
    first = min(site.first_index, through + 1)
    for index in range(first):
        journal.add(ChainBlock(index=index, hash=terms[index][0], term=terms[index][1]))
    if first > through:
        return
    urls = [node.url for node in site.nodes.values()]
    async with LedgerClient(urls) as ledger:
        async for block in _until(through, ledger.events(first), timeout_s):
            _add_block(context, block)


def _stored_block(block: Block) -> ChainBlock:
    """Convert a block from a disk. Of the decisions, only an accepted record has a user."""
    count = count_plain(block.transactions)
    detail = block_detail(block, (block_item(block, position) for position in range(count)))
    transactions = list(_transactions(detail, ""))
    for position, decision in decisions_in(block.transactions):
        operation = decision.operation
        user = "" if decision.record is None else operation.user_id
        content = digest(content_of(block.transactions[position]))
        transactions.append(ChainTransaction(str(UUID(bytes=operation.id)), user, content))
    return ChainBlock(
        index=block.index,
        hash=detail.hash,
        term=block.term,
        transactions=tuple(transactions),
        decisions=tuple(block.transactions[count:]),
        timestamp_us=block.timestamp_us,
        version=block.header.version,
    )


def _add_block(context: FaultContext, block: BlockDetail) -> None:
    transactions = tuple(_transactions(block, context.site.realm))
    context.journal.add(
        ChainBlock(index=block.index, hash=block.hash, term=block.term, transactions=transactions)
    )


def _transactions(block: BlockDetail, realm: str) -> Iterator[ChainTransaction]:
    for one in block.transactions:
        if one.kind in RESERVED_KINDS:
            continue
        if not one.user_id.startswith(realm):
            yield _EXTERNAL_TRANSACTION
            continue
        yield ChainTransaction(
            id=one.id,
            user=one.user_id,
            content=digest(raw_of(one)),
            transfer=transfer_of(one.kind, one.payload),
        )
