"""The `Node` class: opens the data directory, joins the cluster and serves requests.

`node.runtime.loop` connects the sockets and the disk to the replica. Old blocks are read on a
thread, so the event loop never waits for the disk. An invalid request raises an error to its
caller. An internal error stops the node (see `failed` and `wait_ended`).
"""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, Self

import structlog

from bitnexus.consensus.accounts.signatures import maybe_signed
from bitnexus.consensus.block import InvalidTransactionError, Sealer
from bitnexus.consensus.block import transaction_id as id_of
from bitnexus.consensus.decisions import OPERATION_MARK
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.transaction import transaction_ids
from bitnexus.node import VERSION
from bitnexus.node.books.account_reads import AccountReader
from bitnexus.node.books.account_views import raise_decline
from bitnexus.node.books.queries import QueryService
from bitnexus.node.config import LOCK_FILE
from bitnexus.node.index.date_handle import DateIndexer
from bitnexus.node.index.process_handle import Indexer
from bitnexus.node.index.scrub_clock import ScrubPace
from bitnexus.node.member.admission import Admission
from bitnexus.node.member.books import DiskReads
from bitnexus.node.member.build_outcome import queue_full
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.replica import PIPELINE_BLOCKS, Replica
from bitnexus.node.peers.disk_ids import KeyReuseGuard
from bitnexus.node.peers.report import Report
from bitnexus.node.peers.transport import Transport
from bitnexus.node.proofs.make import ProofBuilder
from bitnexus.node.proofs.witness.client import shared_signer, witnesses_of
from bitnexus.node.proofs.witness.submitter import WitnessSubmitter
from bitnexus.node.protocol.input.identifiers import HashLike, IdLike, to_hash
from bitnexus.node.protocol.input.operations import (
    UNCHANGED,
    Unchanged,
    conditional_record,
    operation_id_bytes,
)
from bitnexus.node.protocol.input.rules import is_new
from bitnexus.node.protocol.input.signing import SignerLike, keyed_signers
from bitnexus.node.protocol.input.user_names import name_fault
from bitnexus.node.protocol.input.uuid7 import choose_id
from bitnexus.node.protocol.outcomes import (
    BehindError,
    ClusterStatus,
    HistoryPart,
    HistoryRow,
    NodeFailedError,
    NodeReceipt,
    NoLeaderError,
    Outcome,
    ReceiptStatus,
    Refusal,
    RefusedError,
    Selection,
    TransactionState,
    Wait,
)
from bitnexus.node.recovery.bootstrap import check_chain_format, check_name, load_bootstrap
from bitnexus.node.recovery.startup_repair.at_start import index_repaired, open_repaired
from bitnexus.node.runtime.account_methods import AccountMethods
from bitnexus.node.runtime.account_snapshots import AccountSnapshots
from bitnexus.node.runtime.administration import Administration
from bitnexus.node.runtime.approvals import ChangeApprovals
from bitnexus.node.runtime.block_clock import BlockClock
from bitnexus.node.runtime.bulk_copy import BulkCopy, is_far_behind
from bitnexus.node.runtime.calls import SubmissionTracker, new_transaction
from bitnexus.node.runtime.continuous_backup import ContinuousBackup
from bitnexus.node.runtime.cosigning import APPLY_S, Cosigner
from bitnexus.node.runtime.damage import DamageHandler
from bitnexus.node.runtime.deferred_audit import DeferredAudit
from bitnexus.node.runtime.format_switch import switch_format
from bitnexus.node.runtime.histogram import Histogram
from bitnexus.node.runtime.loop import NANOS_PER_MICRO, MemberLoop
from bitnexus.node.runtime.monitors.alarm_monitor import AlarmMonitor
from bitnexus.node.runtime.monitors.disk_space import RESUME_BYTES, ChainDiskSpace
from bitnexus.node.runtime.monitors.history_watch import HistoryMonitor
from bitnexus.node.runtime.monitors.members_watch import MemberMonitor
from bitnexus.node.runtime.monitors.reader_alarms import ReaderAlarms
from bitnexus.node.runtime.monitors.rollback_monitor import RollbackMonitor
from bitnexus.node.runtime.monitors.stall_monitor import Dependency, StallMonitor
from bitnexus.node.runtime.request_signatures import RequestSignatures
from bitnexus.node.runtime.shared_settings import shared_settings
from bitnexus.node.runtime.status import (
    CHECKPOINT_POLL_S,
    AppliedBlocks,
    alarms_of,
    checkpoint_metrics,
    cluster_status,
    members_metrics,
    node_metrics,
    scrub_metrics,
)
from bitnexus.node.system.aio.futures import cancelled, resolver
from bitnexus.node.system.files.folder_lock import DirectoryLock
from bitnexus.node.system.files.saved_alarms import HALTING_CODES, load_alarms, save_alarm
from bitnexus.node.system.log import current_queue
from bitnexus.storage.errors import BlockNotFoundError
from bitnexus.storage.index.recent import Lookup, RecentIndex
from bitnexus.storage.index.store import IndexStore

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from bitnexus.consensus.accounts.results import AccountState
    from bitnexus.consensus.block import Block
    from bitnexus.consensus.messages import MemberId
    from bitnexus.node.config import NodeConfig
    from bitnexus.node.member.channel import Channel
    from bitnexus.node.member.pending_submissions import Submission
    from bitnexus.node.peers.history_probe import ClusterHistory
    from bitnexus.node.runtime.checkpointer import Checkpointer
    from bitnexus.storage.index.recent import Place
    from bitnexus.storage.lmdb.environment import Room

