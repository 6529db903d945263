"""Finds the leader among a client's URLs, because a write through a follower costs an extra hop.

A busy leader lists `write_nodes`. Each client ranks the members at random, once, and uses the first
that is listed. Independent clients therefore spread evenly, and move only if the list changes.

A client that only reads stays at its node while that node is fast. After a window of slow calls, it
tries the leader for one window, and stays there if the leader is faster. A client that writes makes
no such trials, because a busy leader is always a little faster than the followers that relieve it.

Every node accepts every write, so the search runs in the background and never delays or fails a
call. It uses only `GET /api/v1/cluster`, which nodes of every version serve. A write starts no
search if its response has `LEADER_HEADER`, because the search would choose the same node.
"""

from __future__ import annotations

import os
from collections import defaultdict
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Final, Protocol

import msgspec

from bitnexus.consensus.alarms import SLOW_CODES, Alarm
from bitnexus.consensus.payload import DECODE_ERRORS
from bitnexus.node.client.errors import ClusterMismatchError
from bitnexus.node.client.http import RequestError
from bitnexus.node.client.latency import LatencyWindow
from bitnexus.node.client.lazy_imports import asyncio

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from bitnexus.node.client.http import Response

CHECK_INTERVAL_S: Final = 2.0
"""The minimum time between two searches."""
AVOID_S: Final = 60.0
"""How long a client avoids a follower that it had to leave."""
_ALARM_CHECK_S: Final = 0.5
"""The minimum time between two requests for the alarms of a node whose response is late."""
_TRIAL_PAUSE_S: Final = 10.0
"""The time between a trial that failed and the next trial."""
_FASTER: Final = 0.8
"""A trial succeeds if it lowers the mean latency to this share."""


class _Nodes(Protocol):
    """The part of `NodePicker` that a search uses."""

    count: int
    current: int

    def order(self, first: int) -> list[int]: ...


class _Status(msgspec.Struct):
    node: str
    leader: str | None
    write_nodes: tuple[str, ...] = ()
    alarms: tuple[str, ...] = ()

    def is_slow(self) -> bool:
        return any(Alarm.parse(text).code in SLOW_CODES for text in self.alarms)


