"""Fails when a submit costs more CPU than it used to.

`python -m bitnexus.cluster.bench.guard [--renew]`

The shipped path, from the connections of the leader through three replicas (`Members`) to the
answers, is run in many short rounds, in turn with a reference loop of the standard library. The
least CPU time of each counts, which a busy machine hardly changes, and only their ratio is kept,
which a faster one hardly changes. A submit that comes alone is counted instead, in calls of
functions: what it costs is mostly Python that is run once, with cold caches. Both are compared with
`guard.json`, where each version of Python has its own; `--renew` writes it anew, for a change that
is worth its price.
"""

from __future__ import annotations

import asyncio
import gc
import hashlib
import json
import sys
import time
import uuid
from collections import deque
from functools import partial
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Final, cast
from urllib.parse import quote, urlsplit

import msgspec
import uvloop
from nacl.signing import SigningKey

from bitnexus.cluster.bench.stage import SUBMIT_PATH, single_body, transaction
from bitnexus.cluster.bench.timings import no_collection
from bitnexus.consensus.block import Sealer
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block
from bitnexus.consensus.messages import decode_message, encode_message
from bitnexus.consensus.raft import Raft
from bitnexus.node.http.authentication import Authentication
from bitnexus.node.http.connection import HttpConnection
from bitnexus.node.http.service import Service
from bitnexus.node.member.admission import Admission
from bitnexus.node.member.driver import Driver
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.replica import Replica
from bitnexus.node.runtime.calls import SubmissionTracker
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.index.recent import Lookup, RecentIndex

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from types import FrameType

    from bitnexus.consensus.block import Block
    from bitnexus.consensus.messages import AnyMessage, MemberId
    from bitnexus.consensus.ready import Save
    from bitnexus.node.member.channel import Channel
    from bitnexus.node.member.effects import Effects
    from bitnexus.node.member.pending_submissions import Submission
    from bitnexus.node.runtime.node import Node
    from bitnexus.storage.index.recent import Place

BASELINE: Final = Path(__file__).with_name("guard.json")
MARGIN: Final = 0.20
ROUNDS: Final = 200
"""So short, a few milliseconds each, that some are never interrupted on a busy machine."""
CLIENTS: Final = 64
"""Transactions of a round, which are submitted at once."""
TURNS: Final = 2
"""Of the loop, from a request to its answer: in the first the node is given what has arrived."""
REFERENCE_STEPS: Final = 60
LONE_SUBMITS: Final = 32
VERSION: Final = f"{sys.version_info.major}.{sys.version_info.minor}"
_DOCUMENT: Final = transaction()
_BODY: Final = single_body()
_REQUEST: Final = (
    b"POST %b HTTP/1.1\r\nHost: 127.0.0.1:8001\r\nContent-Type: application/json\r\n"
    b"Content-Length: %d\r\n\r\n%b" % (SUBMIT_PATH.encode(), len(_BODY), _BODY)
)
_CREATED: Final = b"HTTP/1.1 201 "
_NO_BASELINE: Final = 2
SIZE: Final = 3
_START_US: Final = 1_700_000_000_000_000
_TICK_US: Final = 10_000
_QUEUE_WAIT_US: Final = 1_000_000
_ELECTION_TICKS: Final = 1_000


class Front:
    """Stands in for the `Node` behind the HTTP API, and submits to the leader of `Members`."""

    def __init__(self) -> None:
        self.members = Members()
        self.begin_submit = SubmissionTracker(
            offer=self._offer, expire=self.members.leader.replica.expire
        ).begin
        self.is_full = False
        self.arriving = self.decoding = 0
        self.applied_blocks = None

    def _offer(self, submission: Submission) -> None:
        if not self.members.events:
            asyncio.get_running_loop().call_soon(self.members.settle)
        self.members.leader.driver.submit(submission)


class Sink:
    """The transport of a connection whose client reads everything at once."""

    def __init__(self) -> None:
        """Nothing is written yet."""
        self.answers: list[bytes] = []

    def write(self, data: bytes) -> None:
        """Take an answer."""
        self.answers.append(data)

    def get_extra_info(self, _name: str) -> None:
        """Nothing is known of the client."""

    def is_closing(self) -> bool:
        """It stays open."""
        return False


async def connections_to(front: Front) -> list[HttpConnection]:
    """The server's ends of the clients' connections."""
    service = Service(cast("Node", front), Authentication("127.0.0.1"), max_connections=CLIENTS)
    service.responses.set_time(time.time())
    connections = [HttpConnection(service) for _ in range(CLIENTS)]
    for connection in connections:
        connection.connection_made(cast("asyncio.Transport", Sink()))
    return connections


async def submit_round(connections: Sequence[HttpConnection]) -> None:
    """One round of submits: each of the clients has one under way, and it must be recorded."""
    for connection in connections:
        connection.data_received(_REQUEST)
    for _ in range(TURNS):
        await asyncio.sleep(0)
    for connection in connections:
        answers = cast("Sink", connection.transport).answers
        assert [answer.startswith(_CREATED) for answer in answers] == [True], answers
        answers.clear()


