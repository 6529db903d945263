"""The objects that a fault test uses: the cluster, its nemesis and its history.

Every fault is begun by a call that may be awaited (it then lasts `for_s` seconds, or until it is
healed), entered with `async with` or `with` (it lasts as long as the block), or begun with `.now()`
where nothing is awaited. Relies on `run` for the life of a run, and on `nemesis` for single faults.
"""

from __future__ import annotations

import asyncio
import contextlib
import mmap
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

import msgspec

from bitnexus.cluster.chaos.history import HistoryReader
from bitnexus.cluster.chaos.judge import judge
from bitnexus.cluster.chaos.kinds import FAULT_DEFAULTS, FaultKind
from bitnexus.cluster.chaos.nemesis import Nemesis
from bitnexus.cluster.chaos.recording import RecordingClient, RecordingLedger
from bitnexus.cluster.chaos.run import HISTORY_FILE, Run, RunOptions
from bitnexus.cluster.chaos.scenario import Fault, Scenario, injection

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Generator
    from concurrent.futures import Future
    from pathlib import Path

    from bitnexus.cluster.chaos.fault_context import Effect, FaultContext
    from bitnexus.cluster.chaos.history import AnyLine
    from bitnexus.cluster.chaos.judge import Verdict
    from bitnexus.cluster.chaos.scenario import Injection

_Result = TypeVar("_Result")

_LONGEST_S: Final = 1_000_000.0
"""A fault without an end of its own lasts until somebody ends it."""
_START_S: Final = 60.0
_FINISH_S: Final = 180.0
_BEGIN_S: Final = 60.0
_END_S: Final = 120.0
DEFAULT_TIMEOUT_S: Final = 15.0
"""Of a client's call, unless it is given another."""

Target = str | list[str]
"""`leader`, `follower`, `random`, `minority`, `majority`, `all`, or nodes by name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SessionOptions:
    """What to start, and where its history and data go; `title` says what it is for."""

    out: Path
    title: str
    nodes: int = 3
    postgres: bool = False
    seed: int = 0
    settings: dict[str, object] = field(default_factory=dict)


@dataclass(slots=True)
class Strike:
    targets: tuple[str, ...]
    ending: asyncio.Event
    task: asyncio.Task[None]


class Trouble:
    """A fault that may be begun, once, in the way that suits the test."""

    def __init__(self, cluster: LedgerCluster, fault: Fault) -> None:
        self._cluster = cluster
        self._fault = fault
        self._strike: Strike | None = None

    def now(self) -> tuple[str, ...]:
        """Begin it without an event loop; whom it struck."""
        return self._keep(self._cluster.begin(self._fault).result(_BEGIN_S))

    def end(self) -> None:
        """End it, and return when all that it broke is repaired."""
        if self._strike is not None:
            self._cluster.end(self._strike).result(_END_S)

    def __await__(self) -> Generator[Any, None, tuple[str, ...]]:
        """Begin it; whom it struck."""
        return self._begin().__await__()

    async def __aenter__(self) -> tuple[str, ...]:
        return await self._begin()

    async def __aexit__(self, *_: object) -> None:
        if self._strike is not None:
            await asyncio.wrap_future(self._cluster.end(self._strike))

    def __enter__(self) -> tuple[str, ...]:
        return self.now()

    def __exit__(self, *_: object) -> None:
        self.end()

    async def _begin(self) -> tuple[str, ...]:
        return self._keep(await asyncio.wrap_future(self._cluster.begin(self._fault)))

    def _keep(self, strike: Strike) -> tuple[str, ...]:
        self._strike = strike
        return strike.targets


def _begin(kind: FaultKind, target: Target = "leader", **defaults: float) -> Callable[..., Trouble]:
    """A call of `ClusterNemesis`: it takes a target, `for_s`, and the numbers of the kind."""

    def begin(
        self: ClusterNemesis,
        target: Target = target,
        *,
        for_s: float | None = None,
        **numbers: Any,  # noqa: ANN401 - see `fault`
    ) -> Trouble:
        return self.fault(kind, target, for_s=for_s, **(defaults | numbers))

    return begin


class ClusterNemesis:
    """Breaks the cluster: `await nemesis.kill("leader")`, `async with nemesis.cut("leader"):`."""

    def __init__(self, cluster: LedgerCluster) -> None:
        self._cluster = cluster

    kill = _begin(FaultKind.KILL)
    """SIGKILL; the node is down until the end."""
    stop = _begin(FaultKind.STOP)
    """SIGTERM; the node is down until the end."""
    pause = _begin(FaultKind.PAUSE)
    """SIGSTOP; the node is there and does nothing until the end."""
    cut = _begin(FaultKind.ISOLATE)
    """The target reaches no other node, and no other node reaches it."""
    split = _begin(FaultKind.SPLIT, "minority")
    """Two sides that do not reach each other; the target is in the smaller one."""
    cut_one_way = _begin(FaultKind.ONE_WAY)
    """What the target sends to nodes does not arrive, or (`direction="in"`) what it is sent."""
    slow = _begin(FaultKind.SLOW_LINKS, "all", delay_ms=50.0, jitter_ms=50.0)
    """What the target sends to nodes and is sent by them comes late."""
    cut_clients = _begin(FaultKind.CUT_CLIENTS)
    lose_answers = _begin(FaultKind.LOST_ANSWERS)
    """Clients reach the target, and its answers do not reach them."""
    step_clock = _begin(FaultKind.CLOCK_STEP)
    """The target's wall clock is off by `step_s` seconds."""
    fill_disk = _begin(FaultKind.DISK_FULL)
    rolling_restart = _begin(FaultKind.ROLLING_RESTART, "all")
    """Each node is stopped and started in turn; it ends by itself."""
    transfer = _begin(FaultKind.TRANSFER, "random")
    """The leader is asked to hand over, to the target where that is a node by name."""

    def cut_between(self, *nodes: str, for_s: float | None = None) -> Trouble:
        """Of these nodes, by name, no one reaches another."""
        return self.fault(FaultKind.CUT_LINK, list(nodes), for_s=for_s)

    def fault(
        self,
        kind: FaultKind | str,
        target: Target | None = None,
        *,
        for_s: float | None = None,
        **numbers: Any,  # noqa: ANN401 - each kind has numbers of its own, checked by `Scenario`
    ) -> Trouble:
        """Any kind that scenarios know, with its numbers; raises ValueError where begun."""
        fault = Fault(kind=FaultKind(kind), at_s=0.0, for_s=for_s, target=target, **numbers)
        return Trouble(self._cluster, fault)

    async def heal(self) -> None:
        await asyncio.wrap_future(self._cluster.heal())

    def heal_now(self) -> None:
        """The same without an event loop."""
        self._cluster.heal().result(_END_S)