MICROS_PER_MILLI: Final = 1_000

_log = structlog.get_logger("node")


class Node(AccountMethods):
    """A member of a cluster, embedded in this process: `async with Node(config) as node`."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        signer: SignerLike = None,
        beside: Callable[[], None] = lambda: None,
    ) -> None:
        """Create a stopped node. `start` runs the `beside` callback while the indexer starts.

        `signer` signs the writes of this object's methods, but never the requests of clients.
        """
        self.config = config
        self._signers = keyed_signers(signer)
        self.failed: BaseException | None = None
        self.arriving = 0  # transactions waiting to be decoded, set by the HTTP server
        self.decoding = 0  # `arriving` plus the transactions being decoded
        self.credentials_alarm: str | None = None  # set by the HTTP server
        self.access_digest = b""  # set by the HTTP server, reported to the other members
        self.copies_in_bulk = False  # set by a host that restarts the node after ChainCopiedError
        self.follows_copy = False  # set by that host for that restart
        self._copy: BulkCopy | None = None
        self._log_queue = current_queue()
        self._read_durations = Histogram()
        self._ended = asyncio.Event()
        self._on_starting = beside
        self._running = False
        self._has_caught_up = False
        """True once the node has applied every block that was committed before its start."""
        self._stop_asked = asyncio.Event()
        self._life = asyncio.Lock()
        self._opened = AsyncExitStack()

    # Lifecycle

    async def start(self) -> None:
        """Open the data directory, bring the index up to date and join the cluster.

        Raises:
            ConfigError, GenesisError, IdentityError: the node is misconfigured.
            DataFolderInUseError: another process is using the data directory.
            LostChainError: the node's key was used before with data that this directory lacks.
            StorageError: the chain cannot be opened.
            TransportError: the peer address cannot be bound.
            NodeFailedError: the node was stopped or failed during startup.
        """
        async with self._life, AsyncExitStack() as opened:
            opened.enter_context(DirectoryLock(self.config.data_dir / LOCK_FILE))
            self._bootstrap = load_bootstrap(self.config)
            self._witnesses, self._log_key = witnesses_of(self.config), shared_signer(self.config)
            await self._open_stores(opened)
            await self._join(opened)
            await self._history.check_first(None if self._backup is None else self._backup.was_read)
            if self._raft.voters == {self._raft.member}:
                await self._rollbacks.wait_compared()  # refuse early writes instead of timing out
            self._run_task(opened, self._history.run())
            self._opened = opened.pop_all()

    async def stop(self) -> None:
        """Shut the node down. In-flight submissions end with an unknown outcome.

        A leader first transfers leadership to a reachable voter, so that clients do not wait for an
        election timeout. A concurrent `start` fails with an error. A stopped node cannot be
        restarted.
        """
        self._stop_asked.set()
        try:
            async with self._life:
                if self._running:
                    await self._administration.transfer_leadership_before_stop(
                        timeout_s=self.config.election_timeout_max_ms / 1_000
                    )
                await self._opened.aclose()
        finally:
            self._ended.set()

    async def wait_ended(self) -> None:
        """Wait until the node has stopped and released its resources.

        Raises:
            NodeFailedError: the node failed. Call `stop` to release its resources.
        """
        await self._ended.wait()
        if self.failed is not None:
            raise NodeFailedError(str(self.failed)) from self.failed

    async def __aenter__(self) -> Self:
        """Start the node."""
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop the node."""
        await self.stop()

    # Requests

    async def record_transaction(
        self,
        *,
        user_id: str,
        kind: str,
        payload: object,
        transaction_id: IdLike | None = None,
        key: str | None = None,
        if_last: IdLike | Unchanged | None = UNCHANGED,
        timeout_s: float = 10.0,
    ) -> NodeReceipt:
        """Record one transaction and return its receipt when it is committed.

        `key` is an idempotency key. The id is derived from `user_id` and `key`, as it is over HTTP.
        With `if_last`, that id must be the user's newest record (None: the user must have none).

        Raises:
            DeclinedError: `if_last` is not the user's newest record.
            InvalidTransactionError: the transaction is invalid and was not recorded.
            RefusedError: there is no receipt. `refusal` shows whether to retry with the same id.
        """
        if transaction_id is not None or key is not None:
            transaction_id = choose_id(transaction_id, user_id=user_id, key=key)
        raw = new_transaction(transaction_id, user_id=user_id, kind=kind, payload=payload)
        if (fault := name_fault(user_id)) is not None and (
            transaction_id is None or await is_new(self, id_of(raw), timeout_s=timeout_s)
        ):
            raise InvalidTransactionError("user_id", fault)
        if self.is_full:
            raise RefusedError(queue_full(id_of(raw)))
        if if_last is not UNCHANGED:
            raw = conditional_record(
                transaction_id=id_of(raw),
                user_id=user_id,
                kind=kind,
                payload=payload,
                if_last=if_last,
            )
        if if_last is not UNCHANGED or self._signers:
            return (await self._record_operation(raw, timeout_s)).receipt
        (outcome,) = await self.submit([raw], wait=Wait.COMMITTED, timeout_s=timeout_s)
        if isinstance(outcome, Refusal):
            raise RefusedError(outcome)
        assert isinstance(outcome, NodeReceipt), "a committed transaction must have a receipt"
        return outcome

    async def submit(
        self,
        transactions: Sequence[bytes],
        *,
        wait: Wait = Wait.COMMITTED,
        timeout_s: float,
        is_ordered: bool = False,
    ) -> list[Outcome]:
        """Record encoded transactions and return one outcome for each, in order.

        The transactions must be canonical and must not use a reserved kind. A rejected transaction
        yields a `Refusal`, not an exception. After `timeout_s`, unsettled transactions have an
        unknown outcome and are no longer resent, even if `wait` did not ask for the commit.

        Call `require_format` before submitting operations. With `is_ordered`, the transactions are
        one batch that keeps its order (`node.member.ordered_batches`).

        Raises:
            InvalidTransactionError: a signature is invalid. Nothing was submitted.
            NodeFailedError: the node is not running.
        """
        if not transactions:
            return []
        own = tuple(transactions)  # the caller may reuse its list before all are settled
        if max(own) >= OPERATION_MARK and (signed := maybe_signed(own)):
            self._check_running()
            deadline_s = time.monotonic() + timeout_s
            if not await self._signatures.verify(signed, deadline_s):
                return list(map(queue_full, transaction_ids(own)))
            timeout_s = deadline_s - time.monotonic()
        done: asyncio.Future[list[Outcome]] = asyncio.get_running_loop().create_future()
        call = self.begin_submit(
            own, wait=wait, timeout_s=timeout_s, is_ordered=is_ordered, on_done=resolver(done)
        )
        try:
            return await done
        except asyncio.CancelledError:
            self.abandon(call)
            raise

    def begin_submit(
        self,
        transactions: Sequence[bytes],
        *,
        wait: Wait,
        timeout_s: float,
        is_ordered: bool = False,
        on_done: Callable[[list[Outcome]], None] | None = None,
        on_settled: Callable[[int, Sequence[Outcome]], None] | None = None,
    ) -> Submission:
        """Submit transactions like `submit`, but report the outcomes through callbacks.

        The transactions must not be signed. The callbacks (see `Submission`) may run before this
        returns. Raises NodeFailedError if the node is not running.
        """
        self._check_running()
        return self._calls.begin(
            transactions,
            wait=wait,
            timeout_s=timeout_s,
            is_ordered=is_ordered,
            on_done=on_done,
            on_settled=on_settled,
        )

    @property
    def next_timestamp_us(self) -> int:
        """The time that a block would have if this node sealed it now."""
        return self._raft.next_timestamp_us

    @property
    def chain_format(self) -> int:
        """The chain's format as of the last applied block. Accounts need format 2."""
        return self._replica.format_switch.applied_format

    async def require_format(self, wanted: int, *, may_switch: bool, timeout_s: float) -> None:
        """Wait until this node has applied the switch to a chain format, and request it if allowed.

        Raises:
            ChainFormatError: the chain has an older format, and was not switched.
            NoLeaderError, BehindError, NodeFailedError: see `read_barrier`.
        """
        if self.chain_format < wanted:
            await self.read_barrier(timeout_s=timeout_s)
            await switch_format(
                self._loop,
                self._replica,
                wanted,
                reported=self._watch.accepted_formats,
                may_switch=may_switch,
                timeout_s=timeout_s,
            )

    async def _switch_format(self, wanted: int, timeout_s: float) -> None:
        await self.require_format(wanted, may_switch=True, timeout_s=timeout_s)

    def abandon(self, call: Submission, slot: int | None = None) -> None:
        """Stop resending a submission, or one of its slots, and set the outcome to unknown."""
        self._calls.abandon(call, slot)

    async def read_barrier(self, *, timeout_s: float) -> int:
        """Wait until this node has applied every block committed before this call.

        Returns the read index that the leader confirmed.

        Raises:
            NoLeaderError: no leader confirmed a read index within `timeout_s`.
            BehindError: this node did not apply the confirmed index in time.
            NodeFailedError: the node is not running.
        """
        self._check_running()
        started_s = time.monotonic()
        running = asyncio.get_running_loop()
        done: asyncio.Future[int | None] = running.create_future()
        confirm = resolver(done)
        timer = running.call_later(timeout_s, confirm, None)
        number = self._loop.read(confirm)
        try:
            if (index := await done) is not None:
                return index
            suffix = f": {reason}" if (reason := self._delay_cause()) else ""
            if number is None or (read_index := self._replica.confirmed_index(number)) is None:
                raise NoLeaderError(f"no leader confirmed the read within {timeout_s:g} s{suffix}")
            raise BehindError(
                f"the read needs block {read_index}, but after {timeout_s:g} s this node has only "
                f"applied block {self.applied_index}{suffix}"
            )
        finally:
            timer.cancel()
            if number is not None:
                self._loop.forget_read(number)
            self._read_durations.observe(time.monotonic() - started_s)

    async def wait_applied(self, index: int, *, timeout_s: float) -> int:
        """Wait until block `index` is applied, and return the applied index.

        Raises BehindError after `timeout_s`, and NodeFailedError if the node is not running.
        """
        self._check_running()
        try:
            async with asyncio.timeout(timeout_s):
                return await self._loop.wait_applied(index - 1)
        except TimeoutError as error:
            raise BehindError(
                f"this node did not apply block {index} within {timeout_s:g} s. "
                f"Its last applied block is {self.applied_index}"
            ) from error

    async def history(
        self, user_id: str, *, after: Place | None, limit: int, newest_first: bool
    ) -> list[HistoryRow]:
        """Return up to `limit` of a user's applied transactions, starting after `after`."""
        self._check_running()
        return await self._queries.history(
            user_id, after=after, limit=limit, newest_first=newest_first
        )

    async def select(self, wanted: Selection, *, limit: int) -> HistoryPart:
        """Return the next page of up to `limit` applied transactions that match `wanted`."""
        self._check_running()
        return await self._queries.select(wanted, limit=limit)

    def users(self, prefix: str, *, after: str = "", limit: int) -> list[str]:
        """Return up to `limit` sorted user names that start with `prefix` and follow `after`.

        Raises:
            UsersNotReadyError: this node is still building its list of users.
        """
        self._check_running()
        return self._queries.users(prefix, after=after, limit=limit)

    async def first_block_at(self, timestamp_us: int) -> int:
        """Return the index of the first block at or after a time, or else the next unused index."""
        self._check_running()
        return await self._queries.first_block_at(timestamp_us, self.applied_index)

    async def receipt_status(self, transaction_id: IdLike) -> ReceiptStatus:
        """Return whether a transaction is committed, pending or unknown on this node.

        Raises:
            DeclinedError: the transaction is an operation that was declined.
            DamagedBlockError: the transaction's block is damaged on this disk.
        """
        status = await self.lookup(transaction_id)
        raise_decline(status)
        return status

    async def lookup(self, transaction_id: IdLike) -> ReceiptStatus:
        """Return the status like `receipt_status`, but report a recorded decline as committed."""
        self._check_running()
        if not isinstance(transaction_id, bytes):
            transaction_id = operation_id_bytes(transaction_id)
        recorded = await self._queries.receipt(transaction_id)
        if recorded is not None:
            return recorded
        is_pending = self._replica.is_pending(transaction_id)
        return ReceiptStatus(TransactionState.PENDING if is_pending else TransactionState.UNKNOWN)

    def receipts_at_hand(self, transaction_ids: Sequence[bytes]) -> list[ReceiptStatus | None]:
        """Return the receipts that are in memory. Call `receipt_status` for any None entry."""
        self._check_running()
        return self._queries.receipts_at_hand(transaction_ids)

    def account_at_hand(self, name: str) -> AccountState | None:
        """Return an account's applied state if it is in memory. Use `books` after a None."""
        self._check_running()
        return self._replica.books.applied.cached_account(name)

    def hold_at_hand(self, hold_id: bytes) -> bytes | None:
        """Return the encoded decision of an applied hold if it is in memory."""
        return self._replica.books.applied.transfers.hold(hold_id)

    async def block(self, index: int) -> Block:
        """Return the committed block at `index`.

        Raises:
            BlockNotFoundError: this node has not applied a block at that index.
            DamagedBlockError: the block is damaged on this disk.
        """
        self._check_running()
        if not 0 <= index <= self.applied_index:
            raise BlockNotFoundError(index, self.applied_index)
        return await self._queries.block(index)

    async def find_block(self, block_hash: HashLike) -> Block | None:
        """Return the applied block with this hash, or None.

        The search runs backwards and takes at least a second per million blocks.

        Raises:
            DamagedBlockError: the block is damaged on this disk.
        """
        self._check_running()
        return await self._queries.find_block(to_hash(block_hash), self.applied_index)

    @property
    def books(self) -> AccountReader:
        """The accounts as this node has applied them. Raises NodeFailedError if not running."""
        self._check_running()
        return self._books

    @property
    def administration(self) -> Administration:
        """The membership and leadership operations. Raises NodeFailedError if not running."""
        self._check_running()
        return self._administration

    def status(self) -> ClusterStatus:
        """Return the cluster's status from this node's viewpoint."""
        status = cluster_status(
            self._bootstrap.genesis.name,
            self.config.name,
            self._raft,
            cluster_id=self.cluster_id,
            incarnation=self._bootstrap.incarnation(self._raft.log.roster.incarnations),
            alarms=self.alarms,
            checkpointer=self._checkpointer,
            watch=self._watch,
            backup=None if self._backup is None else self._backup.status,
        )
        status = replace(status, date_indexed_index=self._dates.last_index)
        if self._copy is not None:
            copied = self._copy.progress
            return replace(status, bulk_copy=copied, catching_up_to=copied.target_index)
        return replace(status, audit=self._audit.progress)

    def cluster_history(self, member: bytes, signature: bytes) -> ClusterHistory:
        """Return the incarnations, and the evidence of a recovery if `member` has signed."""
        return self._history.history(member, signature)

    # State for the APIs

    @property
    def incarnations(self) -> tuple[bytes, ...]:
        """The cluster's incarnations, from the cluster id to the incarnation of this node."""
        return self._history.incarnations

    @property
    def commit_index(self) -> int:
        """The highest block index that this node knows to be committed."""
        return self._raft.log.commit_index

    @property
    def applied_index(self) -> int:
        """The index of the last block that is visible to reads on this node."""
        return self._replica.applied_index

    @property
    def alarms(self) -> tuple[str, ...]:
        """The active alarms, which need an operator's attention."""
        return (*self._own_alarms, *self._watch.alarms)

    @property
    def _own_alarms(self) -> tuple[str, ...]:
        """The alarms about this node itself, which it reports to the other members."""
        found = alarms_of(self._replica, self._repairs, self._indexer, self._checkpointer)
        access = (self.credentials_alarm, self._watch.access_alarm)
        backup = None if self._backup is None else self._backup.alarm
        own = (
            *(alarm for alarm in self._saved_alarms if alarm not in found),
            *self._stalls.alarms,
            self._disk_space.alarm,
            self._clock.alarm,
            self._dates.alarm,
            self._audit.alarm,
            self._history.alarm,
            *access,
            backup,
            *self.witnessing.alarms,
        )
        single = tuple(alarm for alarm in own if alarm is not None)
        unusable = self._transport.unusable.values()
        return (*found, *unusable, *self._readers.alarms, *single, *self._alarm_monitor.alarms)

    @property
    def obstacle(self) -> str | None:
        """The alarm with which this running node has left consensus, or None."""
        return self._replica.halt_reason if self._running else None

    @property
    def is_full(self) -> bool:
        """True if the node is overloaded, so a submit can be rejected without reading its body."""
        return self._running and (self._replica.is_full or self._loop.is_overloaded)

    @property
    def ready(self) -> bool:
        """True if clients should use this node; see `unready_reason`."""
        return self.unready_reason is None

    @property
    def unready_reason(self) -> str | None:
        """The reason why clients should use another node, or None if this node is ready."""
        if not self._running:
            return "the node is not running"
        if self._copy is not None and self._copy.has_saved:
            return "this new node is still copying the chain"
        stalls = "; ".join(self._stalls.alarms)
        if reason := self.obstacle or stalls or self._watch.leaderless_reason:
            return reason
        if self._raft.is_disk_full and self._watch.is_behind:
            return self._replica.no_space_reason
        behind = max(self.commit_index, self._raft.fetch_through) - self.applied_index
        if behind > PIPELINE_BLOCKS:
            return f"{behind} blocks are not applied yet"
        if not self._has_caught_up:
            return "the node has not caught up since its start"
        return "the node is checking for a rollback" if self._rollbacks.is_starting else None

    @property
    def metrics(self) -> dict[str, int]:
        """The counters and gauges by metric name."""
        numbers = node_metrics(self._replica, self._loop, self._transport.counters)
        own = {"indexed_index": self._index.applied_index, "alarms": len(self.alarms)}
        own["long_readers"] = len(self._readers.alarms)
        own["dependencies_stalled"] = len(self._stalls.stalls)
        own["log_lines_dropped_total"] = 0 if self._log_queue is None else self._log_queue.dropped
        own["clock_step_s"] = self._clock.step_s
        own["disk_sync_us"] = self._disk_space.sync_us
        own["audit_pending_blocks"] = len(self._audit.pending)
        own["scrub_completed_unix_s"] = self._indexer.scrub_completed_s
        numbers |= scrub_metrics(self._indexer.scrubbed, self._repairs.rows_repaired)
        numbers |= members_metrics(self._watch) | self._alarm_monitor.metrics
        numbers |= {} if self._backup is None else self._backup.metrics
        numbers |= self.witnessing.metrics | self._dates.metrics
        return numbers | checkpoint_metrics(self._checkpointer) | own

    @property
    def latencies(self) -> dict[str, Histogram]:
        """Latency histograms by metric name."""
        return {
            "submit_duration_seconds": self._calls.durations,
            "read_barrier_duration_seconds": self._read_durations,
            "save_duration_seconds": self._loop.save_durations,
        }

    @property
    def round_trips(self) -> dict[str, Histogram]:
        """Round-trip times by the name of the peer."""
        return self._watch.round_trips

    # Startup

    async def _open_stores(self, opened: AsyncExitStack) -> None:
        """Open the chain and the index, and index all blocks known to be committed."""
        config, is_stopped = self.config, self._stop_asked.is_set
        self._chain = await open_repaired(
            config, self._bootstrap, is_stopped, was_open=self.follows_copy
        )
        opened.callback(self._chain.close)
        self.cluster_id = self._chain.cluster_id
        self._repairs = DamageHandler(self._chain, dsn=config.postgres_dsn, on_index=self.fail)
        self._indexer = Indexer(
            on_applied=self._on_indexed,
            on_failure=self.fail,
            on_damage=self._repairs.fault,
            on_rows=self._repairs.rows,
        )
        opened.push_async_callback(self._indexer.close)
        asyncio.get_running_loop().call_soon(self._on_starting)
        secret = self._bootstrap.identity.index_secret
        await self._indexer.start(
            config.data_dir,
            secret=secret,
            reserve_bytes=config.index_reserve_bytes,
            pace=ScrubPace(config.scrub_mb_per_s, config.scrub_pause_s),
        )
        await index_repaired(
            self._indexer,
            self._chain,
            self._repairs.take_early,
            config,
            self._bootstrap,
            is_stopped,
        )
        self._index = IndexStore.open(
            config.index_dir, cluster_id=self.cluster_id, secret=secret, readonly=True
        )
        opened.callback(self._index.close)
        self._audit = DeferredAudit(config, self._chain.hard_state.commit_index, self._repairs)
        self._readers = ReaderAlarms(self._chain, self._index)

    async def _join(self, opened: AsyncExitStack) -> None:
        """Create the Raft core, the replica and the transport, and start participating."""
        config = self.config
        recent = RecentIndex()
        lookup = Lookup(self._index, recent)
        seed = secrets.randbits(256)
        self._random = random.Random(seed)  # noqa: S311 - timeouts and nonces are not secret
        self._raft = self._make_raft()
        check_chain_format(config, self._raft.log.roster.format_at(self._raft.log.last_index))
        self._bootstrap = self._bootstrap.without_old_invitation(self._raft.log.roster.incarnations)
        self._indexer.block_in_memory = self._raft.log.recent_block
        self._replica = Replica(
            raft=self._raft,
            recent=recent,
            lookup=lookup,
            limits=QueueLimits(config.queue_transactions, config.queue_bytes),
            seeds=self._bootstrap.seeds,
            seeds_index=self._bootstrap.seeds_index,
            decoding=lambda: self.decoding,
            reads=DiskReads(
                row=lambda place: self._queries.stored_transaction(place),  # noqa: PLW0108 - set below
                transactions=lambda index: self._queries.stored_transactions(index),  # noqa: PLW0108 - set below
                clock_us=lambda: time.monotonic_ns() // NANOS_PER_MICRO,
            ),
        )
        self._disk_space = ChainDiskSpace(self._chain, config)
        self._open_loop()
        opened.push_async_callback(self._loop.close)
        self._calls = SubmissionTracker(offer=self._loop.submit, expire=self._expire)
        self._signatures = RequestSignatures(self._replica.books.signatures)
        self._repairs.attach(self._loop, self._replica.fetching)
        self._open_reads(lookup)
        await self._open_snapshots(opened)
        self._open_signing()
        self._administration = Administration(
            self._loop,
            self._replica,
            switch_format=self._switch_format,
            wait_approved=self._approvals.wait_exchanged,
            confirm_clock=self._clock.confirm,
        )
        await self._open_history()
        self._restore_alarms()
        await self._open_transport(opened)
        if self.failed is not None or self._stop_asked.is_set():
            raise NodeFailedError("the node was stopped during startup") from self.failed
        self._running = True
        self._loop.start(self._send_unless_copying)
        opened.callback(self._leave)
        self._start_tasks(opened)

    def _open_loop(self) -> None:
        config, log = self.config, self._raft.log
        self._clock = BlockClock(
            config.data_dir,
            grace_s=config.clock_grace_s,
            last_block_us=lambda: log.last_tip.timestamp_us,
        )
        self._loop = MemberLoop(
            replica=self._replica,
            chain=self._chain,
            probe_space=self._check_stores,
            on_applied=self._on_applied,
            on_members=self._connect_peers,
            on_repaired=lambda: self._indexer.request(self.applied_index),
            on_failure=self.fail,
            wall_us=self._clock.wall_us,
            admission=Admission(
                wait_us=config.queue_wait_ms * MICROS_PER_MILLI, arriving=lambda: self.arriving
            ),
        )

    def _check_stores(self, was_full: bool) -> Room:  # noqa: FBT001 - a callback
        """Check the free space, and that both stores are still at their paths. May block."""
        room = self._disk_space.check(was_full)
        self._index.check_file()
        return room

    def _restore_alarms(self) -> None:
        """Raise the saved alarms again, and save the alarm of a future halt."""
        self._loop.on_halted = self._save_alarm
        self._saved_alarms = load_alarms(self.config.data_dir)
        for alarm in self._saved_alarms:
            if alarm.startswith(HALTING_CODES):
                self._loop.halt(alarm)

    def _save_alarm(self, alarm: str) -> None:
        """Save the alarm of a halt. This blocks the event loop, which no longer runs consensus."""
        try:
            save_alarm(self.config.data_dir, alarm)
        except OSError as error:
            _log.error("alarm_not_saved", error=str(error))

    def _on_caught_up(self, _read_index: int) -> None:
        self._has_caught_up = True

    def _start_tasks(self, opened: AsyncExitStack) -> None:
        """Start the background work of a running node."""
        self._loop.read(self._on_caught_up)
        config = self.config
        key = bytes.fromhex(config.initial_recovery_key) if config.initial_recovery_key else None
        chain_format = min(config.initial_chain_format, config.max_chain_format)
        if key is not None or chain_format > 1:
            self._run_task(opened, self._administration.initialize_chain(chain_format, key))
        self._start_copies(opened)
        self._run_task(opened, self._copy_then_audit())
        self._run_task(opened, self._clock.run())
        self._run_task(opened, self._snapshots.run())
        secret = self._bootstrap.identity.index_secret
        self._run_task(opened, self._dates.run(secret, config.reserve_bytes + RESUME_BYTES))
        self._run_task(opened, self._approvals.run())
        self._run_task(opened, self.cosigning.run())
        if config.witnesses:
            self._run_task(opened, self.witnessing.run(self._random))
        self._alarm_monitor = AlarmMonitor(
            self._raft,
            certificate=config.tls_certificate,
            checkpointer=self._checkpointer,
            free_bytes=lambda: self._loop.free_bytes,
        )
        self._run_task(opened, self._alarm_monitor.run())
        self._watch.start()
        self._run_task(opened, self._stalls.run())
        opened.push_async_callback(self._readers.start(on_failure=self.fail))

    async def _copy_then_audit(self) -> None:
        if self._copy is not None:
            await self._copy.run(self._indexer.request)
            self._copy = None
        secret = self._bootstrap.identity.index_secret
        await self._audit.run(secret, lambda: self._indexer.applied_index)

    def _make_raft(self) -> Raft:
        config, chain, identity = self.config, self._chain, self._bootstrap.identity
        return Raft(
            config=RaftConfig(
                heartbeat_us=config.heartbeat_ms * MICROS_PER_MILLI,
                election_min_us=config.election_timeout_min_ms * MICROS_PER_MILLI,
                election_max_us=config.election_timeout_max_ms * MICROS_PER_MILLI,
                max_chain_format=config.max_chain_format,
                is_read_replica=config.read_replica,
            ),
            member=identity.public_key,
            cluster_id=chain.cluster_id,
            sealer=Sealer(identity.signing_key, chain.cluster_id, self._random),
            chain=chain,
            hard_state=chain.hard_state,
            applied_index=self._index.applied_index,
            random=self._random,
        )

    def _open_reads(self, lookup: Lookup) -> None:
        self._queries = QueryService(
            lookup,
            self._index,
            self._chain,
            recent=self._raft.log.recent_block,
            on_fault=self._repairs.fault,
        )
        self._dates = DateIndexer(
            self.config.data_dir, self._replica, on_damage=self._repairs.fault
        )
        self._books = AccountReader(
            self._queries,
            dates=self._dates,
            cached=self._replica.books.applied.queried_account,
            applied_index=lambda: self.applied_index,
        )
        self.applied_blocks = AppliedBlocks(self._loop, self._chain, on_damage=self._loop.damaged)
        self.proving = ProofBuilder(
            self._chain,
            cluster_id=self.cluster_id,
            signing_key=self._bootstrap.identity.signing_key,
            on_damage=self._repairs.fault,
        )
        self.witnessing = WitnessSubmitter(
            self._witnesses,
            self.proving,
            applied_size=lambda: self.applied_index + 1,
            interval_s=self.config.witness_interval_s,
            shared_key=self._log_key,
        )

    async def _open_snapshots(self, opened: AsyncExitStack) -> None:
        self._snapshots = AccountSnapshots(
            self.config,
            self._replica.books,
            self._chain,
            secret=self._bootstrap.identity.index_secret,
            read_body=self._queries.stored_body,
            applied_index=lambda: self.applied_index,
            indexed_index=lambda: self._indexer.applied_index,
            is_suspect=self._may_have_wrong_accounts,
        )
        await self._snapshots.load()
        opened.push_async_callback(self._snapshots.close)

    def _may_have_wrong_accounts(self) -> bool:
        """Return True after an internal error, corruption, or a disagreement about a block."""
        alarms = alarms_of(self._replica, self._repairs, self._indexer, None)
        return self.failed is not None or any(
            alarm.startswith(("CORRUPT", "REJECTED")) for alarm in alarms
        )

    def _open_signing(self) -> None:
        signing_key = self._bootstrap.identity.signing_key

        def send(peer: MemberId, channel: Channel, raw: bytes) -> bool:
            return self._transport.send(peer, channel, raw)  # the transport is opened later

        self._approvals = ChangeApprovals(
            self._chain,
            self._replica,
            signing_key=signing_key,
            data_dir=self.config.data_dir,
            send=send,
        )
        self.cosigning = Cosigner(
            proving=self.proving,
            books=self._books,
            approvals=self._approvals,
            roster=self._raft.log.roster,
            signing_key=signing_key,
            send=send,
            wait_applied=partial(self.wait_applied, timeout_s=APPLY_S),
        )

    async def _open_history(self) -> None:
        """Create the history monitor, and stay out of consensus if the node was stopped before."""
        self._history = HistoryMonitor(
            self.config,
            self._bootstrap,
            self._raft,
            self._chain,
            halt=self._loop.halt,
            health=lambda: self._watch.health(),  # noqa: PLW0108 - set with the transport
        )
        await self._history.check_files()

    async def _open_transport(self, opened: AsyncExitStack) -> None:
        """Open the peer sockets, by default at this node's address in the membership."""
        config = self.config
        own = self._bootstrap.member(self._raft.log)
        check_name(config, own)
        self._key_guard = KeyReuseGuard(
            config, term=self._chain.hard_state.term, name_of=self._peer_name, on_refused=self.fail
        )
        self._transport = Transport(
            identity=self._bootstrap.identity,
            cluster_id=self._bootstrap.incarnation(self._raft.log.roster.incarnations),
            bind=config.peer_bind or own.peer,
            on_message=self._on_message,
            on_disconnect=self._loop.unreachable,
            on_connect=self._on_connect,
            hello=self._key_guard.hello,
            on_failure=self.fail,
        )
        if self.copies_in_bulk and is_far_behind(self._raft, self._bootstrap):
            self._copy = BulkCopy(config, self._bootstrap, self._chain, self._transport)
        self._settings = shared_settings(config)
        self._watch = MemberMonitor(
            self._replica,
            own_report=self._report,
            connected=lambda: self._transport.connected,
            send=self._transport.send,
        )
        self._stalls = self._make_stall_monitor()
        self._connect_peers()
        await self._transport.start()
        opened.push_async_callback(self._transport.close)

    def _start_copies(self, opened: AsyncExitStack) -> None:
        """Start the continuous backup and the PostgreSQL copy, if they are configured."""
        self._rollbacks = RollbackMonitor(self._loop, self._raft, self._chain)
        self._backup: ContinuousBackup | None = None
        if self.config.backup_repository is not None:
            self._backup = ContinuousBackup(
                self.config,
                is_leader=lambda: self._raft.leadership is not None,
                applied_index=lambda: self.applied_index,
            )
            self._run_task(opened, self._backup.run())
            self._run_task(opened, self._rollbacks.run(self._backup))
        dsn = self.config.postgres_dsn
        self._checkpointer: Checkpointer | None = None
        if dsn is not None:
            from bitnexus.node.runtime.checkpointer import Checkpointer  # noqa: PLC0415 - see `node.recovery.startup_repair.from_postgres`
            from bitnexus.node.runtime.monitors.postgres_divergence import PostgresComparison  # noqa: PLC0415 - see there

            self._checkpointer = Checkpointer(
                dsn,
                AppliedBlocks(
                    self._loop,
                    self._chain,
                    on_damage=self._loop.damaged,
                    timeout_s=CHECKPOINT_POLL_S,
                ),
                cluster_id=self.cluster_id,
                random=self._random,
            )
            self._run_task(opened, self._checkpointer.run())
            comparison = PostgresComparison(dsn, self._checkpointer, self._raft, self._chain)
            self._run_task(opened, self._rollbacks.run(comparison))
            self._run_task(opened, self._repairs.ask_archive())

    def _run_task(self, opened: AsyncExitStack, work: Coroutine[None, None, None]) -> None:
        """Run `work` until the node stops. An exception in `work` fails the node."""
        task = asyncio.get_running_loop().create_task(work)
        task.add_done_callback(self._on_task_end)
        opened.push_async_callback(cancelled, task)

    def _make_stall_monitor(self) -> StallMonitor:
        dependencies = [
            # A save into a replaced file halts the node and never completes.
            Dependency("disk", lambda: None if self._raft.alarm else self._raft.save_started_us),
            Dependency("disk", lambda: self._disk_space.check_started_s),
            Dependency("index", self._index_progress),
        ]
        if (queue := self._log_queue) is not None:
            dependencies.append(Dependency("log", lambda: queue.progress))
        return StallMonitor(
            dependencies, successors=self._watch.successors, transfer=self._transfer_if_running
        )

    def _index_progress(self) -> tuple[str, int]:
        """Return the indexer's report count, or its last block if its backlog blocks sealing."""
        self._indexer.ping()
        if self._replica.awaits_index:
            return "applied", self._indexer.applied_index
        return "reports", self._indexer.reports

    def _transfer_if_running(self, target: MemberId) -> None:
        if self._running:
            self._loop.transfer_leadership(target)

    def _expire(self, submission: Submission, slot: int | None) -> None:
        self._replica.expire(submission, slot, self._delay_cause())

    def _delay_cause(self) -> str:
        """Return why requests time out on this node, or an empty string if no cause is known."""
        replica = self._replica
        cause = replica.halt_reason or self._watch.leaderless_reason or replica.no_space_reason
        return cause or "; ".join(self._stalls.alarms)

    def _connect_peers(self) -> None:
        """Connect to the members in the chain and to any newer members in the invitation."""
        peers = {key: member.peer for key, member in self._replica.fetching.peers.items()}
        self._transport.set_peers(peers, self._replica.fetching.former_places)

    def _peer_name(self, peer: MemberId) -> str:
        member = self._replica.fetching.peers.get(peer)
        return peer.hex() if member is None else member.name

    def _on_message(self, peer: MemberId, raw: bytes) -> None:
        if self._key_guard.receive(peer, raw) or self._watch.receive(peer, raw):
            return
        if self._copy is not None:
            self._copy.receive(peer, raw)
        elif not self.cosigning.receive(peer, raw):
            self._loop.receive(peer, raw)

    def _send_unless_copying(self, peer: MemberId, channel: Channel, raw: bytes) -> bool:
        return self._copy is None and self._transport.send(peer, channel, raw)

    def _on_connect(self, peer: MemberId) -> None:
        self._watch.connected_again(peer)
        self._approvals.on_connect(peer)
        self._loop.reachable(peer)

    def _on_applied(self, index: int) -> None:
        self._indexer.request(index)
        self._approvals.on_applied()

    def _report(self) -> Report:
        return Report(
            commit_index=self.commit_index,
            # Only during a bulk copy is the index ahead of the replica.
            applied_index=max(self.applied_index, self._indexer.applied_index),
            disk_free_bytes=self._loop.free_bytes,
            disk_total_bytes=self._disk_space.total_bytes,
            shortage=self._replica.no_space_reason,
            alarms=self._own_alarms,
            version=VERSION,
            disk_id=self._key_guard.disk_id,
            stalls=tuple(self._stalls.stalls),
            access_digest=self.access_digest,
            max_chain_format=self.config.max_chain_format,
            is_read_replica=self.config.read_replica,
            settings=self._settings,
        )

    def _leave(self) -> None:
        """Stop participating, and settle in-flight submissions with an unknown outcome."""
        self._running = False
        self._watch.stop()
        self._loop.stop()
        self._calls.end_all()

    def _on_indexed(self, index: int) -> None:
        """Handle an indexing progress report, which may arrive before startup or after shutdown."""
        if self._running and self._copy is None:
            self._index.expect(index)
            self._loop.flushed(index)

    def _on_task_end(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)

    # Failures

    def fail(self, error: BaseException) -> None:
        """Stop participating because of an internal error, which `wait_ended` then raises."""
        if self.failed is None:
            self.failed = error
        if self._running:
            self._loop.stop()
            self._watch.stop()
            asyncio.get_running_loop().call_soon(self._calls.end_all)
        self._running = False
        self._ended.set()

    def _check_running(self) -> None:
        if self.failed is not None or not self._running:
            raise NodeFailedError(str(self.failed or "the node is not running")) from self.failed
        if self._copy is not None and self._copy.has_saved:  # the index is ahead of the replica
            raise NodeFailedError(f"{self.unready_reason}; use another node")
