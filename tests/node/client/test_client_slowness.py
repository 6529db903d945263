"""The HTTP transport with slow nodes and slow links, in virtual time."""

import asyncio
import json
from collections import Counter
from contextlib import suppress
from itertools import cycle
from types import SimpleNamespace
from uuid import uuid4

import pytest

from bitnexus import NotFoundError
from bitnexus.node.client import http, leader, retrying, zmq_link
from bitnexus.node.client.cluster_pin import ClusterPin
from bitnexus.node.client.http_calls import is_final_for_one
from bitnexus.node.client.retrying import SILENCE_S, Attempts, HttpNodes, OutOfTimeError, Request
from bitnexus.node.client.traffic import MAX_IN_FLIGHT
from bitnexus.node.client.zmq import Ports
from bitnexus.node.protocol.port_messages import NotFoundResult
from tests.node.api.test_event_staleness import VirtualLoop
from tests.node.client.test_client_ports import KEY

LEADER, FOREVER_S = 2, 1e6


class Cluster:
    """Three nodes behind one link, and a client that starts at the follower 0."""

    def __init__(self, runner):
        self.run, self.now = runner.run, runner.get_loop().time
        self.latencies_s = [cycle([0.005]) for _ in range(3)]
        self.frozen, self.write_nodes, self.received = set(), [], []
        self.alarms = []
        self.link, self.bytes_per_s = asyncio.Lock(), 1e9
        self.response, self.handshake_s = (200, b"{}"), 0
        self.client = HttpNodes([f"http://{node}" for node in range(3)], attempt_timeout_s=5)
        self.client.silence_s = SILENCE_S
        self.client._pin.checked.update(self.client.urls)
        self.client._http._connect = self._connect

    async def _connect(self, url, origin, connect_s):
        await asyncio.sleep(min(self.handshake_s, connect_s))
        if self.handshake_s > connect_s:
            raise http.ConnectError(url, "timed out")
        return http._Connection(url, Stream(self, int(origin.host)))

    async def call(self, body=None, timeout_s=30):
        request = Request("POST" if body else "GET", "/call", body)
        return await self.client.exchange(
            request, Attempts(self.client, timeout_s), is_final_for_one
        )

    def keep_calling(self, seconds, body=None):
        """Return the number of requests that each node received."""
        self.received, end = [], self.now() + seconds

        async def calls():
            while self.now() < end:
                await self.call(body)

        self.run(calls())
        return Counter(self.received)

    def burst(self, count, body=None, timeout_s=30):
        """Return the errors of concurrent calls."""

        async def calls():
            started = (self.call(body, timeout_s) for _ in range(count))
            return await asyncio.gather(*started, return_exceptions=True)

        return [one for one in self.run(calls()) if isinstance(one, Exception)]

    async def carry(self, size_bytes):
        for start in range(0, size_bytes, 1500):
            async with self.link:
                await asyncio.sleep(min(1500, size_bytes - start) / self.bytes_per_s)


class Stream:
    def __init__(self, cluster, node):
        self.cluster, self.node, self.request, self.unread = cluster, node, b"", b""

    def write(self, data):
        self.request = data

    async def read(self, _block_until):
        self.unread = self.unread or await self._respond()
        part, self.unread = self.unread[:1500], self.unread[1500:]
        await self.cluster.carry(len(part))
        return part

    async def _respond(self):
        cluster, node = self.cluster, self.node
        names = {"node": str(node), "leader": str(LEADER), "write_nodes": cluster.write_nodes}
        response, took_s = (200, json.dumps(names | {"alarms": cluster.alarms}).encode()), 0
        if b" /call " in self.request:
            cluster.received.append(node)
            response, took_s = cluster.response, next(cluster.latencies_s[node])
        await cluster.carry(len(self.request))
        await asyncio.sleep(FOREVER_S if node in cluster.frozen else took_s)
        head = b"HTTP/1.1 %d X\r\nx-request-id: node\r\nX-Request-Id: proxy" % response[0]
        return b"%b\r\ncontent-length: %d\r\n\r\n%b" % (head, len(response[1]), response[1])

    def is_quiet(self):
        return True

    def close(self):
        pass