def reference_round(steps: int = REFERENCE_STEPS) -> None:
    """What a submit is made of, by the standard library: parsing, hashing, objects by their ids.

    Much of it is Python, and of many lines, so that a cache that others use as well slows it down
    as it slows down a submit.
    """
    table: dict[uuid.UUID, tuple[str, object]] = {}
    for step in range(steps):
        text = json.dumps(_DOCUMENT, indent=1)  # with an indent, json writes in Python
        digest = hashlib.sha256(text.encode() + step.to_bytes(8, "big")).digest()
        identifier = uuid.UUID(bytes=digest[:16])
        path = quote(urlsplit(f"http://127.0.0.1:8001/receipts/{identifier}").path)
        table[identifier] = path, json.loads(text)
        if len(table) > CLIENTS:
            table.pop(next(iter(table)))


class NothingIndexed:
    """An index store that holds nothing: what is recent is answered from memory alone."""

    def places(self, ids: Sequence[bytes]) -> list[Place | None]:
        """Know none of them."""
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
        """Know nobody."""
        del user_id, after, limit, newest_first, kind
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
    """Three members in this process: the shipped drivers and replicas, without sockets or disks.

    Time stands still after the election, so a transaction costs the same CPU time in every run.
    """

    def __init__(self, *, seed: int = 1) -> None:
        """Start all members and elect a leader."""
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
        """Run events until none is left."""
        while self.events:
            self.events.popleft()()

    def forget_applied(self) -> None:
        """Drop the applied transactions from memory, as a node does after it has indexed them."""
        for host in self.hosts.values():
            host.replica.flushed(host.replica.applied_index)

    def _elect(self) -> MemoryHost:
        for _ in range(_ELECTION_TICKS):
            self.now_us += _TICK_US
            for host in self.hosts.values():
                host.driver.start()
                self.settle()
                if host.replica.raft.leadership is not None and host.replica.applied_index > 0:
                    return host
        raise AssertionError("healthy members elect a leader")


def measure_ratio(rounds: int = ROUNDS) -> float:
    """CPU time of a submit round in units of a reference round, the least of each over all."""
    submits, references = [], []
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        front = Front()
        connections = runner.run(connections_to(front))
        gc.collect()
        with no_collection():
            for _ in range(rounds):
                references.append(_cpu_ns_of(reference_round))
                submits.append(_cpu_ns_of(lambda: runner.run(submit_round(connections))))
                front.members.forget_applied()
    return min(submits) / min(references)


def count_calls(submits: int = LONE_SUBMITS) -> int:
    """Calls of functions, in Python and in C, for a submit that comes alone, over all members."""
    calls = 0

    def count(_frame: FrameType, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event in {"call", "c_call"}

    async def submit_alone(connections: Sequence[HttpConnection]) -> None:
        await submit_round(connections)  # what only the first one does
        sys.setprofile(count)
        try:
            for _ in range(submits):
                await submit_round(connections)
        finally:
            sys.setprofile(None)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        connections = runner.run(connections_to(Front()))
        runner.run(submit_alone(connections[:1]))
    return round(calls / submits)


class Costs(msgspec.Struct, frozen=True):
    """What submits cost with one version of Python."""

    ratio: float
    """Of many at once, in references."""
    calls: int
    """Of one that comes alone."""


def is_regression(cost: float, baseline: float) -> bool:
    """Whether a submit costs more than the margin allows."""
    return cost > baseline * (1 + MARGIN)


def read_baselines() -> dict[str, Costs]:
    """The costs kept for each version of Python."""
    return msgspec.json.decode(BASELINE.read_bytes(), type=dict[str, Costs])


def main(arguments: Sequence[str]) -> int:
    """Compare with the baseline, or renew it; the exit code is 1 for a regression."""
    costs = Costs(round(measure_ratio(), 3), count_calls())
    baselines = read_baselines()
    if list(arguments) == ["--renew"]:
        kept = dict(sorted((baselines | {VERSION: costs}).items()))
        BASELINE.write_bytes(msgspec.json.format(msgspec.json.encode(kept), indent=2) + b"\n")
        return _say(f"the baseline of Python {VERSION} is now {costs.ratio}, {costs.calls}", 0)
    if VERSION not in baselines:
        return _say(f"there is no baseline for Python {VERSION}: use --renew", _NO_BASELINE)
    baseline = baselines[VERSION]
    return max(
        _judge("a submit costs {} references", costs.ratio, baseline.ratio),
        _judge("one that comes alone makes {} calls", costs.calls, baseline.calls),
    )


def _judge(words: str, cost: float, baseline: float) -> int:
    percent = 100 * (cost / baseline - 1)
    words = f"{words.format(cost)}, {percent:+.1f} % beside {baseline}"
    if is_regression(cost, baseline):
        return _say(f"{words}: more than {100 * MARGIN:.0f} % above", 1)
    return _say(words, 0)


def _cpu_ns_of(work: Callable[[], None]) -> int:
    """CPU time of this process for some work."""
    started = time.process_time_ns()
    work()
    return time.process_time_ns() - started


def _say(words: str, code: int) -> int:
    sys.stdout.write(f"{words}\n")
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