class ClusterHistory:
    """What was asked, heard and done; judged when the test is over."""

    def __init__(self, cluster: LedgerCluster) -> None:
        self._cluster = cluster
        self._clients = 0

    @property
    def path(self) -> Path:
        """The file, in the format `bitnexus-history/1`."""
        return self._cluster.options.out / HISTORY_FILE

    @property
    def now_us(self) -> int:
        return self._cluster.context.journal.now_us

    @property
    def operations(self) -> int:
        return self._cluster.context.journal.operations

    def add(self, line: AnyLine) -> None:
        """Write a line: an operation of an application that does not use `client`."""
        self._cluster.add(line)

    def client(self, urls: list[str], *, timeout_s: float = DEFAULT_TIMEOUT_S) -> RecordingClient:
        """A `LedgerClient` whose calls are written down; use it with `async with`."""
        return self._factory(urls, timeout_s)()

    def blocking_client(
        self, urls: list[str], *, timeout_s: float = DEFAULT_TIMEOUT_S
    ) -> RecordingLedger:
        """Return a `Ledger` that records its calls. Use it with `with`."""
        return RecordingLedger(urls, self._factory(urls, timeout_s))

    def _factory(self, urls: list[str], timeout_s: float) -> Callable[[], RecordingClient]:
        self._clients += 1
        return partial(
            RecordingClient,
            urls,
            number=self._clients,
            add=self.add,
            now_us=lambda: self.now_us,
            timeout_s=timeout_s,
        )


