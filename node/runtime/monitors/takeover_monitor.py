"""Collects the facts for `node.recovery.takeover: decide`, and carries out each decision.

An update never yields to the event loop, so no block is sealed between a decision and its effect.
Saving the marker therefore blocks the loop, which is harmless because the node is the only voter.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.transaction import token_records
from bitnexus.node.config import NodeConfig
from bitnexus.node.recovery.repository.divergence import Divergence, has_transactions
from bitnexus.node.recovery.takeover import OLD_MEMBERS, Facts, Finding, Source, decide
from bitnexus.node.system.files.recovery_marker import (
    COPY_SETTINGS,
    MARKER_FILE,
    load_marker,
    save_marker,
)
from bitnexus.node.system.files.saved_alarms import save_alarm
from bitnexus.node.system.log import get_logger
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError

START_S: Final = 5.0
"""How long a pending node waits at its start for its copies and the old members."""
POLL_S: Final = 0.1
MEMBERS_POLL_S: Final = 1.0

_log = get_logger("node")


class TakeoverMonitor:
    """The state of one node's recovery. A node that was not recovered itself is always active."""

    def __init__(
        self,
        config: NodeConfig,
        raft: Raft,
        chain: ChainStore,
        *,
        halt: Callable[[Alarm], None],
        on_decided: Callable[[], None],
    ) -> None:
        """`halt` stops the node with an alarm. `on_decided` runs when a decision changes."""
        self._data_dir = config.data_dir
        self._raft = raft
        self._chain = chain
        self._halt = halt
        self._on_decided = on_decided
        self._marker = marker = load_marker(config.data_dir, recovery_index(raft))
        self._empty_through = marker.index
        """No block after the recovery has a transaction, up to this block."""
        required = {
            setting: setting in marker.copies and getattr(config, setting) is not None
            for setting in COPY_SETTINGS
        } | {OLD_MEMBERS: marker.checks_members}
        self._sources = {name: Source(name, Finding.AWAITED, required[name]) for name in required}
        self._branches: dict[str, Divergence] = {}
        self._ready_address: str | None = None
        self._has_timed_out = self._may_be_active = False
        self._decision = decide(self._facts())
        self._started, self._activated = asyncio.Event(), asyncio.Event()
        self._save_error = ""
        self._fork_alarms: dict[str, Alarm] = {}

    @property
    def alarms(self) -> tuple[Alarm, ...]:
        """The SPLITBRAIN alarm of each copy with transactions of the old site, and PENDING."""
        return tuple(filter(None, (*self._fork_alarms.values(), self._pending_alarm())))

    @property
    def must_wait(self) -> bool:
        """True while the node must seal no transaction."""
        return self._decision.must_wait

    @property
    def may_publish(self) -> bool:
        """True if the node may release its evidence, and write to its copies and witnesses."""
        return self._decision.may_publish

    @property
    def may_expire(self) -> bool:
        """True if holds may expire without a request."""
        return self._decision.may_expire

    async def wait_started(self) -> None:
        """Wait until the node has halted or may seal, which takes at most `START_S`."""
        await self._started.wait()

    async def run_when_active(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` as soon as the node may publish."""
        await self._activated.wait()
        await work()

    async def run(self) -> None:
        """Decide periodically, until the node is active or has halted."""
        clock_s = asyncio.get_running_loop().time
        deadline_s = clock_s() + START_S
        self._update()
        while not self.may_publish and self._raft.alarm is None:
            await asyncio.sleep(POLL_S)
            self._has_timed_out = clock_s() + POLL_S > deadline_s
            self._update()

    async def check_members(self, find_ready: Callable[[], Awaitable[str | None]]) -> None:
        """Poll the old members while pending. `find_ready` returns a ready member's address."""
        while self._marker.checks_members and not self.may_publish:
            self._ready_address = await find_ready()
            self.note(OLD_MEMBERS, Finding.READY if self._ready_address else Finding.NOTHING)
            if self._raft.alarm is not None:
                return
            await asyncio.sleep(MEMBERS_POLL_S)

    def note(self, name: str, finding: Finding) -> None:
        """Record the latest check of a source. Transactions of the old site are never forgotten."""
        if (source := self._sources[name]).finding is not Finding.TRANSACTIONS:
            self._sources[name] = source._replace(finding=finding)
            self._update()

    def note_branch(self, setting: str, branch: Divergence) -> None:
        """Record that a copy has a verified branch which a recovery of this chain has dropped."""
        self._branches[setting] = branch
        if any(branch.index <= index for index, _, _ in self._raft.log.roster.recoveries[:-1]):
            # The cluster may have paid between the earlier recovery and this recovery.
            self._sources[setting] = self._sources[setting]._replace(is_required=False)
        self.note(setting, Finding.EXPIRIES if branch.is_harmless else Finding.TRANSACTIONS)

    def _update(self) -> None:
        before, decision = self._decision, decide(self._facts())
        if decision.must_activate:
            self._activate()
            decision = decide(self._facts())
        self._decision = decision
        if decision.halts_for is not None:
            self._halt_for(decision.halts_for)
        for setting in decision.warns_of:
            if setting not in self._fork_alarms:
                self._fork_alarms[setting] = _split_brain_alarm(setting, self._branches[setting])
                _log.error("other_history_in_copy", detail=self._fork_alarms[setting].text)
        if decision.may_publish:
            self._activated.set()
        if not decision.must_wait:
            self._started.set()
        if decision != before:
            self._on_decided()
        if before.must_wait and (alarm := self._pending_alarm()):
            _log.warning("recovery_pending", detail=alarm.text)

    def _pending_alarm(self) -> Alarm | None:
        """Return the PENDING alarm if the checks at the start have left the node pending."""
        if self.must_wait or self.may_publish or self._raft.alarm or self._has_transaction():
            return None
        unread = [
            source.name
            for source in map(self._sources.__getitem__, COPY_SETTINGS)
            if source.is_required and source.finding in {Finding.AWAITED, Finding.UNKNOWN}
        ]
        cause = f"it cannot save {MARKER_FILE} ({self._save_error})"
        if unread:
            cause = f"the copy at {' and at '.join(unread)} is empty, slow or unreadable"
        return AlarmCode.PENDING.alarm(
            f"this recovered node has not taken over, because {cause}. It writes no "
            "backup, expires no hold and stops no old node. Fix the cause before clients pay, "
            "because the first transaction ends the checks for newer payments of the old site "
            "(docs/operate/forced-recovery.md#pending-and-active)"
        )

    def _facts(self) -> Facts:
        return Facts(
            is_active=self._marker.is_active,
            may_be_active=self._may_be_active,
            is_halted=self._raft.alarm is not None,
            has_transaction=not self._marker.is_active and self._has_transaction(),
            has_timed_out=self._has_timed_out,
            sources=tuple(self._sources.values()),
        )

    def _has_transaction(self) -> bool:
        log = self._raft.log
        for index in range(self._empty_through + 1, log.last_index + 1):
            if not self._is_empty(index):
                return True
            self._empty_through = index
        return False

    def _is_empty(self, index: int) -> bool:
        """Return True if a block has at most token records, which move no money."""
        block = self._raft.log.recent_block(index)
        if block is None and not has_transactions(self._chain, index, index):
            return True
        try:
            transactions = (block or self._chain.block(index)).transactions
        except BlockNotFoundError, DamagedBlockError:
            return False
        return len(token_records(transactions)) == len(transactions)

    def _activate(self) -> None:
        active = replace(self._marker, is_active=True)
        try:
            save_marker(self._data_dir, active)
        except OSError as error:
            if self._save_error != str(error):
                _log.error("recovery_marker_not_saved", error=str(error))
            self._save_error = str(error)
            self._may_be_active |= load_marker(self._data_dir, active.index).is_active
            # A saved transaction activates the node after a restart too, so backups need not wait.
            if self._empty_through >= self._raft.log.saved_index:
                return
        self._marker = active
        _log.info("recovery_active", index=active.index)

    def _halt_for(self, source: str) -> None:
        if source != OLD_MEMBERS:
            incarnation = self._raft.log.roster.incarnation
            self._halt(_outdated_recovery_alarm(source, self._branches[source], incarnation))
            return
        assert self._ready_address is not None, "only a ready member halts the node"
        self._halt(alarm := _old_site_alarm(self._ready_address))
        # The saved alarm replaces the check, so that the operator can overrule it by deleting it.
        try:
            save_alarm(self._data_dir, alarm)
            save_marker(self._data_dir, replace(self._marker, checks_members=False))
        except OSError as error:  # the next start then checks the old members again
            _log.error("recovery_marker_not_saved", error=str(error))


def recovery_index(raft: Raft) -> int:
    """Return the index of the log's latest recovery, or 0 if it has none."""
    return max((index for index, _, _ in raft.log.roster.recoveries), default=0)


def _old_site_alarm(address: str) -> Alarm:
    return AlarmCode.ROLLEDBACK.alarm(
        f"the old site was in service at {address} before this node took over, "
        "and may have payments that this node lacks. This node has recorded no transaction, and "
        "accepts no writes. If the old site still accepts payments, keep that site, and shut this "
        "node down permanently. To take over without the old site's newer payments, keep all "
        f"clients away from that site, delete alarms/{AlarmCode.ROLLEDBACK} in this node's data "
        "directory, and restart this node (docs/operate/forced-recovery.md#an-outdated-recovery)"
    )


def _outdated_recovery_alarm(setting: str, found: Divergence, incarnation: bytes) -> Alarm:
    return AlarmCode.ROLLEDBACK.alarm(
        f"the recovery of this node lacks blocks {found.index} to {found.end_index} of "
        f"the copy at {setting}, which another site has recorded. This node has recorded no "
        "transaction since, and accepts no writes. If the other site still accepts payments, keep "
        "that site, and shut this node down permanently. Otherwise stop all nodes of both sites, "
        f'add ignored_recoveries = ["{incarnation.hex()}"] to this node\'s node.toml, and repeat '
        "the recovery (docs/operate/forced-recovery.md#an-outdated-recovery)"
    )


def _split_brain_alarm(setting: str, found: Divergence) -> Alarm:
    return AlarmCode.SPLITBRAIN.alarm(
        f"the copy at {setting} has transactions of the old site, from block "
        f"{found.index} on, which this recovered cluster lacks. This node stays in service, and "
        "the old site may accept payments too. Shut down the old nodes. Keep the copy, set "
        f"{setting} to an empty location, and restart this cluster's nodes. Then reconcile "
        "the old site's transactions (docs/operate/forced-recovery.md#both-sites-have-paid)"
    )
