"""Checks a node's chain at its start, and repairs as much as the start needs.

The core cannot begin without the tips, the runs of terms, the memberships and every block that is
not known to be committed. Where LMDB's pages are damaged, or a row that all this rests on, the
store is built anew from whatever verifies (`storage.chain.salvage`). What is gone is asked of the
members by its hash, and of PostgreSQL; meanwhile this node takes no part, votes for nobody, and
serves what it has to others who are in the same plight. What nobody has stays, unless another block
has been committed in its place (`blocks`, `headers`). Its durable state is recovered, or it
never votes again. Relies on the transport; old damage is left to the running node.
"""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import structlog

from bitnexus.consensus.block import MAX_BLOCK_TRANSACTIONS, InvalidBlockError
from bitnexus.consensus.membership.members import genesis_block
from bitnexus.consensus.messages import (
    BlocksReply,
    InvalidMessageError,
    RepairRequest,
    decode_message,
    encode_message,
)
from bitnexus.node.aio.futures import cancelled
from bitnexus.node.bootstrap import lost_chain, open_chain
from bitnexus.node.index.process_handle import IndexDiskFailedError, IndexerFailedError
from bitnexus.node.member.block_repair import BlockRepair, LookAgain
from bitnexus.node.member.channel import Channel
from bitnexus.node.member.peer_discovery import find_members, former_places
from bitnexus.node.member.replica import PIPELINE_BLOCKS, RECENT_TRANSACTIONS
from bitnexus.node.outcomes import NodeFailedError
from bitnexus.node.peers.transport import Transport
from bitnexus.node.startup_repair.blocks import DamagedBlocks, is_readable
from bitnexus.node.startup_repair.headers import DamagedHeaders
from bitnexus.storage.chain.salvage import (
    Salvage,
    check_pages,
    finish_rebuild,
    known_membership,
)
from bitnexus.storage.errors import (
    DamagedBlockError,
    DamagedStoreError,
    IndexMistakenError,
    IndexUnusableError,
    StorageFailedError,
    StoreMissingError,
)
from bitnexus.storage.index.store import INDEXED_BYTES, remove_index
from bitnexus.storage.lmdb.environment import has_environment, is_damage, verify_pages
from bitnexus.storage.lmdb.free_space import check_free

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable
    from pathlib import Path

    from bitnexus.consensus.block import Block
    from bitnexus.consensus.messages import MemberId
    from bitnexus.node.bootstrap import Bootstrap
    from bitnexus.node.config import NodeConfig
    from bitnexus.node.index.process_handle import Indexer
    from bitnexus.storage.chain.salvage import KnownMembership
    from bitnexus.storage.chain.store import ChainStore

SUSPECT_FILE: Final = "chain.suspect"
"""A node that has met damaged pages leaves it behind: the next start looks at all of them."""
CHECKED_BYTES: Final = 256 << 20
"""Up to so large a file is looked at as a whole at each start, in a third of a second."""
HELD_TRANSACTIONS: Final = RECENT_TRANSACTIONS + PIPELINE_BLOCKS * MAX_BLOCK_TRANSACTIONS
"""What a running node may hold in memory that is not indexed; it must be able to start again."""
HEADERS_AT_ONCE: Final = 1_000
"""Read in one turn of the loop, some 10 ms."""
TURN_S: Final = 0.05
TOLD_S: Final = 10.0
ARCHIVE_S: Final = 5.0
"""How often what is missed is said, and asked of PostgreSQL."""
COMPARE_S: Final = 1.0
"""How often others are asked what they have committed where a block is missed."""
ADVICE: Final = (
    "start the members that are down; a block that was never sent to them gives way once the "
    "others have recorded something in its place; where none of them answers, stop this node, tell "
    "it of them by `bitnexus node rejoin`, and start it again"
)
"""A damaged block may be the one that says who they are, or which incarnation they are of."""
ADVICE_ALONE: Final = (
    "this chain names no other member: where there is one, stop this node, tell it of that by "
    "`bitnexus node rejoin`, and start it again; where there is none, stop it, copy identity.key, "
    "node.toml and genesis.json into a new folder, and see `bitnexus node recover --unsafe "
    "--data-dir` that folder `--from-backup`"
)
"""Nobody can be started who would have the block."""
_NO_END: Final = 1 << 62
_log = structlog.get_logger("healing")


async def open_repaired(
    config: NodeConfig, bootstrap: Bootstrap, is_stopped: Callable[[], bool]
) -> ChainStore:
    """Open the chain; repair it first where that is needed, however long the others take to help.

    Raises:
        NodeFailedError: it waited for others, and `is_stopped` became true.
        LostChainError: it is gone, or this member's durable state is.
        StorageError: it cannot be opened, for another reason than damage.
    """
    chain = await _open_sound(config, bootstrap, is_stopped)
    try:
        await heal_blocks(config, bootstrap, chain, _needed(chain), is_stopped)
        chain.check_head()  # of which a damaged block may have told nothing when it was opened
    except BaseException:
        chain.close()
        raise
    return chain


