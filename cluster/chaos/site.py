"""The cluster under test: real node processes, with a proxy in front of each socket.

The chain lists each node's proxy as its peer address, and `peer_bind` in `node.toml` sets the
address that the node binds. Kills and pauses are reference-counted: a node comes back when the last
fault releases it.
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
from bitnexus.cluster.local.directory import Shape, free_ports, open_directory
from bitnexus.cluster.local.postgres import PostgresError, SupervisedPostgres
from bitnexus.cluster.local.process import (
    Backoff,
    Program,
    SupervisedProcess,
    describe_exit,
    send_signal,
)
from bitnexus.cluster.local.supervisor import LOG_FILE, PERMANENT_CODES
from bitnexus.node.config import NODE_FILE, dump_toml, load_config, split_address, url_of
from bitnexus.node.process.errors import ExitCode
from bitnexus.node.system.files.staged import write_atomically

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path

    from bitnexus.cluster.chaos.proxy import Condition, Link
    from bitnexus.cluster.local.directory import ClusterDirectory
    from bitnexus.consensus.membership.members import Genesis, Member

LOOPBACK: Final = "127.0.0.1"
ANY_PORT: Final = f"{LOOPBACK}:0"
_STOP_S: Final = 5.0
_EXPECTED_EXITS: Final = frozenset(
    {-signal.SIGKILL, ExitCode.PORT_IN_USE, ExitCode.FOLDER_IN_USE, ExitCode.LOST_CHAIN}
)
"""Expected exit codes: a fault killed or wiped the node, or its children still hold a resource."""
_FULL_DISK_EXITS: Final = frozenset({ExitCode.DISK_FAILED, ExitCode.FOLDER_UNWRITABLE})


def launch_command(data_dir: Path, world: Path) -> Sequence[str]:
    return (
        *(sys.executable, "-P", "-m", "bitnexus.cluster.chaos.world"),
        *("--world", str(world), "--data-dir", str(data_dir)),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteOptions:
    """The cluster's settings. `command` builds a node's command line (see `launch_command`)."""

    data_dir: Path
    nodes: int = 3
    postgres: bool = True
    seed: int = 0
    settings: dict[str, object] = field(default_factory=dict)
    """Additional `node.toml` settings for all nodes."""
    command: Callable[[Path, Path], Sequence[str]] = launch_command


@dataclass(slots=True, kw_only=True)
class SiteNode:
    name: str
    public_key: bytes
    data_dir: Path
    peer: str
    """The advertised peer address, on which the node's proxy listens."""
    peer_bind: str
    http: str
    client_bind: str
    world: World | None
    """Controls the node's clock and free disk space. None for an external node."""
    process: Process
    proxies: tuple[Proxy, ...] = ()
    watched: str | None = None
    """An HTTP address that faults never cut. If None, `http` is used."""

    @property
    def url(self) -> str:
        """The node's HTTP URL that bypasses all network faults, for administration."""
        return url_of(self.watched or self.http)

    @property
    def client_url(self) -> str:
        return url_of(self.proxies[1].address if self.proxies else self.http)

    @property
    def port_url(self) -> str:
        address = self.proxies[2].address if self.proxies else self.client_bind
        return f"tcp://{address}?key={self.public_key.hex()}"


class Process(Protocol):
    """The interface of a node process, whether the harness or an external supervisor owns it."""

    @property
    def pid(self) -> int | None:
        """The process id while it runs."""

    async def start(self) -> None:
        """Start the process and keep it running."""

    async def stop(self, *, deadline_s: float) -> None:
        """Stop the process gracefully, kill it at the deadline, and wait for it to exit."""

    def kill_now(self) -> None:
        """Kill the process without waiting."""


class LinkControl(Protocol):
    """The link operations that network faults use, implemented by proxies or namespaces."""

    def put(self, fault: int, pairs: Iterable[tuple[str, str]], condition: Condition) -> None: ...
    def lift(self, fault: int, pairs: Iterable[tuple[str, str]] | None = None) -> None: ...
    def reset(self, pairs: Iterable[tuple[str, str]]) -> None: ...


