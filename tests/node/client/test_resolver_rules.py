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
SLACK_S = 0.002
DELAYS_S = (0.001, 0.3, 0.9, 1.5, 3, 5.2, 10, 30)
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

    def answers(self, first=0, *, by=None):
        """Return the lookups from number `first` on that have answered, in the order of starts."""
        by = self.loop.time() + 1e-9 if by is None else by
        return [
            lookup for lookup in self.lookups[first:] if lookup.ended <= by and lookup.is_answer()
        ]

    def known(self, *, by=None):
        answers = self.answers(by=by)
        return answers[-1].hosts() if answers else []


def run(work):
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(work)


async def resolve_in_attempts(attempt_s=2):
    lookups = {}
    while True:
        with suppress(TimeoutError):
            async with asyncio.timeout(attempt_s):
                return await resolver.resolve("a.test", 1, lookups)


async def connect_and_check(dns, *, timeout_s, attempt_s, open_s):
    """Resolve a name, keep the connection for `open_s`, and return the cases that have occurred."""
    began = dns.loop.time()
    first = len(dns.lookups)
    earlier = [lookup for lookup in dns.lookups if lookup.ended > began]
    try:
        async with asyncio.timeout(timeout_s):
            result = await resolve_in_attempts(attempt_s)
    except OSError as error:
        result = error
    now = dns.loop.time()
    cases = {f"ignored {lookup.result}" for lookup in earlier if lookup.ended < now}
    if first == len(dns.lookups):
        assert isinstance(result, TimeoutError)
        assert timeout_s <= 1
        return cases
    own = dns.lookups[first]
    assert own.began <= began + 1 + SLACK_S
    check_no_needless_wait(dns, first)
    if isinstance(result, TimeoutError):
        return cases | {"timed out"}
    if answers := dns.answers(first):
        if answers[-1].result == "deleted":
            assert socket.EAI_NONAME == result.errno
        else:
            assert (answers[-1].hosts(), None) == result
        return cases | {"answered"}
    if isinstance(result, OSError):
        assert own.ended <= now + 1e-9
        assert ERRORS[own.result].errno == result.errno
        assert own.result == "broken" or not dns.known()
        return cases | {"failed"}
    if own.ended <= now + 1e-9:
        assert "again" == own.result
    else:
        assert now >= own.began + OUTAGE_S - 1e-9
    assert dns.known() == result.addresses
    return cases | {await keep_and_check(dns, first, result.last_known, open_s)}


def check_no_needless_wait(dns, first):
    own = dns.lookups[first]
    before = dns.loop.time() - SLACK_S
    assert own.ended > before
    assert [] == dns.answers(first, by=before)
    assert before < own.began + OUTAGE_S or not dns.known(by=before)
    assert dns.lookups[-1].began > before - 1, "a lost lookup is repeated"


async def keep_and_check(dns, first, last_known, open_s):
    opened = dns.loop.time()
    closed = []
    last_known.watch(lambda: closed.append(dns.loop.time()))
    await asyncio.sleep(open_s)
    last_known.cancel()
    for ended in sorted(lookup.ended for lookup in dns.answers() if lookup.ended > opened):
        if not set(last_known.addresses) <= set(dns.known(by=ended)):
            assert [pytest.approx(ended)] == closed
            return "closed"
        if dns.answers(first, by=ended):
            assert [] == closed
            return "confirmed"
    assert [] == closed
    assert dns.loop.time() - dns.lookups[-1].began <= 2 + SLACK_S
    return "unconfirmed"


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
        call = connect_and_check(
            dns,
            timeout_s=random.choice([0.5, 5, 16]),
            attempt_s=random.choice([0.3, 2, 8]),
            open_s=random.uniform(0, 12),
        )
        callers.append(asyncio.create_task(call))
    cases = set().union(*await asyncio.gather(*callers))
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
    ignored = {f"ignored {result}" for result in RESULTS}
    assert {
        "timed out",
        "failed",
        "answered",
        "unconfirmed",
        "confirmed",
        "closed",
    } == cases - ignored
    assert ignored <= cases


