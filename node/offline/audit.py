"""Does a chain hold? Every block walked from genesis, every rule computed anew.

Trusts nothing that is stored beside the blocks: hashes, roots, the history, signatures and the
uniqueness of ids all come from the bytes themselves, and who may have sealed a block from the
members that genesis names and from the changes that the blocks before it made to them.
`ChainAuditor` checks block after block wherever they come from, `audit_store` walks a store and
compares what the store has derived. Relies on the rules of `consensus`, and on a temporary folder
for the ids.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

import msgspec

from bitnexus.consensus.block import (
    Block,
    Header,
    InvalidBlockError,
    InvalidTransactionError,
    Rule,
    Tip,
    block_from_parts,
    check_content,
    check_links,
    check_signature,
    check_transaction,
    encode_transaction,
    tip_after,
    transaction_ids,
)
from bitnexus.consensus.fast_codec import are_plain
from bitnexus.consensus.membership.changes import ChangeKind, recorded_change
from bitnexus.consensus.membership.history import Roster
from bitnexus.consensus.membership.members import GENESIS_KIND, Genesis, genesis_block
from bitnexus.storage.errors import (
    BlockNotFoundError,
    DamagedBlockError,
    IndexMistakenError,
    StorageError,
)
from bitnexus.storage.sorted_runs.temporary import TemporaryTable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from concurrent.futures import Future

    from bitnexus.node.api.shapes import BlockDetail
    from bitnexus.storage.chain.contract import Chain
    from bitnexus.storage.index.store import IndexStore

SLICE_TRANSACTIONS: Final = 256
"""Checked at once: one that is not plain sends so many the long way."""
_READ_BLOCKS: Final = 64
_READ_BYTES: Final = 4 << 20
"""Read and compared at once: small blocks one by one would take seven times as long."""
IN_MEMORY: Final = 500_000


@dataclass(frozen=True, slots=True)
class Finding:
    """The first thing that is wrong, and the index of the block where it shows."""

    index: int
    what: str

    def __str__(self) -> str:
        return f"block {self.index}: {self.what}"


_Examined = tuple[Block | Finding, str | None]
"""A block and what is wrong with it alone, or what is found in its place."""


@dataclass(frozen=True, slots=True)
class MemberChange:
    """A lawful change of the membership, as the block at `index` records it."""

    index: int
    kind: ChangeKind
    member: str
    members: tuple[str, ...]
    """Who is a member from there on, by name; learners say so."""
    timestamp_us: int


@dataclass(frozen=True, slots=True)
class Step:
    """One block walked. A finding ends the walk; a step without one is a block that holds."""

    index: int
    transactions: int
    finding: Finding | None = None
    change: MemberChange | None = None


class ChainAuditor:
    """Checks the blocks of one chain in their order, from genesis on.

    Remembers every id it has seen, by `SeenIds`.
    """

    def __init__(self, genesis: Genesis | None = None) -> None:
        """Trust `genesis` if it is given, else the genesis that block 0 holds."""
        self.tip: Tip | None = None
        self.transactions = 0
        """Of the blocks that hold."""
        self.term_starts: list[tuple[int, int]] = []
        self.changes: list[MemberChange] = []
        self._expected = None if genesis is None else genesis_block(genesis)
        self._cluster_id = b""
        self._roster: Roster | None = None
        self._seen = SeenIds()

    @property
    def next_index(self) -> int:
        """The index of the block to be checked next."""
        return 0 if self.tip is None else self.tip.index + 1

    def change_at(self, index: int) -> MemberChange | None:
        """The change that the block checked last has made, if that is the one at `index`."""
        is_there = bool(self.changes) and self.changes[-1].index == index
        return self.changes[-1] if is_there else None

    def check(self, block: Block) -> Finding | None:
        """Check the next block. After a finding the auditor is of no further use.

        Raises StorageError where a long chain's ids find no room in the temporary folder.
        """
        return self.check_next(block, _broken_rule(check_content, block) or _fault_alone(block))

    def check_next(self, block: Block, fault: str | None) -> Finding | None:
        """As `check`, of a block whose content was checked and in which `fault` was found alone."""
        index = self.next_index
        try:
            if self.tip is None:
                self._begin(block)
            else:
                self._check_links(self.tip, block)
            if fault is not None:
                return Finding(index, fault)
            if self.tip is not None:
                self._members().verify(block)
        except InvalidBlockError as error:
            return Finding(index, str(error))
        tip = tip_after(self.tip, block)
        ids = transaction_ids(block.transactions)
        known = self._seen.first_known(ids)
        if known is not None:
            what = f"id: {ids[known].hex()} is in the chain already"
            return Finding(index, f"transaction {known}: {what}")
        if self.tip is None or self.tip.term != tip.term:
            self.term_starts.append((index, tip.term))
        self.tip = tip
        self.transactions += len(block.transactions)
        self._note_change(block)
        return None

    def _begin(self, block: Block) -> None:
        roster = Roster(block)
        if self._expected is not None and block.hash != self._expected.hash:
            detail = f"{block.hash.hex()}, not {self._expected.hash.hex()} of the genesis given"
            raise InvalidBlockError(Rule.CLUSTER, detail)
        self._cluster_id = block.hash
        self._roster = roster

    def _check_links(self, tip: Tip, block: Block) -> None:
        sealers = self._members().electors(tip.index + 1)
        check_links(tip, block, cluster_id=self._cluster_id, sealers=sealers)

    def _members(self) -> Roster:
        assert self._roster is not None, "block 0 says who the first members are"
        return self._roster

    def _note_change(self, block: Block) -> None:
        if not self._members().append(block):
            return
        change = recorded_change(block).change
        latest = self._members().latest
        self.changes.append(
            MemberChange(
                index=block.index,
                kind=change.kind,
                member=change.member.name,
                members=tuple(
                    f"{one.name} (learner)" if one.public_key in latest.learners else one.name
                    for one in latest.members
                ),
                timestamp_us=block.timestamp_us,
            )
        )


def _broken_rule(check: Callable[[Block], None], block: Block) -> str | None:
    """Which rule a block breaks by itself; genesis is compared as a whole instead."""
    try:
        if block.index > 0:
            check(block)
    except InvalidBlockError as error:
        return str(error)
    return None


def _fault_alone(block: Block) -> str | None:
    """What is wrong with a block's signature or transactions, whatever came before it."""
    return _broken_rule(check_signature, block) or _transactions_fault(block)


