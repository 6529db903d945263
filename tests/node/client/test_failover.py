"""The client's policy in virtual time, against nodes that misbehave at random.

The rule: no sequence of attempts reports "not recorded" for a write that may be recorded. The nodes
keep their own record of each write that they may have applied, and the real client runs above them.
"""

import asyncio
import itertools
import json
from collections import Counter
from math import inf
from random import Random

import pytest

from bitnexus import (
    BatchError,
    LedgerClient,
    LedgerClientError,
    NewTransaction,
    Receipt,
    RejectedError,
    UnavailableError,
    UnknownChangeFateError,
    UnknownOutcomeError,
)
from bitnexus.node.client.calls import coalescing, writes
from bitnexus.node.client.policy import failover, outcomes
from bitnexus.node.client.policy.failover import Call, Effect, Failure, Nodes
from bitnexus.node.client.policy.messages import ConnectError, Response
from bitnexus.node.client.transport import http11, http_transport
from bitnexus.node.protocol.input.uuid7 import uuid7
from tests.node.scripted_node import REMOVED, problem, receipt_for
from tests.node.virtual_loop import VirtualLoop

SILENCE_S = failover.SILENCE_S
REFUSALS = [(429, "queue-full"), (503, "unavailable"), (507, "no-space"), (403, "forbidden")]
"""The problems with which a node proves that it has recorded nothing."""
DELAYS_S = [0.001, 0.001, 0.2, 0.6, 7, 1e6]


class Network:
    """Each request meets a random fault. `applied` counts the writes that may have taken effect."""

    def __init__(self, random):
        self.random, self.applied = random, Counter()

    async def connect(self, _attempt):
        await asyncio.sleep(self.random.choice([0.001] * 6 + DELAYS_S))
        if self.random.random() < 0.2:
            raise ConnectError("connection refused")
        return Stream(self)

    def serve(self, request):
        """Return a status and a body, or None to close the connection."""
        head, _, content = request.partition(b"\r\n\r\n")
        if head.startswith(b"GET"):
            return 200, {}
        body = json.loads(content)
        ids = [item.get("id", item.get("name")) for item in body.get("transactions", [body])]
        fault = self.random.choice(["none", "none", "refuse", "refuse", "close", "proxy", "garble"])
        if fault == "refuse":
            status, kind = self.random.choice(REFUSALS)
            return status, problem(status, kind).body
        if fault == "none" and "transactions" in body:
            return 207, {"receipts": list(map(self._serve_item, ids))}
        self.applied.update(ids)
        if fault == "none":
            return 201, REMOVED.body if "name" in body else receipt_for(ids[0])
        status = self.random.choice([403, 404, 409, 429, 502, 524]) if fault == "proxy" else 200
        return None if fault == "close" else (status, {})

    def _serve_item(self, identifier):
        if self.random.random() < 0.3:
            return problem(*self.random.choice(REFUSALS)).body
        self.applied[identifier] += 1
        return self.random.choice([receipt_for(identifier), problem(503, "unknown").body])


class Stream:
    def __init__(self, network):
        self.network, self.reply = network, None

    def write(self, request):
        self.reply = self.network.serve(request)

    async def read(self):
        await asyncio.sleep(self.network.random.choice(DELAYS_S))
        if self.reply is None:
            return b""
        body = json.dumps(self.reply[1]).encode()
        return b"HTTP/1.1 %d X\r\ncontent-length: %d\r\n\r\n%b" % (self.reply[0], len(body), body)

    async def is_quiet(self):
        return True

    def close(self):
        pass


