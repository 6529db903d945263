"""The parts that monitor a node's own disk, processes and resources."""

from bitnexus.consensus.messages import MemberId
from bitnexus.node.runtime.monitors.alarm_monitor import AlarmMonitor
from bitnexus.node.runtime.monitors.delay_meter import DelayMeter
from bitnexus.node.runtime.monitors.reader_alarms import ReaderAlarms
from bitnexus.node.runtime.monitors.slowness_monitor import SlownessMonitor
from bitnexus.node.runtime.monitors.stall_monitor import Dependency, StallMonitor
from bitnexus.node.runtime.parts.core import Core
from bitnexus.node.runtime.parts.histories import Histories
from bitnexus.node.runtime.parts.owner import Owner, Spawn
from bitnexus.node.runtime.parts.peers import Peers
from bitnexus.node.runtime.parts.stores import Stores
from bitnexus.node.system.log import current_queue


class Monitors:
    """The monitors of stalls, slowness, long readers and slowly developing problems."""

    def __init__(
        self,
        node: Owner,
        stores: Stores,
        core: Core,
        peers: Peers,
        histories: Histories,
    ) -> None:
        self._node, self._indexer, self._core = node, stores.indexer, core
        self._members = peers.monitor
        self._guard = histories.guard
        raft, tracker = core.raft, peers.monitor.tracker
        dependencies = [
            # A save into a replaced file halts the node and never completes.
            Dependency("disk", lambda: None if raft.alarm else raft.save_started_us),
            Dependency("disk", lambda: core.disk_space.check_started_s),
            Dependency("index", self._index_progress),
        ]
        self.log_queue = queue = current_queue()
        if queue is not None:
            dependencies.append(Dependency("log", lambda: queue.progress))
        self.stalls = StallMonitor(
            dependencies, successors=tracker.successors, transfer=self._transfer_if_running
        )
        self.slowness = SlownessMonitor(
            peers.own.name,
            raft,
            reports=tracker.voter_reports,
            transfer=self._transfer_if_running,
        )
        self.readers = ReaderAlarms(stores.chain, stores.index)
        self.warnings = AlarmMonitor(
            raft,
            certificate=node.config.tls_certificate,
            checkpointer=histories.checkpointer,
            free_bytes=lambda: core.loop.free_bytes,
        )

    @property
    def metrics(self) -> dict[str, int]:
        """The metrics of the monitors and of the log."""
        return self.warnings.metrics | {
            "long_readers": len(self.readers.alarms),
            "dependencies_stalled": len(self.stalls.stalls),
            "log_lines_dropped_total": 0 if self.log_queue is None else self.log_queue.dropped,
        }

    def start(self, spawn: Spawn) -> None:
        """Start the periodic checks, and the reports to the other members."""
        core, loop = self._core, self._core.loop
        meter = DelayMeter(stall_us=core.raft.config.stall_us)
        spawn(self.warnings.run())
        self._members.start()
        spawn(self.stalls.run())
        spawn(meter.run(core.random, lambda: loop.limit_stall(self.slowness.limit_stall(meter))))
        spawn(self.slowness.run(lambda: meter.measure(loop.save_waits_s, core.disk_space.sync_us)))
        spawn(self.readers.run())

    def delay_cause(self) -> str:
        """Return why requests time out on this node, or an empty string if no cause is known."""
        replica, health = self._core.replica, self._members.health
        cause = replica.halt_reason or self._guard.not_ready_reason or health.leaderless_reason
        return str(cause) or replica.no_space_reason or "; ".join(map(str, self.stalls.alarms))

    def _index_progress(self) -> tuple[str, int]:
        """Return the indexer's report count, or its last block if its backlog blocks sealing."""
        self._indexer.ping()
        if self._core.replica.awaits_index:
            return "applied", self._indexer.applied_index
        return "reports", self._indexer.reports

    def _transfer_if_running(self, target: MemberId) -> None:
        if self._node.is_running:
            self._core.loop.transfer_leadership(target)