class Site:
    """Starts and stops the processes of one cluster, and applies process faults to them."""

    realm = ""
    """The prefix of this run's user ids and new node names on a joined cluster."""
    first_index = 0
    """The first block that can contain transactions of this run."""
    is_shared = False
    """True if the cluster existed before the run and keeps running after it."""
    has_ports = True
    """True if clients can use the nodes' client ports."""

    def __init__(self, options: SiteOptions, *, report: Callable[[str], None]) -> None:
        """Prepare the cluster. `report` receives one line for each process event."""
        self.options = options
        self.links: LinkControl = Links(Random(f"{options.seed}/links"))
        self.nodes: dict[str, SiteNode] = {}
        self.impostors: dict[str, SupervisedProcess] = {}
        """Temporary processes that are not members of the cluster."""
        self.is_stopping = False
        self.crashes: Counter[str] = Counter()
        """Counts of the exits that no fault caused, keyed by a description with the node's name."""
        self._report = report
        self._folder: ClusterDirectory | None = None
        self.database: SupervisedPostgres | None = None
        self._down: Counter[str] = Counter()
        self._paused: Counter[str] = Counter()
        self._changing: dict[str, asyncio.Lock] = {}

    @property
    def genesis(self) -> Genesis:
        assert self._folder is not None, "the site must be started first"
        return self._folder.genesis

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(self.nodes)

    @property
    def dsn(self) -> str | None:
        return None if self.database is None else self.database.dsn

    def path(self, *names: str) -> Path:
        return self.options.data_dir.joinpath(*names)

    # Lifecycle

    async def start(self) -> None:
        """Start the database, the proxies and the nodes, or raise ClusterError."""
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
        """Stop every process and close every proxy. Repeated calls are safe."""
        await self.stop_nodes()
        for node in self.nodes.values():
            for proxy in node.proxies:
                await proxy.close()
        if self.database is not None:
            await self.database.stop()
        if self._folder is not None:
            self._folder.close()

    async def stop_nodes(self) -> None:
        """Stop the nodes and non-member processes, but not the database."""
        self.is_stopping = True
        for name in self.nodes:
            self._signal(name, signal.SIGCONT)
        processes = [*self.impostors.values(), *(node.process for node in self.nodes.values())]
        async with asyncio.TaskGroup() as group:
            for process in processes:
                group.create_task(process.stop(deadline_s=_STOP_S))

    def kill_now(self) -> None:
        self.is_stopping = True
        for process in (*self.impostors.values(), *(one.process for one in self.nodes.values())):
            process.kill_now()
        if self.database is not None:
            self.database.kill_now()

    # Process faults

    def kill(self, names: Iterable[str]) -> None:
        """Kill the nodes at once with SIGKILL. Each stays down until `release` is called."""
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
        """Release one fault's hold on a node, and start the node if no other hold remains."""
        self._down[name] -= 1
        assert self._down[name] >= 0, "each release must match an earlier hold"
        async with self._lock(name):
            node = self.nodes.get(name)
            if node is not None and self._down[name] == 0 and not self.is_stopping:
                await node.process.stop(deadline_s=_STOP_S)
                await node.process.start()

    def crash(self, name: str) -> None:
        self._signal(name, signal.SIGKILL)

    def pause(self, name: str) -> None:
        """Send SIGSTOP to a node's process group."""
        self._paused[name] += 1
        self._signal(name, signal.SIGSTOP)

    def resume(self, name: str) -> None:
        """Release one fault's pause of a node, and resume the node if no other pause remains."""
        self._paused[name] -= 1
        if self._paused[name] == 0:
            self._signal(name, signal.SIGCONT)

    def is_down(self, name: str) -> bool:
        """Return whether a fault keeps the node stopped or paused."""
        return self._down[name] > 0 or self._paused[name] > 0

    def pid(self, name: str) -> int | None:
        node = self.nodes.get(name)
        return None if node is None else node.process.pid

    # Members

    def new_addresses(self, _: str) -> tuple[str, str]:
        """Return free peer and HTTP addresses for a joining node."""
        peer, http = self.two_ports()
        return f"{LOOPBACK}:{peer}", f"{LOOPBACK}:{http}"

    async def place(self, member: Member) -> SiteNode:
        """Set up the proxies, `node.toml` and `World` file for an initialized node."""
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
        """Remove a node permanently: stop its process and close its proxies."""
        node = self.nodes[name]
        async with self._lock(name):
            await node.process.stop(deadline_s=_STOP_S)
        del self.nodes[name]
        for proxy in node.proxies:
            await proxy.close()

    def two_ports(self, *new: Member) -> list[int]:
        """Return two free ports not assigned to any node, including stopped and `new` nodes."""
        addresses = [
            address for one in (*self.genesis.members, *new) for address in (one.peer, one.http)
        ]
        for node in self.nodes.values():
            addresses += [node.peer, node.peer_bind, node.http, node.client_bind]
        taken = {split_address(address)[1] for address in addresses}
        return free_ports(LOOPBACK, 2, taken=taken)

    async def run_impostor(self, name: str, data_dir: Path) -> SupervisedProcess:
        """Start a non-member node process from its own data directory."""
        world = World(self.path(f"{name}.world"))
        world.close()
        process = self._process(name, data_dir, world)
        self.impostors[name] = process
        await process.start()
        return process

    async def end_impostor(self, name: str) -> None:
        await self.impostors.pop(name).stop(deadline_s=_STOP_S)

    def _open_folder(self) -> ClusterDirectory:
        """Create a cluster directory with free ports, or raise ClusterError."""
        return open_directory(self.options.data_dir, Shape(nodes=self.options.nodes, http_port=0))

    def _binds(self, member: Member) -> tuple[str, str]:
        """Return the addresses that a node binds for peers and for its client port."""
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
        """Count a member's exit if no fault explains it. Exits of non-members are ignored."""
        node = self.nodes.get(name)
        if node is None or code in _EXPECTED_EXITS:
            return
        if code in _FULL_DISK_EXITS and node.world is not None and node.world.was_full:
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
        write_atomically(file, dump_toml(document | self.options.settings))
        load_config(file)

    async def _proxies(self, node: SiteNode) -> tuple[Proxy, ...]:
        assert isinstance(self.links, Links), "this site must use the proxy network"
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
        """Return the names of all running nodes and non-members by process id."""
        processes = {name: node.process for name, node in self.nodes.items()} | self.impostors
        return {one.pid: name for name, one in processes.items() if one.pid is not None}

    def _signal(self, name: str, number: signal.Signals) -> None:
        """Signal a node's process group, except that SIGKILL goes only to the node itself."""
        send_signal(self.pid(name), number, to_group=number is not signal.SIGKILL)

    def _lock(self, name: str) -> asyncio.Lock:
        """Return the lock that serializes the starts and stops of one node."""
        return self._changing.setdefault(name, asyncio.Lock())

    async def _start_database(self) -> None:
        if not self.options.postgres:
            return
        self.database = SupervisedPostgres(
            self.path("postgres"), restart=True, backoff=_backoff(), report=self._report
        )
        try:
            await self.database.start()
        except PostgresError as error:
            raise ClusterError(str(error), ExitCode.POSTGRES) from error


def _wake_orphans(pid: int | None) -> None:
    """Resume a dead node's paused child processes, so that they notice its death and exit."""
    send_signal(pid, signal.SIGCONT, to_group=True)


def _backoff() -> Backoff:
    """Return a short restart backoff, because runs do not test the supervisor's delays."""
    return Backoff(first_s=0.1, limit_s=1.0, healthy_s=2.0)
