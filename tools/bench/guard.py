"""Detects CPU regressions on the submit path: `python -m tools.bench.guard [--renew]`.

The production path runs from the leader's HTTP connection through three replicas to the response.
Its cost is measured in function calls, because it is mostly Python code that runs once with cold
caches. The count is compared with the baseline for this Python version in `guard.json`. `--renew`
updates the baseline.
"""

import asyncio
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from random import Random
from types import FrameType, SimpleNamespace
from typing import Final, cast

import msgspec
import uvloop
from nacl.signing import SigningKey

from bitnexus.cluster.bench.stage import SUBMIT_PATH, single_body
from bitnexus.consensus.block import Block, Sealer
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block
from bitnexus.consensus.messages import AnyMessage, MemberId, decode_message, encode_message
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.ready import Save
from bitnexus.node.api.http.authentication import Authentication
from bitnexus.node.api.http.connection import HttpConnection
from bitnexus.node.api.http.service import Service
from bitnexus.node.config import NodeConfig
from bitnexus.node.member.admission import Admission
from bitnexus.node.member.channel import Channel
from bitnexus.node.member.driver import Driver
from bitnexus.node.member.effects import Effects
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.member.replica import Replica
from bitnexus.node.runtime.monitors.routing import RoutingView
from bitnexus.node.runtime.node import Node
from bitnexus.node.runtime.writes.calls import SubmissionTracker
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.index.recent import Lookup, Place, RecentIndex

BASELINE: Final = Path(__file__).with_name("guard.json")
MARGIN: Final = 0.20
LOOP_ITERATIONS: Final = 2
"""Event-loop iterations from a request to its response."""
SINGLE_SUBMITS: Final = 32
VERSION: Final = f"{sys.version_info.major}.{sys.version_info.minor}"
_BODY: Final = single_body()
_REQUEST: Final = (
    b"POST %b HTTP/1.1\r\nHost: 127.0.0.1:8001\r\nContent-Type: application/json\r\n"
    b"Content-Length: %d\r\n\r\n%b" % (SUBMIT_PATH.encode(), len(_BODY), _BODY)
)
_CREATED: Final = b"HTTP/1.1 201 "
_NO_BASELINE: Final = 2
_USAGE: Final = 2
SIZE: Final = 3
_START_US: Final = 1_700_000_000_000_000
_TICK_US: Final = 10_000
_QUEUE_WAIT_US: Final = 1_000_000
_ELECTION_TICKS: Final = 1_000


class Front:
    """Stands in for the `Node` behind the HTTP API, and submits to the in-process leader."""

    def __init__(self) -> None:
        self.members = Members()
        self.begin_submit = SubmissionTracker(
            offer=self._offer, expire=self.members.leader.replica.expire
        ).begin
        self.config = NodeConfig(data_dir=Path(), name="guard", http_port=0)
        self.is_full = self.is_removed = False
        self.applied_index = 0
        self.applied_blocks = None
        self.cluster_id = self.members.leader.replica.raft.appends.cluster_id
        self.incarnations = (self.cluster_id,)
        self.routing = SimpleNamespace(view=RoutingView("guard", ("guard",)))

    def _offer(self, submission: Submission) -> None:
        if not self.members.events:
            asyncio.get_running_loop().call_soon(self.members.settle)
        self.members.leader.driver.submit(submission)


class Sink:
    """A fake transport that collects the responses written to it."""

    def __init__(self) -> None:
        self.responses: list[bytes] = []

    def write(self, data: bytes) -> None:
        self.responses.append(data)

    def get_extra_info(self, _name: str) -> None:
        """Return None, because there is no real peer."""

    def abort(self) -> None:
        """Do nothing, because no submit aborts its connection."""

    def is_closing(self) -> bool:
        return False


async def submit(connection: HttpConnection, sink: Sink) -> None:
    """Submit one transaction and assert that it is committed."""
    connection.data_received(_REQUEST)
    for _ in range(LOOP_ITERATIONS):
        await asyncio.sleep(0)
    assert [response.startswith(_CREATED) for response in sink.responses] == [True], sink.responses
    sink.responses.clear()


class NothingIndexed:
    """An empty index store, so that all lookups are served from memory."""

    def places(self, ids: Sequence[bytes]) -> list[Place | None]:
        return [None] * len(ids)

    def history(
        self,
        user_id: str,
        *,
        after: Place | None,
        limit: int,
        newest_first: bool,
        kind: str | None = None,
    ) -> list[Place]:
        del user_id, after, limit, newest_first, kind
        return []

    def open_holds(self, *, after: bytes, limit: int) -> list[bytes]:
        del after, limit
        return []