@pytest.fixture
def cluster(monkeypatch):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.get_loop().set_debug(False)
        for module in (http, leader, retrying):
            monkeypatch.setattr(module, "monotonic", runner.get_loop().time)
        cluster = Cluster(runner)
        yield cluster
        runner.run(cluster.client.close())


@pytest.mark.parametrize("latencies_s", [[0.055], [0.001] * 9 + [0.09]], ids=["disk", "throttled"])
def test_a_reader_leaves_a_slow_follower_for_the_leader(cluster, latencies_s):
    cluster.latencies_s[0] = cycle(latencies_s)
    cluster.keep_calling(1.5)
    assert {LEADER} == set(cluster.keep_calling(3))


@pytest.mark.parametrize(
    ("node", "alarm", "asked"),
    [(0, "SLOWCPU: 0", [0, 1]), (0, "DISKFILLS: 0", [0]), (LEADER, "SLOWDISK: 2", [LEADER])],
)
def test_only_a_slow_follower_shortens_a_long_hedge_delay(cluster, node, alarm, asked):
    cluster.client.current, cluster.alarms = node, [alarm]
    cluster.client.record_response(node, (), took_s=1.3)
    cluster.latencies_s[node] = cycle([1.9])
    assert ([], asked) == (cluster.burst(1, timeout_s=2), cluster.received)


def test_an_old_alarm_causes_no_hedge(cluster):
    cluster.alarms = ["SLOWCPU: 0"]
    cluster.run(cluster.client._leader.has_leader(0))
    cluster.alarms, cluster.latencies_s[0] = [], cycle([1.9])
    cluster.run(asyncio.sleep(60))
    cluster.client.record_response(0, (), took_s=1.3)
    assert ([], [0]) == (cluster.burst(1), cluster.received)


def test_one_slow_call_starts_no_trial(cluster):
    cluster.latencies_s[0] = cycle([0.2] + [0.02] * 50)
    assert {0} == set(cluster.keep_calling(5))


@pytest.mark.parametrize("leader_s", [0.1, 0.2], ids=["equally-slow", "distant"])
def test_a_reader_returns_if_the_leader_is_not_faster(cluster, leader_s):
    cluster.latencies_s[0], cluster.latencies_s[LEADER] = cycle([0.1]), cycle([leader_s])
    assert 0 < cluster.keep_calling(30)[LEADER] * leader_s < 4


def test_a_reader_returns_from_a_distant_leader_after_its_follower_has_recovered(cluster):
    cluster.latencies_s[0], cluster.latencies_s[LEADER] = cycle([0.24]), cycle([0.15])
    cluster.keep_calling(5)
    assert LEADER == cluster.client.current
    cluster.latencies_s[0] = cycle([0.02])
    cluster.keep_calling(62)
    assert {0} == set(cluster.keep_calling(2))


def test_a_writer_stays_on_a_slower_follower_only_while_the_leader_lists_it(cluster):
    cluster.latencies_s[0], cluster.write_nodes = cycle([0.1]), ["0"]
    assert {0} == set(cluster.keep_calling(10, b"{}"))
    cluster.write_nodes = []
    cluster.keep_calling(2.5, b"{}")
    assert LEADER == cluster.client.current


@pytest.mark.parametrize(("after_s", "node"), [(0.001, 0), (0.1, 1)])
def test_a_cancelled_call_leaves_the_node_for_which_it_has_waited(cluster, after_s, node):
    cluster.frozen = {0}
    with suppress(TimeoutError):
        cluster.run(asyncio.wait_for(cluster.call(), after_s))
    assert node == cluster.client.current