async def write(client, random, reported):
    """Make one random call, and add the outcome of each of its writes to `reported`."""
    await asyncio.sleep(random.choice([0, 0, 0, 0.3]))
    kind = random.choice(["single", "single", "single", "batch", "change"])
    ids = [str(uuid7()) for _ in range(3 if kind == "batch" else 1)]
    fields, timeout_s = {"user_id": "a", "kind": "k", "payload": 1}, random.choice([0.1, 2, 20])
    if kind == "batch":
        news = [NewTransaction(id=identifier, **fields) for identifier in ids]
        call = client.record_transactions(news, timeout_s=timeout_s)
    elif kind == "change":
        member = {"name": ids[0], "public_key": "00", "peer": "h:1", "http": "h:2"}
        call = client.add_member(**member, timeout_s=timeout_s)
    else:
        call = client.record_transaction(transaction_id=ids[0], timeout_s=timeout_s, **fields)
    began = asyncio.get_running_loop().time()
    try:
        async with asyncio.timeout(random.choice([None, None, None, 0.5])):
            results = await call
    except BatchError as error:
        results = list(error.outcomes)
    except (LedgerClientError, TimeoutError) as error:
        results = [error] * len(ids)
    assert asyncio.get_running_loop().time() - began <= timeout_s + 1e-6
    results = results if isinstance(results, list) else [results]
    reported += [(kind, *pair) for pair in zip(ids, results, strict=True)]


async def play(seed):
    """Check the rule for one seed, and return the types of the outcomes."""
    random, reported = Random(seed), []
    network = Network(random)
    urls = [f"http://node{number}" for number in range(random.randint(1, 3))]
    async with LedgerClient(urls, attempt_timeout_s=random.choice([0.3, 5])) as client:
        http = client._session.http
        http.pool._connect, http.nodes.random = network.connect, random.random
        if random.random() < 0.3:
            asyncio.get_running_loop().call_later(1, http.pool.close)
        await asyncio.gather(*(write(client, random, reported) for _ in range(8)))
    for kind, identifier, outcome in reported:
        count = network.applied[identifier]
        if isinstance(outcome, RejectedError | UnavailableError):
            assert 0 == count, f"seed {seed}: {outcome!r} for a {kind} that may be recorded"
        elif not isinstance(outcome, Exception):
            assert count, f"seed {seed}: a result for a {kind} that no node has recorded"
        if kind == "change":
            assert count <= 1, f"seed {seed}: a change was sent twice"
    return {type(outcome) for _, _, outcome in reported}


@pytest.fixture
def search(monkeypatch):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.get_loop().set_debug(False)
        monkeypatch.setattr(failover, "SILENCE_S", SILENCE_S)
        for module in (http11, http_transport, coalescing, writes):
            monkeypatch.setattr(module, "monotonic", runner.get_loop().time)
        yield lambda seeds: set().union(*(runner.run(play(seed)) for seed in seeds))


@pytest.mark.parametrize(
    "seeds", [range(60), pytest.param(range(60, 2000), marks=pytest.mark.thorough)]
)
def test_no_write_that_may_be_recorded_is_reported_as_not_recorded(search, seeds):
    expected = {Receipt, UnknownOutcomeError, UnknownChangeFateError, UnavailableError}
    assert expected <= search(seeds)


def only_the_last_attempt_counts(call):
    return any(attempt.effect is Effect.UNKNOWN for attempt in call.attempts[-1:])


def a_silent_attempt_does_not_count(call):
    return any(attempt.failure and attempt.effect is Effect.UNKNOWN for attempt in call.attempts)


@pytest.mark.parametrize(
    ("owner", "name", "defect"),
    [
        (Call, "may_be_recorded", property(only_the_last_attempt_counts)),
        (Call, "may_be_recorded", property(a_silent_attempt_does_not_count)),
        (outcomes, "may_hide_outcome", lambda _: False),
        (coalescing._Entry, "continue_alone", lambda entry, _: entry.settle(entry.call)),
    ],
)
def test_a_planted_defect_is_found(search, monkeypatch, owner, name, defect):
    monkeypatch.setattr(owner, name, defect)
    with pytest.raises(AssertionError, match=r"may be recorded|sent twice"):
        search(range(2000))


def new_call(addresses, timeout_s=20):
    return Call(Nodes(list("abc"[:addresses]), lambda: 1), 0, timeout_s, 5)


