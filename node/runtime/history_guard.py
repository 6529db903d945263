"""Runs `node.recovery.copies.guard` with a node's files, copies, old members and clock.

An update never yields to the event loop, so no block is sealed between a decision and its effect.
Saving the standing therefore blocks the loop, once for each confirmation.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Protocol

from msgspec.structs import replace

from bitnexus.consensus.alarms import Alarm, AlarmCode
from bitnexus.consensus.messages import MemberId
from bitnexus.consensus.transaction import token_records
from bitnexus.node.config import NodeConfig
from bitnexus.node.member.replica import Replica
from bitnexus.node.peers.report import Report
from bitnexus.node.recovery.copies.compare import has_transactions
from bitnexus.node.recovery.copies.copy import Comparison, configured_copies
from bitnexus.node.recovery.copies.guard import OLD_MEMBERS, Guard, Source, Standing
from bitnexus.node.recovery.repository.check import progress_file
from bitnexus.node.runtime.loop import MemberLoop
from bitnexus.node.system.aio.futures import resolver
from bitnexus.node.system.files.chain_origin import is_copy, save_origin
from bitnexus.node.system.files.recovery_marker import Marker, load_marker, save_marker
from bitnexus.node.system.files.saved_alarms import save_alarm
from bitnexus.node.system.files.used_copies import load_used, save_used
from bitnexus.node.system.log import get_logger
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import BlockNotFoundError, DamagedBlockError
from bitnexus.storage.paths import exists

UPDATE_S: Final = 0.1
POLL_S: Final = 1.0
READ_S: Final = {"backup_repository": 5.0, "postgres_dsn": 1.0, OLD_MEMBERS: 5.0}
"""How long a node waits for the check of each source. A backup run must first start a process."""

_log = get_logger("node")


class WatchedCopy(Protocol):
    """A copy that a running node compares with its chain."""

    setting: str
    """The configuration key that locates the copy."""

    @property
    def may_have_changed(self) -> bool:
        """True if a node that does not write to the copy should compare it again."""
        ...

    @property
    def may_diverge(self) -> bool:
        """True if a node that writes to the copy should compare it again."""
        ...

    async def compare(self) -> Comparison:
        """Compare the copy with all saved blocks. This can take arbitrarily long."""
        ...


class HistoryGuard:
    """The guard of one node. Create it before the member's loop starts, and use it on that loop."""

    def __init__(
        self, config: NodeConfig, chain: ChainStore, replica: Replica, loop: MemberLoop
    ) -> None:
        """Raises OSError."""
        self._config, self._raft, self._loop = config, replica.raft, loop
        self._marker = marker = load_marker(config.data_dir, self._raft.log.roster.recovery_index)
        is_recovered = not (marker.is_active or _has_paid(chain, marker.index + 1))
        is_unconfirmed = is_recovered or is_copy(config.data_dir, config.chain_dir)
        self._guard = Guard(
            replica,
            _sources_of_recovery(config, marker) if is_recovered else _used_sources(config),
            standing=Standing.UNCONFIRMED if is_unconfirmed else Standing.UNSAVED,
            is_recovered=is_recovered,
            has_transactions_from=lambda first: has_transactions(chain, first, chain.last_index),
        )
        self._checks_members = is_recovered and marker.checks_members
        self._was_unconfirmed = is_unconfirmed
        self._started, self._confirmed = asyncio.Event(), asyncio.Event()
        self._save_error = ""
        self._logged: tuple[Alarm, ...] = ()

    @property
    def may_publish(self) -> bool:
        """True if the node may release its evidence, and write to its copies."""
        return self._guard.decision.may_publish

    @property
    def doubts_chain(self) -> bool:
        """True if the node has halted, or may still halt because of a copy or the old site."""
        return not (self._guard.decision.may_seal and self.may_publish) or bool(self._raft.alarm)

    @property
    def not_ready_reason(self) -> str:
        """Why the node takes no part yet, or an empty string."""
        lacks_leader = self._raft.leader is None and not self._raft.is_silent
        if not (self._started.is_set() or lacks_leader):  # the check may wait for a leader
            return "the node is checking for a rollback"
        return str(self._guard.pending_alarm or "")

    @property
    def alarms(self) -> tuple[Alarm, ...]:
        """The PENDING alarm after the checks at the start, and the SPLITBRAIN alarms of copies."""
        pending = self._guard.pending_alarm if self._started.is_set() else None
        if self._guard.standing is Standing.UNSAVED and self._save_error:
            pending = AlarmCode.PENDING.alarm(
                f"this node cannot save its confirmation ({self._save_error}), so it writes to no "
                "copy and stops no old node. Make its data directory writable. The node retries"
            )
        return (*self._guard.split_brain_alarms, *filter(None, [pending]))

    async def wait_started(self) -> None:
        """Wait for a bounded time until the checks at the node's start have ended."""
        with suppress(TimeoutError):
            async with asyncio.timeout(max(READ_S.values()) + POLL_S):
                await self._started.wait()

    async def run_when_confirmed(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run `work` as soon as the node may publish."""
        await self._confirmed.wait()
        await work()

    async def run(self, last_report: Callable[[MemberId], Report | None]) -> None:
        """Decide periodically, until the node is confirmed or has halted."""
        self._update()
        while not self.may_publish and self._raft.alarm is None:
            self._count_old_releases(last_report)
            if self._raft.confirmation is not None and self._is_accepted():
                _log.warning("risk_accepted")
                self._guard.accepted()
            self._update()
            await asyncio.sleep(UPDATE_S)
        self._update()

    async def watch_copy(self, copy: WatchedCopy) -> None:
        """Compare a copy now and whenever it may have diverged, until the node halts."""
        guard, name = self._guard, copy.setting
        while self._raft.alarm is None:
            is_due = copy.may_diverge or (not self.may_publish and copy.may_have_changed)
            if guard.needs_read(name):
                applied: asyncio.Future[int] = asyncio.get_running_loop().create_future()
                self._loop.read(resolver(applied))
                await applied
                guard.read_applied(name)
            elif is_due or guard.is_awaited(name):
                guard.compared(name, await self._check(name, copy.compare()))
            else:
                await asyncio.sleep(POLL_S if self.may_publish else UPDATE_S)
            self._update()

    async def watch_old_members(self, find_ready: Callable[[], Awaitable[str | None]]) -> None:
        """Poll the old members while unconfirmed. `find_ready` returns a ready member's address."""
        while self._checks_members and self._raft.is_silent and self._raft.alarm is None:
            address = await self._check(OLD_MEMBERS, find_ready())
            is_running = self._raft.alarm is None
            self._guard.checked_members(address)
            self._update()
            if is_running and self._raft.alarm is not None:
                self._save_halt(self._raft.alarm)
            await asyncio.sleep(POLL_S)

    async def _check[Result](self, name: str, check: Awaitable[Result]) -> Result:
        """Return the result of a check. If it is slow, let the guard continue without it."""

        def time_out() -> None:
            self._guard.timed_out(name)
            self._update()

        timer = asyncio.get_running_loop().call_later(READ_S[name], time_out)
        try:
            return await check
        finally:
            timer.cancel()

    def _update(self) -> None:
        guard, raft = self._guard, self._raft
        before = guard.decision, guard.standing, raft.is_silent
        guard.update()
        if guard.standing is Standing.UNSAVED and self._save_standing():
            guard.saved()
            guard.update()
        if before != (guard.decision, guard.standing, raft.is_silent) or raft.alarm is not None:
            self._loop.wake()
        if self.may_publish:
            self._confirmed.set()
        if not guard.is_checking:
            self._started.set()
        logged, self._logged = self._logged, self.alarms
        for alarm in self._logged:
            if alarm not in logged and alarm.code is AlarmCode.PENDING:
                _log.warning("node_unconfirmed", detail=alarm.text)
            elif alarm not in logged:
                _log.error("other_history_in_copy", detail=alarm.text)

    def _save_standing(self) -> bool:
        """Let the next start find the node confirmed. Return False if the node must not publish."""
        config, marker = self._config, self._marker
        try:
            if not marker.is_active:
                save_marker(config.data_dir, replace(marker, is_active=True))
                self._marker = replace(marker, is_active=True)
                _log.info("recovery_active", index=marker.index)
            save_origin(config.data_dir, config.chain_dir)
            save_used(config.data_dir, configured_copies(config))
        except OSError as error:  # a node must start on a full disk
            if self._save_error != str(error):
                _log.error("confirmation_not_saved", error=str(error))
            self._save_error = str(error)
        if self._was_unconfirmed and self._marker.is_active:
            _log.info("node_confirmed")
        return self._marker.is_active

    def _save_halt(self, alarm: Alarm) -> None:
        """Replace the check of the old members with its alarm, which the operator can delete."""
        try:
            save_alarm(self._config.data_dir, alarm)
            save_marker(self._config.data_dir, replace(self._marker, checks_members=False))
        except OSError as error:  # the next start then repeats the check
            _log.error("confirmation_not_saved", error=str(error))

    def _is_accepted(self) -> bool:
        """Return True if `bitnexus node confirm` has run since the node's start."""
        config = self._config
        with suppress(OSError):
            is_active = load_marker(config.data_dir, self._marker.index).is_active
            return is_active and not is_copy(config.data_dir, config.chain_dir)
        return False

    def _count_old_releases(self, last_report: Callable[[MemberId], Report | None]) -> None:
        """Take the state of each member of 0.13.0 from a report that echoes this process."""
        raft = self._raft
        if raft.confirmation is None or raft.leader is None:
            return
        for member in raft.log.roster.latest.keys:
            report = last_report(member)
            if report and report.echo_us and not (report.sends_state or report.is_copy):
                raft.confirmation.record_old_release(
                    member, term=raft.term, commit_index=report.commit_index
                )


def _used_sources(config: NodeConfig) -> list[Source]:
    """Require each copy that the directory has used. Only a new location may be empty."""
    locations = configured_copies(config)
    used = load_used(config.data_dir, locations)
    if used is None:  # up to 0.13.0, only the check of a repository left a trace
        used = {
            setting: True
            for setting, location in locations.items()
            if setting == "postgres_dsn" or exists(progress_file(config.data_dir, location))
        }
    return [Source(name, name in used, may_be_empty=not used.get(name)) for name in locations]


def _sources_of_recovery(config: NodeConfig, marker: Marker) -> list[Source]:
    """Require the sources whose loss was not accepted. An empty repository may be unmounted."""
    copies = [
        Source(name, name in marker.copies, may_be_empty=name == "postgres_dsn")
        for name in configured_copies(config)
    ]
    return [*copies, Source(OLD_MEMBERS, marker.checks_members)]


def _has_paid(chain: ChainStore, first: int) -> bool:
    """Return True if a block from `first` on has a transaction that is no token record.

    Up to 0.13.0, such a transaction ended the checks of a recovered node.
    """
    try:
        blocks = map(chain.block, range(first, chain.last_index + 1))
        return any(len(token_records(one.transactions)) < len(one.transactions) for one in blocks)
    except BlockNotFoundError, DamagedBlockError:
        return True