def test_a_frozen_node_is_left_if_the_next_node_rejects_the_call(cluster):
    problem = {"type": "urn:bitnexus:problem:not-found", "title": "", "status": 404, "detail": ""}
    cluster.frozen, cluster.response = {0}, (404, json.dumps(problem).encode())
    with pytest.raises(NotFoundError):
        cluster.run(cluster.call())
    assert 1 == cluster.client.current


@pytest.mark.parametrize(
    ("calls", "sent_bytes", "received_bytes"),
    [(1, 500_000, 2), (8, 75_000, 2), (1, 0, 1_000_000), (1000, 300, 2)],
    ids=["upload", "uploads", "download", "burst"],
)
def test_nothing_is_sent_twice_over_a_slow_link(cluster, calls, sent_bytes, received_bytes):
    cluster.bytes_per_s, cluster.response = 48_000, (200, bytes(received_bytes))
    assert [] == cluster.burst(calls, bytes(sent_bytes))
    assert calls == len(cluster.received)
    assert cluster.now() > cluster.client.attempt_timeout_s


@pytest.mark.parametrize(("handshake_s", "response_s"), [(3, 0), (0, 7)])
def test_a_timeout_gives_the_next_attempt_more_time(cluster, handshake_s, response_s):
    cluster.handshake_s, cluster.latencies_s = handshake_s, [cycle([response_s])] * 3
    cluster.client._pin.checked.clear()
    assert [] == cluster.burst(1)


def test_progress_does_not_extend_the_deadline(cluster):
    cluster.bytes_per_s, cluster.response = 48_000, (200, bytes(1_000_000))
    assert [OutOfTimeError] == list(map(type, cluster.burst(1, timeout_s=8)))
    assert pytest.approx(8) == cluster.now()


@pytest.mark.parametrize(("calls", "sent_bytes"), [(4, 100_000), (300, 100)])
def test_a_backlog_leaves_a_frozen_node_within_a_second(cluster, calls, sent_bytes):
    cluster.frozen = {0}
    assert [] == cluster.burst(calls, bytes(sent_bytes), timeout_s=1)


def test_a_large_request_on_a_dead_connection_is_hedged_later(cluster):
    cluster.latencies_s[0] = cycle([FOREVER_S])
    assert [] == cluster.burst(1, bytes(40_000), timeout_s=3)


def test_a_write_that_times_out_in_the_queue_was_not_recorded(cluster):
    cluster.latencies_s = [cycle([0.19])] * 3
    errors = cluster.burst(10 * MAX_IN_FLIGHT + 5, b"{}", timeout_s=2)
    assert [False] * 5 == [one.failure.may_be_recorded for one in errors]
    assert "the client's queue" in str(errors[0])


def test_the_request_id_of_the_node_precedes_the_id_of_a_proxy(cluster):
    assert "node" == cluster.run(cluster.call()).headers["x-request-id"]


def test_a_client_port_that_works_through_a_backlog_gets_each_request_once(cluster, monkeypatch):
    sent = []

    async def connect(link, _timeout_s):
        def send(calls):
            for call in calls:
                sent.append(call)
                answers = [SimpleNamespace(number=call.request.number, outcomes=[NotFoundResult()])]
                asyncio.get_running_loop().call_later(0.02 * len(sent), link.take, answers)
            return True

        link._connection = SimpleNamespace(send=send, close=lambda: None)

    async def look_up_all():
        await asyncio.gather(
            *(ports.receipt(uuid4(), Attempts(ports, 30), is_linearizable=True) for _ in range(400))
        )

    monkeypatch.setattr(zmq_link.PortLink, "_connect", connect)
    monkeypatch.setattr(zmq_link, "decode_answers", list)
    urls = [f"tcp://node{number}:1?key={KEY}" for number in range(2)]
    ports = Ports(urls, attempt_timeout_s=5, client_key=None, pin=ClusterPin())
    ports.silence_s, ports._is_checked = SILENCE_S, lambda _: True
    cluster.run(look_up_all())
    assert (400, 8) == (len(sent), round(cluster.now()))