async def index_repaired(
    indexer: Indexer,
    chain: ChainStore,
    take_damage: Callable[[], set[int]],
    config: NodeConfig,
    bootstrap: Bootstrap,
    is_stopped: Callable[[], bool],
) -> None:
    """Have the index answer for all that is known to be committed, and repair what it cannot read.

    Raises:
        NodeFailedError: as `open_repaired`.
        NoSpaceError: it has no room, and lacks more than can be answered from memory.
        IndexerFailedError: it cannot, for another reason.
    """
    while True:
        try:
            await _unless_stopped(_catch_up(indexer, chain, config), is_stopped)
        except NodeFailedError:
            await indexer.close(timeout_s=0)  # what is durable stays, and the next start goes on
            raise
        except IndexerFailedError:
            damaged = take_damage()
            if not damaged:
                raise
            await heal_blocks(config, bootstrap, chain, damaged, is_stopped)
        else:
            return


async def _catch_up(indexer: Indexer, chain: ChainStore, config: NodeConfig) -> None:
    """Have the index reach what is committed, or so far that memory can answer for the rest."""
    commit_index = chain.hard_state.commit_index
    while True:
        await indexer.catch_up(commit_index)
        missing = await _count_transactions(chain, indexer.applied_index + 1, commit_index)
        if missing <= HELD_TRANSACTIONS or not indexer.is_full:
            return
        purpose = f"to index {missing} transactions, too many to be answered from memory"
        needed_bytes = missing * INDEXED_BYTES + config.index_reserve_bytes
        check_free(config.index_dir, needed_bytes, directory=config.index_dir, purpose=purpose)
        # Somebody has made room since: the index goes on.


async def _count_transactions(chain: ChainStore, first: int, last: int) -> int:
    """How many these blocks have, but for those whose headers the running node will repair."""
    count = 0
    for index in range(first, last + 1):
        with suppress(DamagedBlockError):
            count += chain.header(index).header.transaction_count
        if index % HEADERS_AT_ONCE == 0:
            await asyncio.sleep(0)
    return count


async def _unless_stopped(work: Coroutine[Any, Any, None], is_stopped: Callable[[], bool]) -> None:
    """Wait for some work; raises NodeFailedError, and ends it, once `is_stopped` is true."""
    task = asyncio.create_task(work)
    try:
        while not task.done():
            if is_stopped():
                raise NodeFailedError("the node was stopped while it started")
            await asyncio.wait({task}, timeout=TURN_S)
        task.result()
    finally:
        await cancelled(task)


def prepare_restart(config: NodeConfig, error: BaseException) -> bool:
    """Whether a new start repairs what has ended the node; what it must know is left behind."""
    match error:
        case IndexMistakenError() | IndexUnusableError():
            remove_index(config.index_dir)
        case DamagedStoreError() if error.path == config.index_dir:
            remove_index(config.index_dir)
        case StoreMissingError() if error.path == config.index_dir:
            pass  # its process has found it damaged and removed it, while this one was to open it
        case IndexDiskFailedError():
            return False  # what failed to be written is not tried again
        case DamagedStoreError() | DamagedBlockError() | IndexerFailedError():
            (config.data_dir / SUSPECT_FILE).touch()
        case StorageFailedError() if is_damage(error.cause):
            (config.data_dir / SUSPECT_FILE).touch()
        case _:
            return False
    return True


async def check_index(config: NodeConfig, *, is_suspect: bool) -> None:
    """Delete an index whose pages are damaged: it is made anew from the chain."""
    path = config.index_dir
    if not has_environment(path) or not (is_suspect or _is_small(path)):
        return
    try:
        await asyncio.to_thread(verify_pages, path)
    except DamagedStoreError as error:
        _log.error("index_damaged", error=str(error))
        remove_index(path)


def _is_small(path: Path) -> bool:
    file = path / "data.mdb"
    return file.exists() and file.stat().st_size <= CHECKED_BYTES


async def _open_sound(
    config: NodeConfig, bootstrap: Bootstrap, is_stopped: Callable[[], bool]
) -> ChainStore:
    """Open the store, or build it anew; what the core rests on beside blocks is proven."""
    genesis = genesis_block(bootstrap.genesis)
    path, suspect = config.chain_dir, config.data_dir / SUSPECT_FILE
    finish_rebuild(path)
    if not has_environment(path):
        return open_chain(config, genesis)
    await check_index(config, is_suspect=suspect.exists())
    try:
        everything = _is_small(path) or suspect.exists()
        await asyncio.to_thread(check_pages, path, everything=everything)
        chain = _open_proven(config, genesis)
    except (DamagedStoreError, DamagedBlockError) as error:
        _log.error("chain_damaged", error=str(error))
        await _rebuild(config, bootstrap, genesis, is_stopped)
        chain = _open_rebuilt(config, genesis)
    suspect.unlink(missing_ok=True)
    return chain


