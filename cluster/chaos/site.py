"""The cluster under test: real processes, with a proxy in front of each of their sockets.

A node's addresses in the chain are those of its proxies; where it listens itself is a key of its
own `node.toml` (`peer_bind`). Faults hold a node down, or pause it, each by itself: it is back when
the last of them has let go. Relies on `cluster.local.folder` and `cluster.local.process` for
folders and processes, on `cluster.local.postgres` for PostgreSQL, and on `cluster.chaos.proxy` for
the links.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections import Counter
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, Final, Protocol

from bitnexus.cluster.chaos.history import CLIENTS
from bitnexus.cluster.chaos.proxy import Links, Proxy
from bitnexus.cluster.chaos.sockets import owner_of
from bitnexus.cluster.chaos.world import World
from bitnexus.cluster.errors import ClusterError
from bitnexus.cluster.local.folder import Shape, free_ports, open_folder
from bitnexus.cluster.local.postgres import KeptDatabase, PostgresError
from bitnexus.cluster.local.process import (
    Backoff,
    Program,
    SupervisedProcess,
    describe_exit,
    send_signal,
)
from bitnexus.cluster.local.supervisor import LOG_FILE, PERMANENT_CODES
from bitnexus.node.cli.errors import ExitCode
from bitnexus.node.config import NODE_FILE, dump_toml, load_config, split_address, url_of
from bitnexus.node.files.staged import write_whole

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path

    from bitnexus.cluster.chaos.proxy import Condition, Link
    from bitnexus.cluster.local.folder import ClusterFolder
    from bitnexus.consensus.membership.members import Genesis, Member

LOOPBACK: Final = "127.0.0.1"
ANY_PORT: Final = f"{LOOPBACK}:0"
_STOP_S: Final = 5.0
_LAWFUL_ENDS: Final = frozenset(
    {-signal.SIGKILL, ExitCode.PORT_IN_USE, ExitCode.FOLDER_IN_USE, ExitCode.LOST_CHAIN}
)
"""By which a node ends for what the harness or the machine has done: a fault kills it, or wipes its
folder, and what it had started may hold ports and folder for a moment longer."""
_ENDS_OF_FULL_DISKS: Final = frozenset({ExitCode.DISK_FAILED, ExitCode.FOLDER_UNWRITABLE})


def launch_command(data_dir: Path, world: Path) -> Sequence[str]:
    return (
        *(sys.executable, "-P", "-m", "bitnexus.cluster.chaos.world"),
        *("--world", str(world), "--data-dir", str(data_dir)),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteOptions:
    """What to run. `command` makes the command line from a data folder and a world's file."""

    data_dir: Path
    nodes: int = 3
    postgres: bool = True
    seed: int = 0
    settings: dict[str, object] = field(default_factory=dict)
    """Keys of `node.toml` beyond addresses, the same for all nodes."""
    command: Callable[[Path, Path], Sequence[str]] = launch_command


@dataclass(slots=True, kw_only=True)
class SiteNode:
    name: str
    public_key: bytes
    data_dir: Path
    peer: str
    """Where others look for it: its proxy."""
    peer_bind: str
    http: str
    client_bind: str
    world: World | None
    """What it believes of its clock and its disk; None where that cannot be told."""
    process: Process
    proxies: tuple[Proxy, ...] = ()
    watched: str | None = None
    """Where its HTTP answers whatever is cut; None: at `http`."""

    @property
    def url(self) -> str:
        """Its HTTP, past every fault of the network: for who runs the cluster."""
        return url_of(self.watched or self.http)

    @property
    def client_url(self) -> str:
        return url_of(self.proxies[1].address if self.proxies else self.http)

    @property
    def port_url(self) -> str:
        address = self.proxies[2].address if self.proxies else self.client_bind
        return f"tcp://{address}?key={self.public_key.hex()}"


class Process(Protocol):
    """What is asked of a node's process, whoever has started it."""

    @property
    def pid(self) -> int | None:
        """The process id while it runs."""

    async def start(self) -> None:
        """Have it run from now on."""

    async def stop(self, *, deadline_s: float) -> None:
        """Have it end in order, or at the deadline in any case; returns when it is gone."""

    def kill_now(self) -> None:
        """Kill it without waiting."""


class Ways(Protocol):
    """What faults do to the ways between nodes, be these proxies or cables."""

    def put(self, fault: int, pairs: Iterable[tuple[str, str]], condition: Condition) -> None: ...
    def lift(self, fault: int, pairs: Iterable[tuple[str, str]] | None = None) -> None: ...
    def reset(self, pairs: Iterable[tuple[str, str]]) -> None: ...


