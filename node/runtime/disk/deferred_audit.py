"""Runs the checks that a restore, a bulk copy or an adoption has deferred, while the node serves.

One worker with a low priority checks the blocks. In the index process, that work would delay the
indexing, and would depend on the scrubber's settings. Findings are handled like other corruption.
"""

import asyncio
import os
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.node.config import NodeConfig
from bitnexus.node.index.range_audit import RangeReport, audit_range
from bitnexus.node.index.workers import Workers
from bitnexus.node.protocol.outcomes import JobProgress
from bitnexus.node.runtime.disk.damage import DamageHandler
from bitnexus.node.runtime.reporting.job_meter import JobMeter
from bitnexus.node.system.aio.futures import uninterrupted
from bitnexus.node.system.files.pending_audit import load_pending, save_pending
from bitnexus.node.system.log import get_logger
from bitnexus.storage.errors import ChainInvariantError, IndexMismatchError
from bitnexus.storage.index.inherited import Inheritance

RANGE_BLOCKS: Final = 2_000
RETRY_S: Final = 1.0
REPAIR_TRIES: Final = 10
"""How often a range with a bad signature is checked before the audit leaves it to the scrubber.

A signature that no source can repair must not hide a wrong decision in a later block.
"""
STALLED_S: Final = 120
"""Longer than the `REPAIR_TRIES` of one range, and than a range takes on a busy machine."""
_NICENESS: Final = 10

_log = get_logger("node")


class DeferredAudit:
    """The audit of the blocks in a node's `pending-audit` file."""

    def __init__(
        self,
        config: NodeConfig,
        commit_index: int,
        repairs: DamageHandler,
        inherited: Inheritance | None = None,
    ) -> None:
        self._inherited = inherited
        self._config = config
        self._repairs = repairs
        self.pending = load_pending(config.data_dir, commit_index)
        self._meter = JobMeter(self.pending.start - 1)
        self._advanced_s: float | None = None
        """The time of the last progress, or None unless the audit is running."""
        self._delay_cause = ""

    @property
    def alarm(self) -> Alarm | None:
        """The alarm for an audit that does not advance, or None.

        `StallMonitor` would also make the node unready, although the node can still serve.
        """
        if self._advanced_s is None or time.monotonic() < self._advanced_s + STALLED_S:
            return None
        return AlarmCode.STALLED.alarm(
            f"the deferred verification has made no progress for {STALLED_S} s or more "
            f"({self._delay_cause or 'its worker process does not respond'}), so blocks "
            f"{self.pending.start} to {self.pending.stop - 1} remain unverified. Fix the cause or "
            "restart the node. `bitnexus verify` checks the same blocks"
        )

    def index_donors(self) -> tuple[bytes, ...]:
        """Return the members whose index this node has adopted and not yet audited."""
        return () if self._inherited is None else self._inherited.unaudited_donors(self.pending)

    @property
    def progress(self) -> JobProgress | None:
        """The progress, or None if no block waits for the audit."""
        pending = self.pending
        return self._meter.progress(pending.start - 1, pending[-1]) if pending else None

    async def run(self, secret: bytes, indexed_index: Callable[[], int]) -> None:
        """Audit the pending blocks, up to the first block that breaks a rule."""
        if not self.pending:
            return
        audit = partial(audit_range, self._config.chain_dir, self._config.index_dir, secret)
        tries, self._advanced_s = 0, time.monotonic()
        with closing(Workers(1)) as worker:
            worker.submit(partial(os.nice, _NICENESS))
            while wanted := self.pending[:RANGE_BLOCKS]:
                report: RangeReport | None = RangeReport(wanted.start)
                if indexed_index() >= wanted[-1]:  # a full disk can delay the index
                    report = await asyncio.wrap_future(worker.submit(partial(audit, wanted)))
                report = report or RangeReport(wanted.start, error="its worker process exited")
                self._handle_findings(report)
                if report.violation:
                    self._advanced_s = None
                    return
                tries += 1
                if report.next_index == wanted.start or (report.damaged and tries < REPAIR_TRIES):
                    awaited = "a block's repair" if report.damaged else "the index"
                    self._delay_cause = report.error or f"it waits for {awaited}"
                    await asyncio.sleep(RETRY_S * min(tries, REPAIR_TRIES))
                else:
                    tries = 0
                    await self._advance(report.next_index)
        _log.info("audit_completed", through=self.pending.stop - 1)

    def _handle_findings(self, report: RangeReport) -> None:
        for damage in report.damaged:
            self._repairs.report(damage)
        if report.violation:
            detail = f"the deferred verification failed: {report.violation}"
            self._repairs.fault(ChainInvariantError(detail))
        if report.index_damage:
            self._repairs.fault(IndexMismatchError(report.index_damage))
        if report.error:
            _log.error("audit_delayed", index=report.next_index, error=report.error)

    async def _advance(self, next_index: int) -> None:
        pending = range(next_index, self.pending.stop)
        try:
            await uninterrupted(partial(save_pending, self._config.data_dir, pending))
        except OSError as error:  # after a restart, the audit repeats these blocks
            _log.warning("audit_position_not_saved", error=str(error))
        self.pending, self._delay_cause = pending, ""
        self._advanced_s = time.monotonic() if pending else None