class LeaderFinder:
    """Makes the leader, or a follower that it lists, the current node of a `NodePicker`."""

    def __init__(self, nodes: _Nodes, read_status: Callable[[int], Awaitable[Response]]) -> None:
        self._nodes = nodes
        self._read_status = read_status
        self._search: asyncio.Task[None] | None = None
        self._due = 0.0
        self._names: dict[int, str] = {}
        """The member that last responded at each URL."""
        self._ranks: defaultdict[str, bytes] = defaultdict(partial(os.urandom, 8))
        self._follower: int | None = None
        """The follower that the last search has chosen."""
        self._avoided_until: dict[str, float] = {}
        self._window = LatencyWindow(nodes.current, monotonic())
        self._baseline: LatencyWindow | None = None
        """During a trial, the last window of the previous node."""
        self._trial_due = 0.0
        self._former: int | None = None
        """The node that the last trial has left. It may recover, and be nearer than the leader."""
        self._former_due = 0.0
        self._slow_until: dict[int, float] = {}
        self._alarm_check: asyncio.Task[_Status | None] | None = None
        self._alarm_check_due = 0.0

    def is_searching(self) -> bool:
        """Return True while a search runs, or a trial is being prepared."""
        return self._search is not None and not self._search.done()

    def is_due(self) -> bool:
        """Return True if a write should start a search."""
        return self._may_search() and monotonic() >= self._due

    def note_write(self) -> None:
        """Start a search if one is due."""
        if self.is_due():
            self._due = monotonic() + CHECK_INTERVAL_S
            self._baseline, self._trial_due = None, self._due + CHECK_INTERVAL_S
            self._search = asyncio.ensure_future(self._find())

    def note_write_at_leader(self) -> None:
        """Record, in any thread, that a response had `LEADER_HEADER`. A writer makes no trials."""
        self._baseline, self._trial_due = None, monotonic() + 2 * CHECK_INTERVAL_S

    def note_response(self, node: int, took_s: float) -> LatencyWindow | None:
        """Record a latency, in any thread. Return a window that must be passed to `judge`."""
        if node != self._nodes.current:
            return None
        window, now = self._window, monotonic()
        if window.node != node:  # a failover ends a trial
            window = self._window = LatencyWindow(node, now)
            self._baseline = None
        window.add(took_s)
        if not window.is_complete(now):
            return None
        self._window = LatencyWindow(node, now)
        is_due = window.is_slow() and now >= self._trial_due and self._may_search()
        return window if is_due or self._baseline is not None else None

    def judge(self, window: LatencyWindow) -> None:
        """End the trial that `window` has measured, or start a trial because it was slow."""
        baseline, self._baseline, now = self._baseline, None, monotonic()
        if window.node != self._nodes.current or not self._may_search():
            return
        if baseline is None:
            self._trial_due = now + CHECK_INTERVAL_S
            self._search = asyncio.ensure_future(self._start_trial(window))
        elif window.mean_s > _FASTER * baseline.mean_s:
            self._nodes.current = baseline.node
        else:
            self._former, self._former_due, self._trial_due = baseline.node, now + AVOID_S, now

    async def has_leader(self, node: int) -> bool:
        """Return True if a node responds and reports a leader."""
        status = await self._status(node)
        return status is not None and status.leader is not None

    def is_slow_follower(self, node: int) -> bool:
        """Return True if a follower has just reported SLOWDISK or SLOWCPU. Refresh its status."""
        is_idle = self._alarm_check is None or self._alarm_check.done()
        if is_idle and monotonic() >= self._alarm_check_due:
            self._alarm_check_due = monotonic() + _ALARM_CHECK_S
            self._alarm_check = asyncio.ensure_future(self._status(node))
        return self.has_reported_slowness(node)

    def has_reported_slowness(self, node: int) -> bool:
        """Return True if a follower has just reported SLOWDISK or SLOWCPU. Send no request."""
        return monotonic() < self._slow_until.get(node, 0)

    async def leave_for_healthy(self, node: int) -> None:
        """Move from `node` to the first other node that reports a leader and no slowness."""

        async def check(other: int) -> None:
            status = await self._status(other)
            if status and status.leader and not status.is_slow() and self._nodes.current == node:
                self._nodes.current = other

        async with asyncio.TaskGroup() as checks:
            for other in self._nodes.order(node)[1:]:
                checks.create_task(check(other))

    async def close(self) -> None:
        """End the background requests."""
        if tasks := [one for one in (self._search, self._alarm_check) if one and one.cancel()]:
            await asyncio.wait(tasks)

    def _may_search(self) -> bool:
        return self._nodes.count > 1 and not self.is_searching()

    async def _start_trial(self, slow: LatencyWindow) -> None:
        """Move to the leader. If the slow node is the leader, move to the former node."""
        own = await self._status(slow.node)
        if own is None or own.leader is None:
            return
        name = own.leader
        if name == own.node and self._former is not None and monotonic() >= self._former_due:
            name, self._former_due = self._names[self._former], monotonic() + AVOID_S
        found = await self._locate(name, own.leader, {slow.node: own})
        if found is not None and found[0] != slow.node == self._nodes.current:
            self._nodes.current = found[0]
            self._window, self._baseline = LatencyWindow(found[0], monotonic()), slow
            self._trial_due = monotonic() + _TRIAL_PAUSE_S

    async def _find(self) -> None:
        """Switch only if two nodes agree, because a deposed leader may still claim to lead."""
        current, now = self._nodes.current, monotonic()
        if self._follower is not None and self._follower != current:
            self._avoided_until[self._names[self._follower]] = now + AVOID_S
        self._follower = None
        own = await self._status(current)
        if own is None or own.leader is None:
            return
        seen: dict[int, _Status | None] = {current: own}
        if (found := await self._locate(own.leader, own.leader, seen)) is None:
            return
        leader, status = found
        listed = [one for one in status.write_nodes if self._avoided_until.get(one, now) <= now]
        for name in sorted(listed, key=self._ranks.__getitem__):
            if (other := await self._locate(name, own.leader, seen)) is not None:
                found = other
                break
        chosen, _ = found
        if self._nodes.current == current:  # a failover meanwhile is more recent
            self._nodes.current = chosen
            self._follower = None if chosen == leader else chosen

    async def _locate(
        self, name: str, leader: str, seen: dict[int, _Status | None]
    ) -> tuple[int, _Status] | None:
        """Find the member `name`, if it reports `leader`. `seen` has this search's responses."""
        order = self._nodes.order(self._nodes.current)
        for node in sorted(order, key=lambda one: self._names.get(one) != name):
            if node not in seen:
                seen[node] = await self._status(node)
            if (status := seen[node]) and (status.node, status.leader) == (name, leader):
                return node, status
        return None

    async def _status(self, node: int) -> _Status | None:
        try:
            response = await self._read_status(node)
            status = msgspec.json.decode(response.content, type=_Status)
        except (RequestError, ClusterMismatchError, *DECODE_ERRORS):
            return None
        self._names[node] = status.node
        is_slow = status.node != status.leader and status.is_slow()
        self._slow_until[node] = monotonic() + CHECK_INTERVAL_S if is_slow else 0
        return status
