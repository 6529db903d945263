"""Data directories of real clusters, and nodes that run on them in the test's process."""

import atexit
import socket
from collections import deque
from contextlib import AsyncExitStack, asynccontextmanager

from bitnexus.consensus.membership.members import Genesis, Member, dump_genesis
from bitnexus.node.config import NodeConfig
from bitnexus.node.keys.identity import create_identity
from bitnexus.node.runtime.node import Node

MAX_RESERVED = 64
_reserved = deque()


def free_ports(count):
    """Reserve ports for servers that start later, or that restart.

    Each port stays bound to a socket that does not listen. Linux then assigns it to no other
    socket, but a server with `SO_REUSEADDR` can bind it. The oldest reservations are released.
    """
    return [_reserve() for _ in range(count)]


def _reserve():
    if len(_reserved) == MAX_RESERVED:
        _reserved.popleft().close()
    held = socket.socket()
    _reserved.append(held)
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind(("127.0.0.1", 0))
    return held.getsockname()[1]


@atexit.register
def _release():
    while _reserved:
        _reserved.pop().close()


def cluster_folders(base, size, *, hosts=("127.0.0.1",) * 9, **settings):
    """Create the data directories of a new cluster. `hosts` are the peer addresses' hosts.

    By default, the chain keeps format 1, so that no switch block competes with a test's blocks.
    """
    settings.setdefault("initial_chain_format", 1)
    identities = {}
    for number in range(1, size + 1):
        folder = base / f"node{number}"
        folder.mkdir()
        identities[folder.name] = create_identity(folder / "identity.key")
    members = tuple(
        Member(
            name=name,
            public_key=identity.public_key,
            peer=f"{host}:{port}",
            http=f"127.0.0.1:{port}",
        )
        for (name, identity), host, port in zip(
            identities.items(), hosts[:size], free_ports(size), strict=True
        )
    )
    text = dump_genesis(Genesis(name="test", created_us=1_700_000_000_000_000, members=members))
    for name in identities:
        (base / name / "genesis.json").write_text(text, encoding="utf-8")
    return [
        NodeConfig(data_dir=base / name, name=name, http_port=0, **settings) for name in identities
    ]


@asynccontextmanager
async def started_nodes(configs):
    """Yield a running node for each existing data directory."""
    async with AsyncExitStack() as stack:
        yield await start_all(stack, configs)


async def start_all(stack, configs):
    """Start the nodes in order. They stop with the stack."""
    nodes = [Node(config) for config in configs]
    for node in nodes:
        await stack.enter_async_context(node)
    return nodes
