"""The known-bad control: raftos runs on current Python, and a newline byte corrupts its log.

If the `control` requirements are missing, these tests fail with instructions instead of being
skipped, because a skipped control proves nothing.
"""

import asyncio
import contextlib
import json
import socket
import sys

import pytest

from tests.control import raftos_adapter
from tests.house_rules import ROOT

pytestmark = pytest.mark.control

TIMEOUT_S = 15.0
CLUSTERS = 4
"""The number of attempts, each with a new cluster.

A cluster whose leader fails with an uncommitted entry never commits again, because raftos stops
counting at the first entry of an older term.
"""

NEWLINES = [
    pytest.param(1, {"memo": "two\nlines"}, id="newline in a text"),
    pytest.param(1, {"digest": b"\x01\n\x02"}, id="newline in bytes"),
    pytest.param(1, {"amount": 10}, id="the number ten"),
    pytest.param(1, {"amount": 0x0A00}, id="a number with that byte"),
    pytest.param(10, {"amount": 1}, id="the tenth term"),
    pytest.param(1, {"parts": [9, 10, 11]}, id="ten in a list"),
]


class ControlNode:
    """One raftos node in a separate process, controlled through its pipes."""

    def __init__(self, address, process):
        self.address = address
        self._process = process

    @classmethod
    async def start(cls, address, cluster, folder):
        """Start the node, with its log and state machine in `folder`."""
        command = ["-m", raftos_adapter.__name__, address, "--log-path", str(folder)]
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, *command, "--cluster", *cluster),
            cwd=ROOT,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        return cls(address, process)

    async def ask(self, do, **arguments):
        self._process.stdin.write(json.dumps({"do": do, **arguments}).encode() + b"\n")
        line = await self._process.stdout.readline()
        assert line, f"{self.address} is gone: {await self.last_words()}"
        return json.loads(line)

    async def last_words(self):
        """Return the stderr of a node that has exited."""
        _, errors = await self._process.communicate()
        return errors.decode()

    async def stop(self):
        with contextlib.suppress(ProcessLookupError):  # it may have exited already
            self._process.kill()
        await self._process.communicate()


def free_addresses(count):
    """Return addresses that were just free, because raftos needs them in advance."""
    with contextlib.ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
            for _ in range(count)
        ]
        for each in sockets:
            each.bind(("127.0.0.1", 0))
        return [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]


@contextlib.asynccontextmanager
async def three_nodes(folder):
    addresses = free_addresses(3)
    async with contextlib.AsyncExitStack() as stack:
        nodes = {}
        for address in addresses:
            nodes[address] = await ControlNode.start(address, addresses, folder)
            stack.push_async_callback(nodes[address].stop)
        yield nodes


async def update_at_leader(nodes, values):
    """Update on the leader that all three nodes report, and retry if it is deposed."""
    while True:
        leader, *others = [(await node.ask("leader"))["leader"] for node in nodes.values()]
        if leader is None or {leader} != set(others):
            continue
        reply = await nodes[leader].ask("update", name="accounts", values=values)
        if "error" not in reply:
            return


async def replicates(folder, *, updates):
    """Return whether a new cluster accepts the updates and every node applies them in time."""
    expected = {}
    try:
        async with asyncio.timeout(TIMEOUT_S), three_nodes(folder) as nodes:
            for number in range(updates):
                expected[f"account-{number}"] = 100 + number
                await update_at_leader(nodes, expected)
            for node in nodes.values():
                reply = await node.ask("applied", name="accounts", values=expected)
                assert {"applied": expected} == reply
    except TimeoutError:
        return False
    return True


@pytest.mark.asyncio
async def test_three_nodes_elect_a_leader_and_replicate(raftos, tmp_path):
    """Three UDP processes agree on a dict, over enough writes that raftos rereads its log.

    The test expects no more, because under load raftos duplicates and reorders entries.
    """
    updates = raftos.state.Log.UPDATE_CACHE_EVERY + 2
    for attempt in range(CLUSTERS):  # the log creates the directory
        if await replicates(tmp_path / str(attempt), updates=updates):
            return
    pytest.fail(f"none of {CLUSTERS} clusters replicated {updates} updates")


def test_an_entry_without_a_newline_byte_reads_back(raftos):
    raftos.state.Log("node:1").write(1, {"memo": "one line", "amount": 11})

    reopened = raftos.state.Log("node:1")
    assert [{"term": 1, "command": {"memo": "one line", "amount": 11}}] == reopened.cache


@pytest.mark.parametrize(("term", "command"), NEWLINES)
def test_the_log_does_not_survive_a_newline_byte(raftos, term, command):
    """Any byte 0x0a ends a line, even within an entry, so the log cannot be opened."""
    raftos.state.Log("node:1").write(term, command)

    with pytest.raises(ValueError, match="Unpack failed: incomplete input"):
        raftos.state.Log("node:1")


def test_as_published_no_log_reads_back(raftos):
    """The adapter patches `read` because msgpack rejects the newline after each entry."""
    log = raftos.state.Log("node:1")
    log.write(1, {"memo": "one line"})

    with pytest.raises(ValueError, match="received extra data"):
        log.read_as_published()