def _open_rebuilt(config: NodeConfig, genesis: Block) -> ChainStore:
    """Open a store that ends where the last write is said to have ended it."""
    try:
        return _open_proven(config, genesis)
    except DamagedBlockError as error:
        # No member has made that end, so nobody knows this one's durable state.
        raise lost_chain(config, f"the chain is damaged ({error})") from error


def _open_proven(config: NodeConfig, genesis: Block) -> ChainStore:
    """Open it, and read what the core will: raises DamagedStoreError or DamagedBlockError."""
    chain = open_chain(config, genesis)
    try:
        chain.term_starts()
        chain.tip(chain.hard_state.commit_index)
        chain.header(0)
    except (DamagedStoreError, DamagedBlockError):
        chain.close()
        raise
    return chain


async def _rebuild(
    config: NodeConfig, bootstrap: Bootstrap, genesis: Block, is_stopped: Callable[[], bool]
) -> None:
    """Salvage what is left, fetch the headers that are not, and put the store together."""
    try:
        salvage = await asyncio.to_thread(Salvage, config.chain_dir, genesis)
    except DamagedStoreError as error:  # DurableStateLostError, or hardly a page is left
        raise lost_chain(config, f"the chain is damaged ({error.what})") from error
    headers = DamagedHeaders(salvage, genesis)
    if headers.wanted():
        await _Asking(config, bootstrap, salvage.known_membership(), headers).run(is_stopped)
        salvage = headers.salvage
    lost = await asyncio.to_thread(
        salvage.rebuild, map_bytes=config.map_bytes, reserve_bytes=config.reserve_bytes
    )
    _log.warning("chain_rebuilt", blocks=salvage.marker.last_index + 1, bodies_missing=lost)


async def heal_blocks(
    config: NodeConfig,
    bootstrap: Bootstrap,
    chain: ChainStore,
    indexes: Iterable[int],
    is_stopped: Callable[[], bool],
) -> None:
    """Put back those of these blocks that are damaged, before the node takes part."""
    genesis = genesis_block(bootstrap.genesis)
    if not is_readable(chain, 0):
        chain.repair(genesis)
    damaged = DamagedBlocks(chain, indexes)
    if not damaged.indexes:
        return
    _log.error("blocks_damaged", blocks=damaged.indexes)
    changes = chain.change_indexes()
    known = [chain.block(index) for index in changes if is_readable(chain, index)]
    place = known_membership(genesis, known, changes, chain.hard_state.commit_index)
    place = place._replace(incarnations=_incarnations(chain))
    await _Asking(config, bootstrap, place, damaged).run(is_stopped)


def _needed(chain: ChainStore) -> list[int]:
    open_tail = range(chain.hard_state.commit_index + 1, chain.last_index + 1)
    return [0, *chain.change_indexes(), *open_tail]


def _incarnations(chain: ChainStore) -> tuple[bytes, ...]:
    """Those of the cluster, the oldest first, also where the block that began one is damaged.

    Of all blocks that change the members, RECOVER alone begins a term: any other one is made after
    a commit in its term.
    """
    starts = {first for first, _ in chain.term_starts()}
    begun = [chain.expected_hash(index) for index in chain.change_indexes() if index in starts]
    return (chain.cluster_id, *(one for one in begun if one is not None))


