"""An in-memory single-node ledger for tests of the HTTP API and the client.

Each submit call seals real blocks. Tests can inject refusals, delays and failures.
"""

import asyncio
import random
from types import SimpleNamespace

from nacl.signing import SigningKey

from bitnexus.consensus.block import (
    MAX_BLOCK_TRANSACTIONS,
    Sealer,
    decode_transaction,
    tip_after,
    transaction_id,
)
from bitnexus.consensus.membership.changes import Membership
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block
from bitnexus.node.books.account_reads import AccountReader
from bitnexus.node.config import NodeConfig
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.peers.history_probe import ClusterHistory
from bitnexus.node.proofs.make import ProofBuilder
from bitnexus.node.protocol.outcomes import (
    Accepted,
    BehindError,
    ChainFormatError,
    ClusterStatus,
    HistoryPart,
    HistoryRow,
    MemberStatus,
    NodeReceipt,
    NoLeaderError,
    ReceiptStatus,
    Refusal,
    RefusalReason,
    TransactionState,
    Wait,
)
from bitnexus.node.runtime.monitors.routing import RoutingView
from bitnexus.node.runtime.parts.servers import Servers
from bitnexus.node.runtime.token_registry import TokenState
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError
from bitnexus.storage.index.recent import Place
from tests.node.fake_administration import FakeAdministration
from tests.node.fake_chain import FakeChain

START_US = 1_700_000_000_000_000
FIRST, SECOND, RIVAL = (bytes([number]) * 32 for number in (1, 2, 3))


def _is_between(wanted, before, place):
    """Return whether `place` comes after `before` in the requested order."""
    return place < before if wanted.newest_first else place > before


class _NoAccounts:
    """The queries of a chain without accounts."""

    def users(self, *_, **__):
        return []

    listed = users

    async def receipt(self, _):
        return None

    async def block(self, _):
        return SimpleNamespace(transactions=(), size_bytes=0, timestamp_us=0)

    async def scan(self, indexes, _):
        yield indexes.start, await self.block(indexes.start)


