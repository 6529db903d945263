"""Collects the results of a run: reads every node's chain, and compares PostgreSQL with it.

First everybody is given time to come to the same height; then the nodes stop, so that what is read
from their disks is what a restart would find. On a cluster that goes on, where others write
meanwhile, each node is asked for its chain instead, until it has come to the last block that
anybody was told of. Relies on `storage`, and on the ledger's own client for what nodes serve.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing, closing, suppress
from typing import TYPE_CHECKING, Final, TypeVar

import psycopg

from bitnexus.cluster.chaos.caller import Caller
from bitnexus.cluster.chaos.evidence import Piece, raw_of
from bitnexus.cluster.chaos.history import (
    ChainBlock,
    ChainHashes,
    ChainTransaction,
    Events,
    Outcome,
    Postgres,
    digest,
)
from bitnexus.cluster.chaos.workloads import transfer_of
from bitnexus.cluster.errors import ClusterError
from bitnexus.consensus.block import RESERVED_KINDS
from bitnexus.node.api.answers import block_detail
from bitnexus.node.cli.errors import ExitCode
from bitnexus.node.client.ledger import LedgerClient, LedgerClientError
from bitnexus.node.config import CHAIN_FOLDER
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import StorageError, StoreMissingError
from bitnexus.storage.postgres.checkpoint import CheckpointClusterError, CheckpointStore
from bitnexus.storage.postgres.compare import SavedBlocks, compare
from bitnexus.storage.postgres.schema import CheckpointError

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterator, Sequence

    from bitnexus.cluster.chaos.fault_context import FaultContext
    from bitnexus.cluster.chaos.journal import Journal
    from bitnexus.node.api.shapes import BlockDetail, BlockSummary

PROVER: Final = 900_000
"""The number of the client that asks for proofs at the end."""
FIRST_LISTENER: Final = 910_000
"""The numbers of the clients that follow each node's stream at the end."""
_LAST_BLOCKS: Final = 20
_PIECE_S: Final = 2.0
_PAUSE_S: Final = 0.1
_LINE_HASHES: Final = 1_000
Told = TypeVar("Told", bound="BlockSummary")

_SOMEBODY: Final = ChainTransaction("", "", "")


async def same_height(context: FaultContext, *, timeout_s: float) -> None:
    """Wait until every node has applied, and PostgreSQL holds, all that is committed."""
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

    await observer.look()  # what was seen before the last client stopped does not count
    until_s = observer.had_s + timeout_s
    async with observer.news:
        await observer.news.wait_for(lambda: height() is not None or observer.had_s > until_s)
    if height() is None:
        heights = {
            name: None if seen is None else seen.applied_index
            for name, seen in observer.latest.items()
        }
        context.journal.breach(f"the nodes did not come to one height: {heights}")


async def follow_streams(context: FaultContext, *, timeout_s: float) -> None:
    """Have each node's stream of events tell the last blocks.

    Of one that falls silent under load nobody could say that it had more to tell.
    """
    caller = Caller(FIRST_LISTENER, context.site, context.journal)
    try:
        async with asyncio.TaskGroup() as group:
            for place, name in enumerate(context.site.names):
                listener = caller.session(FIRST_LISTENER + place)
                group.create_task(_follow(context, listener, name, timeout_s))
    finally:
        await caller.close()


async def _follow(context: FaultContext, caller: Caller, node: str, timeout_s: float) -> None:
    """Write down how far a stream came, also where it told nothing; who refuses owes nothing."""
    observer, journal = context.observer, context.journal
    through = observer.highest_commit
    first = max(0, through - _LAST_BLOCKS + 1)
    start_us, until_s = journal.now_us, observer.had_s + timeout_s
    told, piece = Piece(), Piece()
    while told.last < through and not piece.is_refused and observer.had_s <= until_s:
        following = max(first, told.last + 1)
        piece = await caller.events(node, following, for_s=_PIECE_S, through=through)
        told.blocks += piece.blocks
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
            blocks=tuple(told.blocks),
            through=None if piece.is_refused else through,
        )
    )