class LedgerCluster:
    """A real cluster of node processes, behind a network that can be broken.

    Code that has the cluster's URLs can write without being recorded. So reading `urls`,
    `port_urls` or `url` turns off the rules that need a record of every write.

    It lives on a thread of its own, with the proxies that stand for the network: what blocks the
    owner's loop does not freeze it. Everything public here may be called from any thread.
    """

    def __init__(self, options: SessionOptions) -> None:
        """Nothing runs before `start`."""
        self.nemesis = ClusterNemesis(self)
        self.history = ClusterHistory(self)
        self.options = options
        self._scenario = Scenario(
            name="pytest",
            story=options.title,
            nodes=options.nodes,
            postgres=options.postgres,
            seed=options.seed,
        )
        self._run: Run | None = None
        self._context: FaultContext | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._finished = asyncio.Event()
        self._began = threading.Event()
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="ledger under test")
        self._life: Future[tuple[str, ...]] | None = None
        self._strikes: list[Strike] = []
        self._numbers = 0
        self._pid = os.getpid()
        self._has_unrecorded_clients = mmap.mmap(-1, 1)
        """A flag in shared memory, so that a forked server of the application can set it."""

    @property
    def context(self) -> FaultContext:
        """The cluster, for whoever only looks."""
        assert self._context is not None, "the session was started"
        return self._context

    @property
    def names(self) -> tuple[str, ...]:
        """The nodes, `node1` and so on."""
        return self.context.site.names

    @property
    def urls(self) -> list[str]:
        """HTTP of the nodes, as clients reach it: through the network that can be broken."""
        return [self.url(name) for name in self.names]

    @property
    def port_urls(self) -> list[str]:
        self._has_unrecorded_clients[0] = True
        return [node.port_url for node in self.context.site.nodes.values()]

    @property
    def postgres_dsn(self) -> str | None:
        return self.context.site.dsn

    def url(self, name: str) -> str:
        """HTTP of one node; raises KeyError."""
        self._has_unrecorded_clients[0] = True
        return self.context.site.nodes[name].client_url

    def leader(self) -> str | None:
        """Who leads, as it was seen last, a few times a second; None if nobody was."""
        return self.context.observer.leader()

    def client(self, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> RecordingClient:
        """A `LedgerClient` for all nodes whose calls are written down."""
        return self.history.client(self._client_urls(), timeout_s=timeout_s)

    def blocking_client(self, *, timeout_s: float = DEFAULT_TIMEOUT_S) -> RecordingLedger:
        """Return a blocking `Ledger` for all nodes that records its calls."""
        return self.history.blocking_client(self._client_urls(), timeout_s=timeout_s)

    def _client_urls(self) -> list[str]:
        return [self.context.site.nodes[name].client_url for name in self.names]

    def start(self) -> Self:
        """Start it and wait for its first leader; raises ClusterError."""
        self._life = self._thread.submit(lambda: asyncio.run(self._main()))
        self._life.add_done_callback(lambda _: self._began.set())
        if not self._began.wait(_START_S):
            raise TimeoutError(f"the cluster has not begun to work within {_START_S:g} s")
        if self._life.done():
            self._life.result()
        return self

    def begin(self, fault: Fault) -> Future[Strike]:
        """Begin a fault; done once it is at work.

        Raises ValueError at once for a fault that makes no sense; the future, SkippedError where it
        cannot strike now.
        """
        return self.call(self._begin(self._injection(fault)))

    def end(self, strike: Strike) -> Future[None]:
        return self.call(self._end(strike))

    def heal(self) -> Future[None]:
        return self.call(self._heal())

    def add(self, line: AnyLine) -> None:
        assert self._loop is not None, "the session was started"
        if os.getpid() == self._pid:
            self._loop.call_soon_threadsafe(self.context.journal.add, line)
        else:  # the thread that writes the history does not exist in a forked process
            self._has_unrecorded_clients[0] = True

    def finish(self) -> tuple[str, ...]:
        """Heal, stop the nodes and read their chains; what the harness itself saw that must not be.

        Harmless when repeated. Raises whatever ended the session before its time.
        """
        if self._life is None:
            return ()
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):  # it has ended by itself
                self._loop.call_soon_threadsafe(self._finished.set)
        try:
            return self._life.result(_FINISH_S)
        except TimeoutError:
            if self._loop is not None and self._run is not None:
                self._loop.call_soon_threadsafe(self._run.kill_now)
            raise
        finally:
            self._thread.shutdown(wait=False)

    def judge(self) -> Verdict:
        self.finish()
        return judge(HistoryReader(self.history.path))

    def call(self, work: Coroutine[None, None, _Result]) -> Future[_Result]:
        assert self._loop is not None, "the session was started"
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    # On the thread of the cluster

    async def _main(self) -> tuple[str, ...]:
        self._loop = asyncio.get_running_loop()
        options = RunOptions(
            scenario=self._scenario,
            out=self.options.out,
            settings=self.options.settings,
            work=self._work,
        )
        self._run = Run(options)
        return await self._run.execute()

    async def _work(self, context: FaultContext) -> None:
        self._context = context
        self._began.set()
        try:
            await self._finished.wait()
        finally:
            context.journal.has_unrecorded_clients = bool(self._has_unrecorded_clients[0])
            await self._heal()

    def _injection(self, fault: Fault) -> Injection:
        self._numbers += 1
        defaults = FAULT_DEFAULTS[fault.kind]
        for_s = fault.for_s
        if for_s is None:  # what is over in a moment does not wait to be ended
            for_s = _LONGEST_S if any(defaults.for_s) else 0.0
        fault = msgspec.structs.replace(fault, at_s=0.0, for_s=for_s)
        # A scenario refuses what makes no sense.
        msgspec.structs.replace(self._scenario, duration_s=_LONGEST_S, fault=[fault])
        return injection(fault, number=self._numbers, seed=self.options.seed, last_s=_LONGEST_S)

    async def _begin(self, planned: Injection) -> Strike:
        ending = asyncio.Event()
        begun: asyncio.Future[Effect] = asyncio.get_running_loop().create_future()
        nemesis = Nemesis(replace(self.context, healing=ending))
        task = nemesis.begin(planned, begun=begun)
        either: set[asyncio.Future[Any]] = {task, begun}
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if not begun.done():
            task.result()
        strike = Strike(begun.result().targets, ending, task)
        self._strikes.append(strike)
        return strike

    async def _end(self, strike: Strike) -> None:
        strike.ending.set()
        await strike.task

    async def _heal(self) -> None:
        strikes, self._strikes = self._strikes, []
        for strike in strikes:
            strike.ending.set()
        await asyncio.gather(*(strike.task for strike in strikes))
