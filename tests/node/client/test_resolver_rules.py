"""Checks the rules of `resolver.py` in virtual time, with lookups of random delays and outcomes."""

import asyncio
import socket
from contextlib import suppress
from dataclasses import dataclass
from random import Random

import pytest

from bitnexus.node.client import resolver
from tests.node.virtual_loop import VirtualLoop

OUTAGE_S = 6
DELAYS_S = (0.001, 0.3, 0.9, 3, 5.2, 10, 30)
RESULTS = ("a", "a", "b", "ab", "again", "again", "again", "deleted", "broken")
ERRORS = {
    "again": socket.gaierror(socket.EAI_AGAIN, "temporary"),
    "deleted": socket.gaierror(socket.EAI_NONAME, "unknown"),
    "broken": OSError(24, "too many open files"),
}


@dataclass
class Lookup:
    began: float
    ended: float
    result: str

    def is_answer(self):
        return self.result not in {"again", "broken"}

    def hosts(self):
        return [] if self.result in ERRORS else list(self.result)


class Dns:
    """Runs each lookup on the loop instead of in a thread. `plan` returns its delay and result."""

    def __init__(self, monkeypatch, plan):
        self.plan = plan
        self.lookups = []
        self.loop = asyncio.get_running_loop()
        monkeypatch.setattr(resolver, "_names", {})
        monkeypatch.setattr(resolver, "monotonic", self.loop.time)
        monkeypatch.setattr(resolver, "ThreadCall", self.start)
        monkeypatch.setattr(socket, "getaddrinfo", self.getaddrinfo)

    def start(self, work):
        delay_s, result = self.plan()
        self.lookups.append(Lookup(self.loop.time(), self.loop.time() + delay_s, result))
        self.loop.call_later(delay_s, self.finish, work, result)

    def finish(self, work, result):
        self.result = result
        with suppress(OSError):
            work()

    def getaddrinfo(self, *_, **__):
        if self.result in ERRORS:
            raise ERRORS[self.result]
        return list(self.result)

    def ended(self, since=0):
        """Return the lookups that have ended since a time, unless a later lookup answered first."""
        done = [lookup for lookup in self.lookups if lookup.ended <= self.loop.time() + 1e-9]
        current = []
        for lookup in sorted(done, key=lambda lookup: lookup.ended):
            if not any(other.is_answer() and other.began > lookup.began for other in current):
                current.append(lookup)
        return [lookup for lookup in current if lookup.ended >= since]

    def answers(self, since=0):
        return [lookup for lookup in self.ended(since) if lookup.is_answer()]


def run(work):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(work)


async def connect_and_check(dns, *, timeout_s, open_s):
    """Resolve a name, keep the connection for `open_s`, and return the case that has occurred."""
    began = dns.loop.time()
    try:
        addresses, former = await asyncio.wait_for(resolver.resolve("a.test", 1), timeout_s)
    except TimeoutError:
        assert [] == dns.ended(began)
        assert timeout_s < OUTAGE_S or not dns.answers() or not dns.answers()[-1].hosts()
        return "timed out"
    except OSError:
        (lookup,) = dns.ended(began) or dns.answers()[-1:]
        assert lookup.result in ERRORS
        if lookup.result == "again":
            assert not dns.answers() or not dns.answers()[-1].hosts()
        return "failed"
    assert dns.answers()[-1].hosts() == addresses
    if former is None:
        assert dns.answers(began)
        return "answered"
    opened = dns.loop.time()
    if ended := dns.ended(began):
        assert ["again"] == [lookup.result for lookup in ended]
    else:
        after = dns.answers()[-1].began
        silent = [one.began for one in dns.lookups if one.began > after and one.ended > opened]
        assert opened - min(silent) >= OUTAGE_S - 1e-6
        assert max(one.began for one in dns.lookups if one.began <= began) <= opened - 1 + 1e-6
    return await keep_and_check(dns, former, open_s)


async def keep_and_check(dns, former, open_s):
    opened = dns.loop.time()
    closed = []
    former.watch(lambda: closed.append(dns.loop.time()))
    await asyncio.sleep(open_s)
    former.cancel()
    if not (answers := dns.answers(opened)):
        assert [] == closed
        assert dns.loop.time() - dns.lookups[-1].began <= 2
        return "unconfirmed"
    if set(former.addresses) <= set(answers[0].hosts()):
        assert [] == closed
        return "confirmed"
    assert [pytest.approx(answers[0].ended)] == closed
    return "closed"


async def generate(monkeypatch, seed):
    random = Random(seed)
    delays_s = random.sample(DELAYS_S, 3)
    dns = Dns(
        monkeypatch,
        lambda: (random.choice(delays_s) * random.uniform(0.9, 1.1), random.choice(RESULTS)),
    )
    callers = []
    for _ in range(25):
        await asyncio.sleep(random.choice([0.1, 2, 8, 100]) * random.random())
        limits = {"timeout_s": random.choice([0.5, 2, 16]), "open_s": random.uniform(0, 12)}
        callers.append(asyncio.create_task(connect_and_check(dns, **limits)))
    cases = await asyncio.gather(*callers)
    count = len(dns.lookups)
    await asyncio.sleep(100)
    assert count == len(dns.lookups), "lookups end with the last connection"
    assert {} == resolver._names["a.test", 1].listeners
    return cases


@pytest.mark.parametrize("count", [100, pytest.param(2000, marks=pytest.mark.thorough)])
def test_the_rules_hold_for_random_lookups(monkeypatch, count):
    cases = set()
    for seed in range(count):
        try:
            cases.update(run(generate(monkeypatch, seed)))
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
    assert {"timed out", "failed", "answered", "unconfirmed", "confirmed", "closed"} == cases


@pytest.mark.parametrize(
    ("delay_s", "result", "expected", "within_s"),
    [
        (0.3, "b", "b", 0.3),
        (3, "b", "b", 3),
        (5.2, "b", "b", 5.2),
        (0.01, "again", "a", 0.01),
        (3, "again", "a", 3),
        (10, "again", "a", 7),
        (1000, "again", "a", 7),
    ],
)
def test_attempts_of_two_seconds_get_an_address(monkeypatch, delay_s, result, expected, within_s):
    async def attempts():
        dns = Dns(monkeypatch, lambda: (0.001, "a"))
        await resolver.resolve("a.test", 1)
        dns.plan = lambda: (delay_s, result)
        async with asyncio.timeout(within_s + 0.001):
            while True:
                with suppress(TimeoutError):
                    return await asyncio.wait_for(resolver.resolve("a.test", 1), 2)

    assert [expected] == run(attempts()).addresses


def test_a_name_that_moves_during_the_connection_setup_closes_the_connection(monkeypatch):
    async def connect():
        results = iter(["a", "again", "b"])
        Dns(monkeypatch, lambda: (0.001, next(results)))
        _, (_, former), _ = [await resolver.resolve("a.test", 1) for _ in range(3)]
        closed = []
        with pytest.raises(OSError, match=r"a\.test changed"):
            former.watch(lambda: closed.append(True))
        assert closed

    run(connect())


def test_a_resolver_that_never_returns_gets_a_bounded_number_of_threads(monkeypatch):
    async def stay_connected():
        dns = Dns(monkeypatch, lambda: (0.001, "a"))
        await resolver.resolve("a.test", 1)
        dns.plan = lambda: (1e6, "again")
        (await resolver.resolve("a.test", 1)).former.watch(pytest.fail)
        await asyncio.sleep(3600)
        assert 1 + 32 == len(dns.lookups)

    run(stay_connected())