@pytest.mark.parametrize("own_s", [0.3, 1.5, 5.2])
@pytest.mark.parametrize("age_s", [0.1, 3.9, 7])
@pytest.mark.parametrize(
    ("left_s", "result"),
    [(0.1, "a"), (0.1, "again"), (0.1, "deleted"), (-0.05, "again"), (30, "again")],
)
def test_a_lookup_from_before_the_call_does_not_decide(monkeypatch, own_s, age_s, left_s, result):
    async def call_after_a_move():
        dns = Dns(monkeypatch, lambda: (0.001, "a"))
        await resolve_in_attempts()
        dns.plan = lambda: (age_s + left_s, result)
        with suppress(TimeoutError):
            await asyncio.wait_for(resolve_in_attempts(), 0.01)
        await asyncio.sleep(age_s - 0.01)
        dns.plan = lambda: (own_s, "b")
        return await resolve_in_attempts()

    assert (["b"], None) == run(call_after_a_move())


@pytest.mark.parametrize(
    ("delay_s", "result", "expected", "within_s"),
    [
        (0.3, "b", "b", 0.3),
        (3, "b", "b", 3),
        (5.2, "b", "b", 5.2),
        (0.01, "again", "a", 0.01),
        (3, "again", "a", 3),
        (10, "again", "a", 6),
        (1000, "again", "a", 6),
    ],
)
def test_attempts_of_two_seconds_get_an_address(monkeypatch, delay_s, result, expected, within_s):
    async def attempts():
        dns = Dns(monkeypatch, lambda: (0.001, "a"))
        await resolve_in_attempts()
        dns.plan = lambda: (delay_s, result)
        async with asyncio.timeout(within_s + SLACK_S):
            return await resolve_in_attempts()

    assert [expected] == run(attempts()).addresses


def test_a_name_that_moves_during_the_connection_setup_closes_the_connection(monkeypatch):
    async def connect():
        results = iter(["a", "again", "b"])
        Dns(monkeypatch, lambda: (0.001, next(results)))
        _, (_, last_known), _ = [await resolve_in_attempts() for _ in range(3)]
        closed = []
        with pytest.raises(OSError, match=r"a\.test changed"):
            last_known.watch(lambda: closed.append(True))
        assert closed

    run(connect())


def test_a_connection_stays_watched_until_it_is_closed(monkeypatch):
    async def move():
        results = iter(["a", "again", "b"])
        Dns(monkeypatch, lambda: (0.001, next(results)))
        await resolve_in_attempts()
        last_known = (await resolve_in_attempts()).last_known
        watched = []
        last_known.watch(lambda: watched.append(last_known.is_watched()))
        await asyncio.sleep(5)
        assert [True] == watched, "a direct call takes a connection that is not watched"
        assert not last_known.is_watched()

    run(move())


def test_a_resolver_that_never_returns_gets_a_bounded_number_of_threads(monkeypatch):
    async def stay_connected():
        dns = Dns(monkeypatch, lambda: (0.001, "a"))
        await resolve_in_attempts()
        dns.plan = lambda: (1e6, "again")
        closed = []
        (await resolve_in_attempts()).last_known.watch(lambda: closed.append(True))
        await asyncio.sleep(3600)
        assert 1 + 64 == len(dns.lookups)
        assert closed

    run(stay_connected())


def test_a_paused_loop_closes_its_connection_to_a_last_known_address(monkeypatch):
    async def pause():
        dns = Dns(monkeypatch, lambda: (0.001, "a"))
        await resolve_in_attempts()
        dns.plan = lambda: (0.001, "again")
        closed = []
        (await resolve_in_attempts()).last_known.watch(lambda: closed.append(True))
        await asyncio.sleep(10.5)
        assert not closed
        monkeypatch.setattr(resolver, "monotonic", lambda: dns.loop.time() + 3)
        await asyncio.sleep(1)
        assert closed

    run(pause())