class FakeNode:
    """The part of `Node` that the HTTP API uses, without disk, peers or consensus."""

    def __init__(self, cluster="test"):
        key = SigningKey(bytes(32))
        self.member = Member(
            name="node1",
            public_key=bytes(key.verify_key),
            peer="127.0.0.1:7001",
            http="127.0.0.1:8001",
        )
        genesis = genesis_block(Genesis(cluster, START_US, (self.member,)))
        self.administration = FakeAdministration(self)
        self.membership = Membership((self.member,))
        self.name = "node1"
        self.config = NodeConfig(data_dir="", name=self.name, http_port=0)
        self.catching_up_to = None
        self._sealer = Sealer(key, genesis.hash, random.Random(1))
        self.applied_blocks = FakeChain(self)
        self.proving = ProofBuilder(
            self.applied_blocks,
            cluster_id=genesis.hash,
            signing_key=key,
        )
        self.cluster_id = self.incarnation = genesis.hash
        self.recoveries = ()
        """The incarnations between the first and the current one."""
        self.blocks = [genesis]
        self._tip = tip_after(None, genesis)
        self._receipts = {}
        self.pending = set()
        self.submits = []
        self.calls = {}
        self.abandoned = []
        self.at_hand = True
        """Whether receipts are available without a disk read."""
        self.refusals = {}
        """Injected refusals by user id."""
        self.fault = None
        self.gate = None
        self.leader = "node1"
        self.leader_since_s = 0.0
        view = RoutingView("node1", ("node1",))
        self.routing = SimpleNamespace(view=view, count_read=lambda: None)
        self.searched = 100
        self.damaged = set()
        self.alarms = self.active_alarms = ()
        self.checkpoint = None
        self.verdict = None
        self.health = None
        self.transactions_per_second = ()
        self.obstacle = None
        self.commit_ahead = 0
        self.is_full = self.is_removed = False
        self.servers = Servers()
        self.token_state = TokenState()
        self.failed = None
        self.metrics = {"transactions_applied_total": 7, "queue": 3}
        self.latencies = {}
        self.round_trips = {}
        self.books = AccountReader(
            _NoAccounts(), cached=lambda _: None, applied_index=lambda: self.applied_index
        )

    @property
    def incarnations(self):
        return tuple(dict.fromkeys((self.cluster_id, *self.recoveries, self.incarnation)))

    def cluster_history(self, _member, _signature):
        return ClusterHistory(incarnations=[one.hex() for one in self.incarnations], changes=[])

    @property
    def applied_index(self):
        """The last block."""
        return len(self.blocks) - 1

    @property
    def commit_index(self):
        """The last block's index plus `commit_ahead`."""
        return self.applied_index + self.commit_ahead

    @property
    def ready(self):
        return self.leader is not None and self.commit_ahead == 0

    @property
    def unready_reason(self):
        if self.obstacle is not None or self.ready:
            return self.obstacle
        behind = f"{self.commit_ahead} blocks are not applied yet"
        return behind if self.commit_ahead else "no leader is known"

    @property
    def recorded(self):
        """How many transactions were given to the node in all."""
        return sum(len(transactions) for transactions, _, _ in self.submits)

    async def submit(self, transactions, *, wait, timeout_s, is_ordered=False, author=""):
        """Seal all new transactions immediately."""
        assert not is_ordered, "this node records only plain records"
        del author  # a plain record has no author
        if self.fault is not None:
            raise self.fault
        if self.gate is not None:
            await self.gate.wait()
        self.submits.append((list(transactions), wait, timeout_s))
        refused = {
            transaction_id(raw): self.refusals[user.encode()]
            for raw in transactions
            if (user := decode_transaction(raw).user_id).encode() in self.refusals
        }
        new = [
            raw
            for raw in transactions
            if transaction_id(raw) not in self._receipts and transaction_id(raw) not in refused
        ]
        if new and wait is Wait.COMMITTED:
            self.seal(new)
        return [self._outcome(raw, refused) for raw in transactions]

    def begin_submit(self, transactions, *, wait, timeout_s, **options):
        """Run `submit` in a task. An injected fault is raised synchronously."""
        if self.fault is not None:
            raise self.fault
        call = Submission(transactions, wait=wait, **options)
        self.calls[call] = asyncio.create_task(self._carry_out(call, timeout_s))
        return call

    async def _carry_out(self, call, timeout_s):
        outcomes = await self.submit(call.transactions, wait=call.wait, timeout_s=timeout_s)
        for slot, outcome in enumerate(outcomes):
            call.settle(slot, outcome)

    def abandon(self, call, slot=None):
        """Cancel the call, or note which client of a batch has left."""
        self.abandoned.append((call, slot))
        if slot is None or len(call.ids) == 1:
            self.calls[call].cancel()

    def seal(self, transactions):
        """Append blocks that hold the transactions."""
        for first in range(0, len(transactions), MAX_BLOCK_TRANSACTIONS):
            self._seal_block(transactions[first : first + MAX_BLOCK_TRANSACTIONS])

    def _seal_block(self, transactions):
        wall_us = START_US + len(self.blocks) * 1_000_000
        block = self._sealer.seal(self._tip, term=1, transactions=transactions, wall_us=wall_us)
        self.blocks.append(block)
        self._tip = tip_after(self._tip, block)
        self.applied_blocks.news.set()
        for position, raw in enumerate(transactions):
            receipt = NodeReceipt(
                transaction_id(raw), block.index, position, block.hash, block.timestamp_us
            )
            self._receipts[receipt.id] = (receipt, raw)

    def _outcome(self, raw, refused):
        identifier = transaction_id(raw)
        if identifier in refused:
            refusal = refused[identifier]
            return Refusal(identifier, refusal.reason, refusal.detail, refusal.retry_after_s)
        if identifier not in self._receipts:
            self.pending.add(identifier)
            return Accepted(identifier)
        receipt, recorded = self._receipts[identifier]
        if recorded != raw:
            return Refusal(identifier, RefusalReason.CONFLICT, "the id has other content")
        return receipt

    async def read_barrier(self, *, timeout_s):
        """Return the applied index, or fail immediately if there is no leader."""
        if self.leader is None:
            raise NoLeaderError(f"no leader confirmed the read within {timeout_s:g} s")
        return self.applied_index

    async def require_format(self, wanted, *, timeout_s):
        raise ChainFormatError(f"this node cannot switch to format {wanted}")

    async def wait_applied(self, index, *, timeout_s):
        """Fail immediately if block `index` is not applied yet."""
        if index > self.applied_index:
            raise BehindError(f"block {index} is not applied here within {timeout_s:g} s")
        return self.applied_index

    async def select(self, wanted, *, limit):
        """Scan the blocks. A search by kind examines at most `searched` transactions per call."""
        rows = [
            HistoryRow(Place(block.index, position), raw, block.timestamp_us)
            for block in self.blocks
            for position, raw in enumerate(block.transactions)
            if decode_transaction(raw).user_id == wanted.user_id
        ]
        if wanted.newest_first:
            rows.reverse()
        rows = [
            row
            for row in rows
            if (wanted.after is None or _is_between(wanted, wanted.after, row.place))
            and (wanted.until is None or _is_between(wanted, row.place, wanted.until))
        ]
        part = rows[: limit if wanted.kind is None else min(limit, self.searched)]
        found = [
            row for row in part if wanted.kind in {None, decode_transaction(row.transaction).kind}
        ]
        return HistoryPart(found, part[-1].place if len(part) < len(rows) else None)

    def users(self, prefix, *, after, limit):
        if self.fault is not None:
            raise self.fault
        names = {decode_transaction(raw).user_id for one in self.blocks for raw in one.transactions}
        return sorted(name for name in names if name.startswith(prefix) and name > after)[:limit]

    async def first_block_at(self, timestamp_us):
        return sum(block.timestamp_us < timestamp_us for block in self.blocks)

    async def receipt_status(self, transaction_id):
        if transaction_id in self._receipts:
            receipt, _ = self._receipts[transaction_id]
            return ReceiptStatus(TransactionState.COMMITTED, receipt)
        is_pending = transaction_id in self.pending
        return ReceiptStatus(TransactionState.PENDING if is_pending else TransactionState.UNKNOWN)

    async def lookup(self, transaction_id):
        return await self.receipt_status(transaction_id)

    def account_at_hand(self, _name):
        return None

    def receipts_at_hand(self, transaction_ids):
        """Return the committed receipts, unless `at_hand` is false."""
        if self.fault is not None:
            raise self.fault
        return [
            ReceiptStatus(TransactionState.COMMITTED, self._receipts[one][0])
            if self.at_hand and one in self._receipts
            else None
            for one in transaction_ids
        ]

    async def block(self, index):
        """A block, unless it is missing or the test has damaged it."""
        if index in self.damaged:
            raise DamagedBlockError(index, "another hash")
        if not 0 <= index < len(self.blocks):
            raise BlockNotFoundError(index, self.applied_index)
        return self.blocks[index]

    async def find_block(self, block_hash):
        return next((block for block in self.blocks if block.hash == block_hash), None)

    def status(self):
        """Report this node as the leader, unless the test has changed `leader`."""
        self.administration.look()
        return ClusterStatus(
            cluster_id=self.cluster_id,
            incarnation=self.incarnation,
            name="test",
            node=self.name,
            role="leader" if self.leader == self.name else "follower",
            leader=self.leader,
            term=1,
            last_index=self.applied_index,
            commit_index=self.commit_index,
            applied_index=self.applied_index,
            catching_up_to=self.catching_up_to,
            members=tuple(self._member_status(member) for member in self.membership.members),
            alarms=self.alarms,
            checkpoint=self.checkpoint,
            verdict=self.verdict,
            transactions_per_second=self.transactions_per_second,
        )

    def _member_status(self, member):
        if member.public_key in self.membership.learners:
            return MemberStatus(member, "learner", 0 if self.leader == self.name else None)
        leads = member.name == (self.leader or self.member.name)
        role = "leader" if leads else "follower"
        return MemberStatus(member, role, self.applied_index, self.health)


def node_after(*recoveries):
    node = FakeNode()
    if recoveries:
        *node.recoveries, node.incarnation = recoveries
    return node