def _transactions_fault(block: Block) -> str | None:
    """What is wrong with the first transaction at fault.

    Most are told to be lawful by the slice: a walk takes a third to an eighth of the time so.
    """
    for start in range(0, len(block.transactions), SLICE_TRANSACTIONS):
        part = block.transactions[start : start + SLICE_TRANSACTIONS]
        if are_plain(part):
            continue
        for position, raw in enumerate(part, start):
            what = _transaction_fault(raw, block.index)
            if what is not None:
                return f"transaction {position}: {what}"
    return None


def _transaction_fault(raw: bytes, index: int) -> str | None:
    try:
        transaction = check_transaction(raw)
    except InvalidTransactionError as error:
        return str(error)
    if index > 0 and transaction.kind == GENESIS_KIND:
        return f"kind: {transaction.kind} stands in block 0 alone"
    return None


def audit_store(
    chain: Chain, *, genesis: Genesis | None = None, auditor: ChainAuditor | None = None
) -> Iterator[Step]:
    """Walk a chain store, of a stopped or of a running node, and compare what it has derived.

    Ends with the first finding. The walk goes to the block that is last when it begins. Blocks
    that are not committed may be replaced by a new leader meanwhile: such a tail is left out.
    To check further blocks afterwards, pass a new `auditor` instead of `genesis`.

    Raises:
        StorageError: the store as a whole cannot be read.
    """
    auditor = auditor or ChainAuditor(genesis)
    commit_index = chain.hard_state.commit_index
    last_index = chain.last_index
    for index, (read, fault) in enumerate(_read(chain, commit_index, last_index)):
        parent = auditor.tip
        if isinstance(read, Block):
            finding, count = auditor.check_next(read, fault), len(read.transactions)
        else:
            finding, count = read, 0
        if finding is not None and _was_replaced(chain, commit_index, parent, index):
            return
        yield Step(index, count, finding, auditor.change_at(index))
        if finding is not None:
            return
    finding = _compare_derived(chain, auditor)
    if finding is not None and not _was_replaced(chain, commit_index, auditor.tip, last_index):
        yield Step(finding.index, 0, finding)


