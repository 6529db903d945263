"""The parts that write the copies of a node's chain, and compare it with other histories."""

from collections.abc import Callable, Coroutine
from functools import partial

from bitnexus.consensus.messages import MemberId
from bitnexus.node.config import NodeConfig
from bitnexus.node.runtime.copies.continuous_backup import ContinuousBackup
from bitnexus.node.runtime.history_guard import HistoryGuard
from bitnexus.node.runtime.monitors.history_watch import HistoryMonitor
from bitnexus.node.runtime.parts.core import Core
from bitnexus.node.runtime.reporting.status import (
    CHECKPOINT_POLL_S,
    AppliedBlocks,
    checkpoint_metrics,
)
from bitnexus.storage.chain.store import ChainStore
lazy from bitnexus.node.runtime.copies import checkpointer
lazy from bitnexus.node.runtime.copies.checkpointer import Checkpointer
lazy from bitnexus.node.runtime.copies.postgres_comparison import PostgresComparison


class Histories:
    """The backup, the PostgreSQL copy, and the monitors that halt a node with an outdated chain."""

    def __init__(
        self,
        config: NodeConfig,
        chain: ChainStore,
        core: Core,
        in_service: Callable[[], set[MemberId]],
    ) -> None:
        raft, loop = core.raft, core.loop
        self.guard = HistoryGuard(config, chain, core.replica, loop)
        self.history = HistoryMonitor(
            config,
            core.bootstrap,
            raft,
            chain,
            halt=loop.halt,
            in_service=in_service,
            may_publish=lambda: self.guard.may_publish,
        )
        self.backup: ContinuousBackup | None = None
        self.checkpointer: Checkpointer | None = None
        self.copy_tasks: list[Callable[[], Coroutine[None, None, None]]] = []
        """The tasks of the configured copies. A copy's comparison must start before its writer."""
        if config.backup_repository is not None:
            self.backup = ContinuousBackup(
                config,
                is_leader=lambda: raft.leadership is not None and self.guard.may_publish,
                applied_index=lambda: loop.applied_index,
                on_damage=chain.on_damage,
            )
            self.copy_tasks += [partial(self.guard.watch_copy, self.backup), self.backup.run]
        if (dsn := config.postgres_dsn) is not None:
            blocks = AppliedBlocks(loop.background, chain, timeout_s=CHECKPOINT_POLL_S)
            self.checkpointer = checkpointer.Checkpointer(
                dsn, blocks, cluster_id=chain.cluster_id, random=core.random
            )
            comparison = PostgresComparison(dsn, self.checkpointer, raft, chain)
            write = partial(self.guard.run_when_confirmed, self.checkpointer.run)
            self.copy_tasks += [partial(self.guard.watch_copy, comparison), write]

    @property
    def metrics(self) -> dict[str, int]:
        """The metrics of the copies."""
        backup = {} if self.backup is None else self.backup.metrics
        return backup | checkpoint_metrics(self.checkpointer)