class Site:
    """Starts, breaks and stops the processes of one data folder."""

    realm = ""
    """What the names of this run's users and new nodes begin with, where others are too."""
    first_index = 0
    """The first block that may hold anything of this run."""
    is_shared = False
    """Whether it was there before the run, and goes on after it."""
    has_ports = True
    """Whether clients may ask the nodes' client ports."""

    def __init__(self, options: SiteOptions, *, report: Callable[[str], None]) -> None:
        """Say what happens to the processes, one line each, to `report`."""
        self.options = options
        self.links: Ways = Links(Random(f"{options.seed}/links"))
        self.nodes: dict[str, SiteNode] = {}
        self.strangers: dict[str, SupervisedProcess] = {}
        """Processes that are no members and run beside them for a while."""
        self.is_stopping = False
        self.crashes: Counter[str] = Counter()
        """How often each node has ended by itself, and how; ends by faults are none."""
        self._report = report
        self._folder: ClusterFolder | None = None
        self.database: KeptDatabase | None = None
        self._down: Counter[str] = Counter()
        self._paused: Counter[str] = Counter()
        self._changing: dict[str, asyncio.Lock] = {}

    @property
    def genesis(self) -> Genesis:
        assert self._folder is not None, "the site was started"
        return self._folder.genesis

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self.nodes)

    @property
    def dsn(self) -> str | None:
        return None if self.database is None else self.database.dsn

    def path(self, *names: str) -> Path:
        return self.options.data_dir.joinpath(*names)

    # Life

    async def start(self) -> None:
        """Start the database, the proxies and the nodes; raises ClusterError."""
        self._folder = self._open_folder()
        try:
            await self._start_database()
            for member in self._folder.members:
                await self.place(member)
            for node in self.nodes.values():
                await node.process.start()
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """End every process and close every proxy. Harmless when repeated."""
        await self.stop_nodes()
        for node in self.nodes.values():
            for proxy in node.proxies:
                await proxy.close()
        if self.database is not None:
            await self.database.stop()
        if self._folder is not None:
            self._folder.close()

    async def stop_nodes(self) -> None:
        """End the nodes and whoever else runs beside them; the database stays."""
        self.is_stopping = True
        for name in self.nodes:
            self._signal(name, signal.SIGCONT)
        processes = [*self.strangers.values(), *(node.process for node in self.nodes.values())]
        async with asyncio.TaskGroup() as group:
            for process in processes:
                group.create_task(process.stop(deadline_s=_STOP_S))

    def kill_now(self) -> None:
        self.is_stopping = True
        for process in (*self.strangers.values(), *(one.process for one in self.nodes.values())):
            process.kill_now()
        if self.database is not None:
            self.database.kill_now()

    # Faults of processes

    def kill(self, names: Iterable[str]) -> None:
        """SIGKILL, all of them in one moment; each stays down until `release` was called."""
        for name in names:
            pid = self.pid(name)
            self._down[name] += 1
            self.nodes[name].process.kill_now()
            _wake_orphans(pid)

    async def hold(self, name: str) -> None:
        self._down[name] += 1
        async with self._lock(name):
            pid, node = self.pid(name), self.nodes.get(name)
            if node is not None:
                await node.process.stop(deadline_s=_STOP_S)
                _wake_orphans(pid)

    async def release(self, name: str) -> None:
        """One fault lets go of a node that is down: it starts unless another one holds it."""
        self._down[name] -= 1
        assert self._down[name] >= 0, "let go of once for each hold"
        async with self._lock(name):
            node = self.nodes.get(name)
            if node is not None and self._down[name] == 0 and not self.is_stopping:
                await node.process.stop(deadline_s=_STOP_S)
                await node.process.start()

    def crash(self, name: str) -> None:
        self._signal(name, signal.SIGKILL)

    def pause(self, name: str) -> None:
        """SIGSTOP for the node and what it has started."""
        self._paused[name] += 1
        self._signal(name, signal.SIGSTOP)

    def resume(self, name: str) -> None:
        """One fault lets a paused node go on, unless another one pauses it."""
        self._paused[name] -= 1
        if self._paused[name] == 0:
            self._signal(name, signal.SIGCONT)

    def is_down(self, name: str) -> bool:
        """Whether a fault holds it down, or it is paused."""
        return self._down[name] > 0 or self._paused[name] > 0

    def pid(self, name: str) -> int | None:
        node = self.nodes.get(name)
        return None if node is None else node.process.pid

    # Members

    def new_addresses(self, _: str) -> tuple[str, str]:
        """Where a node that joins may be looked for by its peers, and asked over HTTP."""
        peer, http = self.two_ports()
        return f"{LOOPBACK}:{peer}", f"{LOOPBACK}:{http}"

    async def place(self, member: Member) -> SiteNode:
        """Set up what surrounds a node whose folder is there: proxies, `node.toml`, its world."""
        bind, client = self._binds(member)
        data_dir = self.path(member.name)
        world = World(self.path(f"{member.name}.world"))
        node = SiteNode(
            name=member.name,
            public_key=member.public_key,
            data_dir=data_dir,
            peer=member.peer,
            peer_bind=bind,
            http=member.http,
            client_bind=client,
            world=world,
            process=self._process(member.name, data_dir, world),
        )
        node.proxies = await self._proxies(node)
        self._write_settings(node)
        self.nodes[node.name] = node
        return node

    async def forget(self, name: str) -> None:
        """A node is gone for good: its process ends, nothing listens for it any more."""
        node = self.nodes[name]
        async with self._lock(name):
            await node.process.stop(deadline_s=_STOP_S)
        del self.nodes[name]
        for proxy in node.proxies:
            await proxy.close()

    def two_ports(self, *new: Member) -> list[int]:
        """Free ones that are no node's, nor one of `new`, though nothing may listen there now."""
        addresses = [
            address for one in (*self.genesis.members, *new) for address in (one.peer, one.http)
        ]
        for node in self.nodes.values():
            addresses += [node.peer, node.peer_bind, node.http, node.client_bind]
        taken = {split_address(address)[1] for address in addresses}
        return free_ports(LOOPBACK, 2, taken=taken)

    async def run_stranger(self, name: str, data_dir: Path) -> SupervisedProcess:
        """Run a process that is no member, from a folder of its own, until it is stopped."""
        world = World(self.path(f"{name}.world"))
        world.close()
        process = self._process(name, data_dir, world)
        self.strangers[name] = process
        await process.start()
        return process

    async def end_stranger(self, name: str) -> None:
        await self.strangers.pop(name).stop(deadline_s=_STOP_S)

    def _open_folder(self) -> ClusterFolder:
        """The folder of a new cluster, which takes free addresses; raises ClusterError."""
        return open_folder(self.options.data_dir, Shape(nodes=self.options.nodes, http_port=0))

    def _binds(self, member: Member) -> tuple[str, str]:
        """Where a node itself listens for peers and for clients of its port."""
        peer, client = self.two_ports(member)
        return f"{LOOPBACK}:{peer}", f"{LOOPBACK}:{client}"

    def _process(self, name: str, data_dir: Path, world: World) -> SupervisedProcess:
        program = Program(
            name=name,
            command=self._command(name, data_dir, world),
            log=self.path(f"{name}.{LOG_FILE}"),
            permanent_codes=PERMANENT_CODES,
        )
        return SupervisedProcess(
            program,
            report=self._report,
            backoff=_backoff(),
            on_end=lambda code: self._note_end(name, code),
        )

    def _note_end(self, name: str, code: int) -> None:
        """Keep an end that no fault explains; strangers may end as they like."""
        node = self.nodes.get(name)
        if node is None or code in _LAWFUL_ENDS:
            return
        if code in _ENDS_OF_FULL_DISKS and node.world is not None and node.world.was_full:
            return
        self.crashes[f"{name} {describe_exit(code)}"] += 1

    def _command(self, _: str, data_dir: Path, world: World) -> Sequence[str]:
        return self.options.command(data_dir, world.file)

    def _write_settings(self, node: SiteNode) -> None:
        host, port = split_address(node.http)
        document: dict[str, object] = {
            "name": node.name,
            "http_host": host,
            "http_port": port,
            "peer_bind": node.peer_bind,
            "client_bind": node.client_bind,
        }
        if self.dsn is not None:
            document["postgres_dsn"] = self.dsn
        file = node.data_dir / NODE_FILE
        write_whole(file, dump_toml(document | self.options.settings))
        load_config(file)

    async def _proxies(self, node: SiteNode) -> tuple[Proxy, ...]:
        assert isinstance(self.links, Links), "there are proxies in this network"
        name, peer, links = node.name, split_address(node.peer), self.links
        clients = (links.link(CLIENTS, name), links.link(name, CLIENTS))

        def peers(source: tuple[str, int]) -> tuple[Link, Link] | None:
            owner = owner_of(source, peer, self._pids())
            if owner is None:
                return None
            link = links.link(owner, name)
            return link, link

        proxies = (
            Proxy(node.peer, node.peer_bind, peers),
            Proxy(ANY_PORT, node.http, lambda _: clients),
            Proxy(ANY_PORT, node.client_bind, lambda _: clients),
        )
        for proxy in proxies:
            await proxy.start()
        return proxies

    def _pids(self) -> dict[int, str]:
        """Whose process is whose; strangers have names of their own."""
        processes = {name: node.process for name, node in self.nodes.items()} | self.strangers
        return {one.pid: name for name, one in processes.items() if one.pid is not None}

    def _signal(self, name: str, number: signal.Signals) -> None:
        """Send a signal to a node; one that stops or continues, to what it has started too."""
        send_signal(self.pid(name), number, to_group=number is not signal.SIGKILL)

    def _lock(self, name: str) -> asyncio.Lock:
        """Starts and stops of one node come one after the other."""
        return self._changing.setdefault(name, asyncio.Lock())

    async def _start_database(self) -> None:
        if not self.options.postgres:
            return
        self.database = KeptDatabase(
            self.path("postgres"), restart=True, backoff=_backoff(), report=self._report
        )
        try:
            await self.database.start()
        except PostgresError as error:
            raise ClusterError(str(error), ExitCode.POSTGRES) from error


def _wake_orphans(pid: int | None) -> None:
    """What a node had started ends by itself once its node is gone, unless it is paused."""
    send_signal(pid, signal.SIGCONT, to_group=True)


def _backoff() -> Backoff:
    """A quick supervisor: how soon a node is back is not what is to be found out."""
    return Backoff(first_s=0.1, limit_s=1.0, healthy_s=2.0)
