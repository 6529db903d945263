"""Polls every node's role, term, leader and memory a few times a second, bypassing the proxies.

The observations are recorded in the history, and faults use them to find the leader. A node that
does not respond quickly is recorded as unresponsive.
"""

import asyncio
import threading
from http import HTTPStatus
from typing import Final

import httpx
import msgspec

from bitnexus.cluster.chaos.clients.caller import plain_http, send_once
from bitnexus.cluster.chaos.history import Change, Machine, Members, Observation, Outcome
from bitnexus.cluster.chaos.journal import Journal
from bitnexus.cluster.chaos.sites.site import Site, SiteNode
from bitnexus.cluster.chaos.sites.sockets import descriptors_of, memory_of, waited_of
from bitnexus.node.protocol.problem_kinds import ProblemKind
from bitnexus.node.protocol.shapes import Cluster

EVERY_S: Final = 0.25
_ASK_TIMEOUT_S: Final = 0.5
_OBSERVER: Final = 900_001
"""The client number of the polls in a history."""
_STATUS: Final = "/api/v1/cluster"
_LEADER: Final = "leader"
_SEEN: Final = ("role", "term", "leader", "commit_index", "applied_index")


class Observer:
    def __init__(self, site: Site, journal: Journal) -> None:
        self._site = site
        self._journal = journal
        self.latest: dict[str, Cluster | None] = {}
        self.highest_commit = 0
        """The highest commit index that any node has reported."""
        self._voters: tuple[str, ...] = ()
        self._waited_ns: dict[int, int] = {}
        self._machine = Machine(at_us=0, withheld_us=0)
        # Use httpx's own timeout, because cancelling a request leaks a pooled connection.
        timeout = httpx.Timeout(_ASK_TIMEOUT_S)
        self._http = plain_http(timeout, httpx.Limits(max_connections=None))

    async def run(self) -> None:
        try:
            while True:
                began = asyncio.get_running_loop().time()
                await self.look()
                spent_s = asyncio.get_running_loop().time() - began
                await asyncio.sleep(max(0.0, EVERY_S - spent_s))
        finally:
            await self._http.aclose()

    async def look(self) -> None:
        nodes = list(self._site.nodes.values())
        found = await asyncio.gather(*(self._poll_node(node) for node in nodes))
        self.latest = {node.name: seen for node, seen in zip(nodes, found, strict=True)}
        committed = [seen.commit_index for seen in found if seen is not None]
        self.highest_commit = max(self.highest_commit, *committed, 0)
        self._note_voters()
        self._note_machine()

    def leader(self) -> str | None:
        """Return the leader with the highest term in the last poll, or None if there was none."""
        claims = [
            (seen.term, name)
            for name, seen in self.latest.items()
            if seen is not None and seen.role == _LEADER and name in self._site.nodes
        ]
        return max(claims)[1] if claims else None

    def seen(self) -> Cluster | None:
        """Return the status of the leader or, without a leader, of the most up-to-date node."""
        leader = self.leader()
        known = [seen for seen in self.latest.values() if seen is not None]
        if leader is not None:
            return self.latest[leader]
        return max(known, key=lambda one: (one.term, one.commit_index), default=None)

    @property
    def effective_s(self) -> float:
        """The effective time of the run: elapsed seconds minus the time waiting for a CPU."""
        return (self._machine.at_us - self._machine.withheld_us) / 1_000_000

    def _note_voters(self) -> None:
        """Record a `Members` line if the leader reports a different set of voters."""
        leader = self.leader()
        seen = None if leader is None else self.latest[leader]
        if seen is None:
            return
        voters = tuple(member.name for member in seen.members if member.role != "learner")
        if self._voters not in {(), voters}:
            self._journal.add(Members(at_us=self._journal.now_us, voters=voters))
        self._voters = voters

    def _note_machine(self) -> None:
        """Record the longest time that any process has waited for a CPU since the last poll."""
        # In a pytest fixture, the proxies run on this thread, which is not the main thread.
        pids = [threading.get_native_id(), *self._site.names_by_pid()]
        before, now_us = self._waited_ns, self._journal.now_us
        found = {pid: waited_of(pid) for pid in pids}
        self._waited_ns = {pid: waited for pid, waited in found.items() if waited is not None}
        waits_ns = [ns - before.get(pid, 0) for pid, ns in self._waited_ns.items()]
        longest_ns = max(waits_ns, default=0)  # empty if the kernel has no scheduler statistics
        withheld_us = min(longest_ns // 1_000, now_us - self._machine.at_us)
        self._machine = Machine(at_us=now_us, withheld_us=self._machine.withheld_us + withheld_us)
        self._journal.add(self._machine)

    async def _poll_node(self, node: SiteNode) -> Cluster | None:
        pid = node.process.pid
        seen = await self._ask(node)
        self._journal.add(
            Observation(
                node=node.name,
                at_us=self._journal.now_us,
                is_alive=pid is not None,
                **({} if seen is None else {name: getattr(seen, name) for name in _SEEN}),
                rss_bytes=None if pid is None else memory_of(pid),
                descriptors=None if pid is None else descriptors_of(pid),
            )
        )
        return seen

    async def _ask(self, node: SiteNode) -> Cluster | None:
        start_us = self._journal.now_us
        try:
            request = self._http.build_request("GET", node.url + _STATUS)
            answer = await send_once(self._http, request)
            if answer.status_code == HTTPStatus.INTERNAL_SERVER_ERROR:
                line = Change(
                    client=_OBSERVER,
                    node=node.name,
                    start_us=start_us,
                    end_us=self._journal.now_us,
                    outcome=Outcome.REFUSED,
                    problem=f"{ProblemKind.INTERNAL}: {answer.text}",
                    what="GET",
                    target=_STATUS,
                )
                self._journal.add(line)
            return msgspec.json.decode(answer.content, type=Cluster) if answer.is_success else None
        except httpx.HTTPError, msgspec.DecodeError:
            return None