def _read(chain: Chain, commit_index: int, last_index: int) -> Iterator[_Examined]:
    """Read and examine the blocks in their order.

    What is committed two threads read and examine ahead, while the blocks before it are compared
    with each other: who waits for the disk, hashes or checks a signature leaves the interpreter to
    the others. What may be replaced is read in its turn.
    """
    following, committed = 0, min(commit_index, last_index)
    with ThreadPoolExecutor(2, "audit") as pool:
        read = pool.submit(_read_committed, chain, following, committed)
        examined: Future[list[_Examined]] | None = None
        while following <= committed:
            try:
                blocks = read.result()
            except StorageError:
                # A fault in a block before it is to be told first.
                yield from () if examined is None else examined.result()
                raise
            following += len(blocks)
            read = pool.submit(_read_committed, chain, following, committed)
            ready, examined = examined, pool.submit(_examine, blocks)
            if ready is not None:
                yield from ready.result()
        if examined is not None:
            yield from examined.result()
    for index in range(following, last_index + 1):
        yield from _examine([_read_one(chain, index)])


def _examine(blocks: Sequence[Block | Finding]) -> list[_Examined]:
    """Look at each block alone; the chain has checked its content."""
    return [(one, _fault_alone(one) if isinstance(one, Block) else None) for one in blocks]


def _read_committed(chain: Chain, first: int, last_index: int) -> Sequence[Block | Finding]:
    """Read the next blocks; the first alone where one of them cannot be read."""
    if first > last_index:
        return ()
    count = min(_READ_BLOCKS, last_index + 1 - first)
    with suppress(StorageError):
        if blocks := chain.blocks(first, max_blocks=count, max_bytes=_READ_BYTES):
            return blocks
    return (_read_one(chain, first),)


def _read_one(chain: Chain, index: int) -> Block | Finding:
    try:
        return chain.block(index)
    except DamagedBlockError as error:
        return Finding(index, error.what)
    except BlockNotFoundError:
        return Finding(index, "is missing from the store")


def audit_index(chain: Chain, index: IndexStore) -> Iterator[Step]:
    """Compare the look-up of ids and users with the chain that it is derived from.

    Walk the chain with `audit_store` first: this trusts it. Ends with the first finding.

    Raises:
        StorageError: the chain or the index cannot be read.
    """
    last_index = index.applied_index
    if last_index > chain.last_index:
        what = f"the index is applied beyond the chain, up to {last_index}"
        yield Step(chain.last_index, 0, Finding(chain.last_index, what))
        return
    following = 0
    while following <= last_index:
        count = min(_READ_BLOCKS, last_index + 1 - following)
        blocks = chain.blocks(following, max_blocks=count, max_bytes=_READ_BYTES)
        assert blocks, f"block {following} is indexed, and not in the chain"
        following += len(blocks)
        is_sound = _mistake(index, blocks) is None
        for block in blocks:
            mistake = None if is_sound else _mistake(index, (block,))
            finding = None if mistake is None else Finding(block.index, mistake)
            yield Step(block.index, len(block.transactions), finding)
            if finding is not None:
                return


def _mistake(index: IndexStore, blocks: Sequence[Block]) -> str | None:
    """What is wrong with the rows of these blocks, if anything is."""
    try:
        index.check(blocks)
    except IndexMistakenError as error:
        return error.what
    return None


def rebuild_block(detail: BlockDetail) -> Block:
    """The block that a node's JSON tells of, encoded anew from its fields.

    The caller compares its hash with the one in the JSON (`check_told_block`) and checks it as any
    other block: neither the node nor JSON is trusted.

    Raises:
        InvalidBlockError: the fields make no block.
    """
    try:
        transactions = [
            encode_transaction(
                transaction_id=UUID(told.id).bytes,
                user_id=told.user_id,
                kind=told.kind,
                payload=told.payload,
            )
            for told in detail.transactions
        ]
        fields: dict[str, Any] = {name: getattr(detail, name) for name in Header.__struct_fields__}
        for name, value in fields.items():
            if isinstance(value, str):
                fields[name] = bytes.fromhex(value)
        # As a block from anywhere, not as one of our own: nothing about it is known to be true.
        return block_from_parts(
            msgspec.msgpack.encode(Header(**fields)),
            bytes.fromhex(detail.signature),
            msgspec.msgpack.encode(transactions),
        )
    except (ValueError, OverflowError) as error:
        if isinstance(error, InvalidBlockError):
            raise
        raise InvalidBlockError(Rule.ENCODING, str(error)) from error