class _Asking:
    """This node's peer socket while it does not take part: it asks for blocks and serves them."""

    def __init__(
        self,
        config: NodeConfig,
        bootstrap: Bootstrap,
        place: KnownMembership,
        damaged: DamagedBlocks | DamagedHeaders,
    ) -> None:
        """`place` is what this node's own chain still knows."""
        bootstrap = bootstrap.without_old_invitation(place.incarnations)
        members = find_members(place, bootstrap.seeds, bootstrap.seeds_index)
        members.pop(bootstrap.identity.public_key, None)
        self._config = config
        self._damaged = damaged
        self._replies: dict[MemberId, BlocksReply] = {}
        self._others_committed = 0
        self._peers = {key: member.peer for key, member in members.items()}
        self._former_places = former_places(place.roster, members)
        self._wanted: dict[int, bytes] = {}
        self._block_repair = BlockRepair(
            expected_hash=self._wanted.get,
            held=lambda _index: None,
            random=random.Random(secrets.randbits(64)),  # noqa: S311 - whom to ask is no secret
        )
        self._news = asyncio.Event()
        self._failure: BaseException | None = None
        self._told_s = self._archive_s = self._compared_s = time.monotonic()
        self._transport = Transport(
            identity=bootstrap.identity,
            cluster_id=bootstrap.incarnation(place.incarnations),
            bind=config.peer_bind or bootstrap.member(place).peer,
            on_message=self._receive,
            on_disconnect=lambda _peer: None,
            on_connect=lambda _peer: None,
            on_failure=self._fail,
        )

    async def run(self, is_stopped: Callable[[], bool]) -> None:
        """Return once nothing damaged is wanted any more.

        Raises:
            NodeFailedError: `is_stopped` became true.
        """
        self._transport.set_peers(self._peers, self._former_places)
        await self._transport.start()
        try:
            while self._wants(self._damaged.wanted()):
                if is_stopped():
                    raise NodeFailedError("the node was stopped while it started")
                self._ask()
                await self._wait()
                if self._failure is not None:
                    raise self._failure
                self._put_back()
                self._compare()
                await self._go_further()
        finally:
            await self._transport.close()

    def _wants(self, wanted: dict[int, bytes]) -> bool:
        for index in self._wanted.keys() - wanted.keys():
            self._block_repair.written(index, is_repaired=False)  # it may have given way
        self._wanted.clear()
        self._wanted.update(wanted)
        return bool(wanted)

    def _put_back(self) -> None:
        for repair in self._block_repair.take_repairs():
            if isinstance(repair, LookAgain):
                self._look_again(repair.index)
            else:
                self._damaged.put(repair)
                self._block_repair.written(repair.index, is_repaired=True)

    def _compare(self) -> None:
        """What nobody has may have lost its election: others tell what they have committed."""
        for reply in self._replies.values():
            self._others_committed = max(self._others_committed, reply.commit_index)
            self._damaged.compare(reply)
        self._replies.clear()
        question = self._damaged.question(self._block_repair.missed)
        if question is not None and time.monotonic() > self._compared_s + COMPARE_S:
            self._compared_s = time.monotonic()
            for peer in self._peers:
                self._transport.send(peer, Channel.CONTROL, encode_message(question))

    async def _go_further(self) -> None:
        """Where the members have not got it, a person must know, and PostgreSQL may help."""
        now_s = time.monotonic()
        if now_s > self._told_s + TOLD_S:
            self._told_s = now_s
            _log.error(
                "waits_for_blocks",
                blocks=self._block_repair.damaged,
                others_committed=self._others_committed,
                advice=ADVICE if self._peers else ADVICE_ALONE,
            )
        dsn = self._config.postgres_dsn
        if dsn is not None and self._block_repair.missed and now_s > self._archive_s + ARCHIVE_S:
            from bitnexus.node.startup_repair.from_postgres import read_archive  # noqa: PLC0415 - see there

            await read_archive(dsn, self._block_repair.missed, self._block_repair.offer)
            self._archive_s = time.monotonic()

    def _ask(self) -> None:
        for index in self._wanted:
            self._block_repair.note(index, "needed for the start")
        now_us = time.monotonic_ns() // 1_000
        requests = self._block_repair.go_on(now_us, self._peers.keys(), last_index=_NO_END)
        for target, request in requests:
            self._transport.send(target, Channel.CONTROL, encode_message(request))

    def _look_again(self, index: int) -> None:
        """What the disk did not give may be there by now."""
        expected = self._wanted.get(index)
        block = None if expected is None else self._own(index, expected)
        if block is not None:
            self._block_repair.offer(block)

    async def _wait(self) -> None:
        self._news.clear()
        try:
            await asyncio.wait_for(self._news.wait(), TURN_S)
        except TimeoutError:
            return

    def _receive(self, source: MemberId, raw: bytes) -> None:
        """Everything but questions for blocks and their answers is for a node that takes part."""
        try:
            message = decode_message(raw)
        except InvalidMessageError:
            return
        if isinstance(message, RepairRequest):
            self._answer(source, message)
        elif isinstance(message, BlocksReply):
            self._block_repair.arrived(source, message)
            self._replies[source] = message
            self._news.set()

    def _answer(self, source: MemberId, request: RepairRequest) -> None:
        block = self._own(request.index, request.hash)
        found = () if block is None else (block.encode(),)
        reply = BlocksReply(0, request.index, 0, found)
        self._transport.send(source, Channel.BULK, encode_message(reply))

    def _own(self, index: int, expected: bytes) -> Block | None:
        """The block of that hash, where this node has it."""
        try:
            return self._damaged.serve(index, expected)
        except (DamagedBlockError, DamagedStoreError, InvalidBlockError):
            return None

    def _fail(self, error: BaseException) -> None:
        self._failure = error
        self._news.set()