class MemoryHost:
    """The `Host` of one member, with a chain in memory and the event queue of `Members`."""

    has_apply_waiters = False

    def __init__(self, members: Members, key: SigningKey, genesis: Block, random: Random) -> None:
        self._members = members
        self._chain = MemoryChain(genesis)
        self.member = bytes(key.verify_key)
        raft = Raft(
            config=RaftConfig(),
            member=self.member,
            cluster_id=genesis.hash,
            sealer=Sealer(key, genesis.hash, random),
            chain=self._chain,
            hard_state=self._chain.hard_state,
            applied_index=0,
            random=random,
        )
        recent = RecentIndex()
        lookup = Lookup(NothingIndexed(), recent)
        self.replica = Replica(raft=raft, recent=recent, lookup=lookup, limits=QueueLimits())
        self.driver = Driver(self.replica, self, Admission(wait_us=_QUEUE_WAIT_US))

    def now_us(self) -> int:
        return self._members.now_us

    def wall_us(self) -> int:
        return _START_US + self._members.now_us

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._members.events.append(callback)

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> MemoryHost:
        """Return a timer that never fires, because time advances only during the election."""
        del delay_us, callback
        return self

    def cancel(self) -> None:
        """Cancel a timer of `call_later`."""

    def send(self, target: MemberId, channel: Channel, message: AnyMessage) -> None:
        del channel
        receive = self._members.hosts[target].driver.receive
        self.call_soon(partial(receive, self.member, decode_message(encode_message(message))))

    def save(self, save: Save) -> None:
        self._chain.save(
            hard_state=save.hard_state, truncate_from=save.truncate_from, blocks=save.blocks
        )
        self.call_soon(partial(self.driver.saved, save))

    def on_pumped(self, effects: Effects, *, has_applied: bool) -> None:
        """Do nothing: healthy members with fresh ids request no reads or repairs."""


class Members:
    """Three members in this process: the production drivers and replicas, without sockets or disks.

    The clock stops after the election, so a transaction costs the same CPU time in every run.
    """

    def __init__(self, *, seed: int = 1) -> None:
        random = Random(seed)
        keys = [SigningKey(random.randbytes(32)) for _ in range(SIZE)]
        members = tuple(
            Member(
                name=f"node{number}",
                public_key=bytes(key.verify_key),
                peer=f"127.0.0.1:{7000 + number}",
                http=f"127.0.0.1:{8000 + number}",
            )
            for number, key in enumerate(keys, start=1)
        )
        genesis = genesis_block(Genesis(name="bench", created_us=_START_US, members=members))
        self.now_us = 0
        self.events: deque[Callable[[], None]] = deque()
        self.hosts = {bytes(key.verify_key): MemoryHost(self, key, genesis, random) for key in keys}
        self.leader = self._elect()

    def settle(self) -> None:
        while self.events:
            self.events.popleft()()

    def _elect(self) -> MemoryHost:
        for _ in range(_ELECTION_TICKS):
            self.now_us += _TICK_US
            for host in self.hosts.values():
                host.driver.start()
                self.settle()
                if host.replica.raft.leadership is not None and host.replica.applied_index > 0:
                    return host
        raise AssertionError("the members did not elect a leader")


async def count_calls() -> int:
    """Return the number of Python and C function calls for a single submit, over all members."""
    calls = 0

    def count(_frame: FrameType, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event in {"call", "c_call"}

    service = Service(cast("Node", Front()), Authentication("127.0.0.1"), max_connections=64)
    service.responses.set_time(time.time())
    connection = HttpConnection(service)
    sink = Sink()
    connection.connection_made(cast("asyncio.Transport", sink))
    await submit(connection, sink)  # warm up
    sys.setprofile(count)
    try:
        for _ in range(SINGLE_SUBMITS):
            await submit(connection, sink)
    finally:
        sys.setprofile(None)
    return round(calls / SINGLE_SUBMITS)


def is_regression(cost: float, baseline: float) -> bool:
    return cost > baseline * (1 + MARGIN)


def read_baselines() -> dict[str, int]:
    return msgspec.json.decode(BASELINE.read_bytes(), type=dict[str, int])


def main(arguments: Sequence[str]) -> int:
    """Compare with the baseline, or update it. Return 1 for a regression."""
    if list(arguments) not in ([], ["--renew"]):
        return _say(__doc__, 0 if list(arguments) in (["-h"], ["--help"]) else _USAGE)
    calls = uvloop.run(count_calls())
    baselines = read_baselines()
    if list(arguments) == ["--renew"]:
        kept = dict(sorted((baselines | {VERSION: calls}).items()))
        BASELINE.write_bytes(msgspec.json.format(msgspec.json.encode(kept), indent=2) + b"\n")
        return _say(f"new baseline for Python {VERSION}: {calls} calls", 0)
    if VERSION not in baselines:
        return _say(f"there is no baseline for Python {VERSION}: use --renew", _NO_BASELINE)
    baseline = baselines[VERSION]
    percent = 100 * (calls / baseline - 1)
    line = f"a single submit makes {calls} function calls"
    line += f", {percent:+.1f} % from the baseline of {baseline}"
    if is_regression(calls, baseline):
        return _say(f"{line}: exceeds the {100 * MARGIN:.0f} % margin", 1)
    return _say(line, 0)


def _say(line: str, code: int) -> int:
    sys.stdout.write(f"{line}\n")
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