def check_told_block(auditor: ChainAuditor, detail: BlockDetail) -> Finding | None:
    """Check the next block as a node's JSON tells it."""
    index = auditor.next_index
    try:
        block = rebuild_block(detail)
    except InvalidBlockError as error:
        return Finding(index, f"{error.rule}: {error.detail}")
    if block.hash.hex() != detail.hash:
        return Finding(index, f"hash: the node tells {detail.hash}, its fields {block.hash.hex()}")
    return auditor.check(block)


def _was_replaced(chain: Chain, commit_index: int, good: Tip | None, index: int) -> bool:
    """Whether a new leader's log took the place of the tail since `commit_index` was read.

    Then the block last found `good` is gone, or the chain ends before `index`. What has been
    committed meanwhile says nothing of the blocks that were walked.
    """
    if commit_index < index and chain.last_index < index:
        return True
    if good is None or good.index <= commit_index:
        return False
    try:
        return chain.header(good.index).hash != good.hash
    except BlockNotFoundError:
        return True
    except StorageError:
        return False


def _compare_derived(chain: Chain, auditor: ChainAuditor) -> Finding | None:
    """Compare the history nodes, the terms and the hard state with the blocks just walked.

    A running node may have gone on since: what is derived from later blocks is left out.
    """
    tip = auditor.tip
    if tip is None:
        return Finding(0, "the store has no block at all")
    if chain.hard_state.term < tip.term:
        return Finding(tip.index, f"term: the node is in {chain.hard_state.term}, behind its block")
    try:
        stored = chain.tip(tip.index)
    except DamagedBlockError as error:
        return Finding(error.index, error.what)
    except BlockNotFoundError:
        return Finding(tip.index, "is missing from the store")
    if stored.history.root() != tip.history.root():
        return Finding(tip.index, "history: the stored tree is not that of the blocks")
    if [start for start in chain.term_starts() if start[0] <= tip.index] != auditor.term_starts:
        return Finding(tip.index, "terms: where they start is not what the blocks say")
    return _compare_changes(chain, auditor, tip.index)


def _compare_changes(chain: Chain, auditor: ChainAuditor, last_index: int) -> Finding | None:
    """Compare the store's list of the blocks that change the members: a start reads only those."""
    walked = {change.index for change in auditor.changes}
    stored = {index for index in chain.change_indexes() if index <= last_index}
    if walked == stored:
        return None
    index = min(walked ^ stored)
    if index in walked:
        return Finding(index, "membership: the store's list of changes lacks this block")
    return Finding(index, "membership: the store lists this block as a change, and it is none")


class SeenIds:
    """Ids that were met. For one thread."""

    def __init__(self, *, in_memory: int = IN_MEMORY) -> None:
        """Nothing is on disk before there are more than `in_memory`."""
        self._in_memory = in_memory
        self._latest: set[bytes] = set()
        self._stored: TemporaryTable | None = None

    def first_known(self, ids: Sequence[bytes]) -> int | None:
        """Add ids; the position of the first that is known already, or is there twice.

        Raises StorageError where the temporary folder cannot be used.
        """
        stored = self._stored.known(ids) if self._stored is not None else set()
        fresh = set(ids)
        if stored or len(fresh) < len(ids) or not self._latest.isdisjoint(fresh):
            for position, one in enumerate(ids):
                if one in self._latest or one in stored:
                    return position
                self._latest.add(one)
        self._latest |= fresh
        if len(self._latest) >= self._in_memory:
            self._stored = self._stored or TemporaryTable(unique=True)
            self._stored.add(tuple(self._latest), [range(len(self._latest))])
            self._latest = set()
        return None