def failure(status, kind, retry_after=""):
    content = json.dumps(problem(status, kind).body).encode()
    return outcomes.failure_in(Response("http://a", status, {"retry-after": retry_after}, content))


def fail_at(call, now, ending, *, is_sent=True):
    attempt = call.start(now)
    if is_sent:
        call.send(attempt)
    call.fail(attempt, ending, now)
    return attempt.node


@pytest.mark.parametrize(
    ("status", "retry_after", "addresses", "timeout_s", "pause_s"),
    [
        (429, "3", 2, 20, 3),
        (503, "3", 2, 20, 0),
        (503, "3", 1, 20, 3),
        (503, "3", 1, 2, inf),
        (503, "1", 1, 0.5, 0.05),
        (429, "1", 1, 0.5, inf),
        (429, "9" * 5000, 1, 20, inf),
        (429, "0", 1, 20, 0.05),
        (429, "soon", 1, 20, 0.05),
        (503, "Wed, 21 Oct 2015 07:28:00 GMT", 1, 20, 0.05),
        (503, "Fri, 31 Dec 9999 07:28:00 GMT", 1, 20, inf),
    ],
    ids=lambda value: str(value)[:30],
)
def test_retry_after(status, retry_after, addresses, timeout_s, pause_s):
    call = new_call(addresses, timeout_s)
    fail_at(call, 0, failure(status, "unavailable", retry_after))
    assert pause_s == call.pause_s(0)


def test_the_pause_at_an_address_doubles_up_to_a_second():
    call, pauses = new_call(1), []
    for _ in range(7):
        fail_at(call, 0, failure(503, "unavailable"))
        pauses.append(call.pause_s(0))
    assert [0.05, 0.1, 0.2, 0.4, 0.8, 1, 1] == pauses


def test_a_response_is_reported_until_its_own_node_becomes_unreachable():
    call, refused = new_call(2), Failure("connection refused", may_be_recorded=False)
    fail_at(call, 0, failure(503, "no-leader"))
    fail_at(call, 1, refused, is_sent=False)
    assert "no-leader" in str(call.error())
    fail_at(call, 2, refused, is_sent=False)
    call.start(3)
    assert "connection refused" == str(call.error())


def test_a_timeout_doubles_the_limit_of_the_next_attempt_at_that_node():
    call = new_call(1, timeout_s=1000)
    assert [5, 10, 20, 40, 40] == [call.start(100 * number).limit_s for number in range(5)]


def test_a_call_without_a_deadline_keeps_only_the_attempts_that_matter():
    call, refused = new_call(2, timeout_s=1e9), Failure("refused", may_be_recorded=False)
    fail_at(call, 0, refused)
    fail_at(call, 1, failure(503, "unavailable", "9999"))
    fail_at(call, 2, failure(503, "unknown"))
    assert {0} == {fail_at(call, now, refused) for now in range(3, 300)}
    assert len(call.attempts) < 2 * failover.KEPT_ATTEMPTS
    assert call.may_be_recorded


def test_a_late_failure_does_not_lead_back():
    nodes = new_call(3).nodes
    for now, (failed, expected) in enumerate([(0, 1), (1, 2), (0, 2), (2, 1)]):
        nodes.failed(failed, now)
        assert expected == nodes.first(now)


def test_independent_clients_spread_over_the_preferred_nodes():
    chosen = Counter()
    for seed in range(90):
        nodes = Nodes("abc", Random(seed).random)
        for now in range(5):
            node = nodes.first(now)
            nodes.responded(node, now, "abc"[node], "a, b, c", is_read=False)
        assert node == nodes.first(5)
        chosen[node] += 1
    assert {0, 1, 2} == set(chosen)


def test_a_client_without_the_preferred_address_tries_the_others_once_a_minute():
    nodes, used = new_call(2).nodes, []
    for now in range(100):
        used.append(node := nodes.first(now))
        nodes.responded(node, now, "ab"[node], "c", is_read=False)
    assert 4 >= sum(a != b for a, b in itertools.pairwise(used))