async def prove_sample(context: FaultContext) -> None:
    """Have nodes prove, in turn, transactions that they acknowledged; each must be proved by one.

    What the proofs say is for the checker to hold against the chain. After one that nobody proves
    no more are asked for: each could take all nodes' time.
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
                context.journal.breach(f"no node proves {transaction_id}, which was acknowledged")
                return
    finally:
        await caller.close()


def known_commit(context: FaultContext) -> int:
    """The last block known to be committed, by any node's word or disk, or any answer to a client.

    The nodes have stopped: what cannot be opened now is told of when it is read.
    """
    known = [context.observer.highest_commit, context.journal.highest_told]
    for node in context.site.nodes.values():
        with (
            suppress(StorageError),
            closing(ChainStore.open(node.data_dir / CHAIN_FOLDER, readonly=True)) as chain,
        ):
            known.append(chain.hard_state.commit_index)
    return max(known)


def dump_chains(context: FaultContext, through: int, *, is_interrupted: bool) -> dict[str, str]:
    """Write every node's hashes, and one node's blocks; which nodes could not be read, and why.

    Where a person interrupted the run, a node may have lost its chain or have none yet.
    """
    unreadable: dict[str, str] = {}
    longest, last_index = None, -1
    for name, node in sorted(context.site.nodes.items()):
        folder = node.data_dir / CHAIN_FOLDER
        try:
            with closing(ChainStore.open(folder, readonly=True)) as chain:
                # Whole blocks: a header does not show that its transactions are damaged.
                blocks = map(chain.block, range(min(through, chain.last_index) + 1))
                _dump_hashes(context.journal, name, [block.hash.hex() for block in blocks])
                if chain.last_index > last_index:
                    longest, last_index = folder, chain.last_index
        except StorageError as error:
            if not (is_interrupted and isinstance(error, StoreMissingError)):
                context.journal.breach(f"the chain of {name} cannot be read: {error}")
            unreadable[name] = str(error)
    if max(last_index, 0) < through:  # genesis is committed before anybody has a chain
        context.journal.breach(
            f"block {through} was committed, and no chain is longer than {last_index}"
        )
    if longest is not None:
        with closing(ChainStore.open(longest, readonly=True)) as chain:
            for block in map(chain.block, range(min(through, last_index) + 1)):
                _add_block(context, block_detail(block))
    return unreadable


async def dump_postgres(context: FaultContext, through: int) -> None:
    """Compare PostgreSQL with a chain, row by row, and write what came of it."""
    dsn = context.site.dsn
    if dsn is None:
        return
    folder = next(iter(context.site.nodes.values())).data_dir / CHAIN_FOLDER
    journal = context.journal
    try:
        with closing(ChainStore.open(folder, readonly=True)) as chain:
            async with await CheckpointStore.connect(dsn, cluster_id=chain.cluster_id) as store:
                found = await compare(
                    store, SavedBlocks(chain), through=through, on_block=lambda _: None
                )
    except (psycopg.Error, CheckpointError, CheckpointClusterError, StorageError) as error:
        journal.breach(f"PostgreSQL cannot be compared: {error}")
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
    """Write every node's hashes, and the blocks; which nodes did not tell them, and why."""
    through = max(context.observer.highest_commit, context.journal.highest_told)
    terms: dict[int, tuple[str, int]] = {}
    missing: dict[str, str] = {}
    for name, node in context.site.nodes.items():
        try:
            found = await _headers(node.url, through, timeout_s)
        except (TimeoutError, LedgerClientError) as error:
            missing[name] = str(error) or f"for {timeout_s:g} s it told no block"
            context.journal.breach(f"the chain of {name} cannot be read: {missing[name]}")
            continue
        terms = terms or found
        _dump_hashes(context.journal, name, [found[index][0] for index in range(through + 1)])
    if terms:
        try:
            await _dump_served_blocks(context, terms, through, timeout_s)
        except (TimeoutError, LedgerClientError) as error:
            cause = str(error) or f"for {timeout_s:g} s no node told a block"
            raise ClusterError(f"the chain cannot be read: {cause}", ExitCode.FAILED) from error
    return missing


async def _until(
    last: int, blocks: AsyncGenerator[Told, None], timeout_s: float
) -> AsyncGenerator[Told, None]:
    """The blocks up to the last; raises TimeoutError where one does not come in that time.

    The whole may take as long as it likes: others' blocks may be many, and large.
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
    """The blocks with what this run has in them: nothing in those from before it."""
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
            yield _SOMEBODY
            continue
        yield ChainTransaction(
            id=one.id,
            user=one.user_id,
            content=digest(raw_of(one)),
            transfer=transfer_of(one.kind, one.payload),
        )
