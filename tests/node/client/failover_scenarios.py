"""The failover scenarios that both clients must pass, on a virtual clock and a simulated network.

`virtual_cluster.py` plays them in Python, and `virtual_cluster.ts` in TypeScript. A new client with
default timeouts starts at the follower 0, and node 2 leads. Each step first replaces the states of
the given nodes. It then starts `calls` concurrent callers, which each call once, or repeatedly for
`for_s`. A call with `sent_bytes` is a write. A request keeps the state in which it found its node,
as a connection through a load balancer does.
"""

from random import Random
from types import SimpleNamespace

LEADER, FOREVER_S = 2, 1e6
PAYMENT, BATCH = 200, 50_000
"""The sizes of a small write, and of a write that counts as a backlog."""


class Scenario:
    def __init__(self, *steps, addresses=3):
        self.addresses = addresses
        self.steps, self._expectations = zip(*steps, strict=True)

    def check_errors(self, results):
        for expected, result in zip(self._expectations, results, strict=True):
            assert expected.errors in (None, tuple(result["errors"])), result

    def check(self, results):
        previous = None
        for number, (expected, result) in enumerate(zip(self._expectations, results, strict=True)):
            shown = f"step {number}: {self.steps[number]} gave {result}"
            assert 0 == result["open"], f"a request outlived its call in {shown}"
            assert expected.errors in (None, tuple(result["errors"])), shown
            assert expected.received in (None, result["received"], set(result["received"])), shown
            previous = SimpleNamespace(**result, previous=previous)
            assert expected.holds(previous), shown


def step(nodes=None, *, errors=(), received=None, holds=lambda _: True, **load):
    """`received` lists the node of each request, or is their set. None accepts any value."""
    expected = SimpleNamespace(errors=errors, received=received, holds=holds)
    return {"nodes": nodes or {}, **load}, expected


def copies(limit):
    """Return a check that the served calls have sent at most `limit` extra requests."""
    return lambda result: len(result.received) <= result.served + limit


def takes(*latencies_s, alarm=None):
    return {"latencies_s": latencies_s, "alarms": [f"{alarm}: details"] if alarm else []}


def refuses(status, kind, **fields):
    problem = {"type": f"urn:bitnexus:problem:{kind}", "title": "", "detail": kind}
    return {"problem": problem | {"status": status, **fields}}


def until(seconds, state, then=None):
    return state | {"until_s": seconds, "then": then or HEALTHY}


HEALTHY, FROZEN, DOWN, CUT_OFF = {}, {"is_frozen": True}, {"is_down": True}, {"is_cut_off": True}
WAITING = takes(FOREVER_S)
LEADERLESS = WAITING | {"is_leaderless": True}
SLOW_DISK = takes(3, alarm="SLOWDISK")
FORBIDS = refuses(403, "forbidden")
UNFIT = {"frozen": FROZEN, "slow": SLOW_DISK, "leaderless": LEADERLESS, "stopped": DOWN}
SLOW_MEMBERS = {
    "sync-50": takes(0.055, alarm="SLOWDISK"),
    "sync-400": takes(0.405, alarm="SLOWDISK"),
    "throttled": takes(0.005, 0.095, alarm="SLOWCPU"),
    "frozen": FROZEN,
}
FIRST_CALL = step()
CANCELLED_READ = step({0: WAITING}, abort_s=0.1, errors=("aborted",))
SLOW_LINK = {"bytes_per_s": 48_000}

SCENARIOS = {}


def add(name, *steps, addresses=3):
    assert name not in SCENARIOS
    SCENARIOS[name] = Scenario(*steps, addresses=addresses)


# Cancelled calls

for name, state in UNFIT.items():
    PAYMENTS = step({0: HEALTHY}, calls=10, sent_bytes=PAYMENT, timeout_s=0.7)
    add(f"cancelled read, next node {name}", step({1: state}), CANCELLED_READ, PAYMENTS)
    add(
        f"cancelled read, other node {name}",
        step({1: state}),
        CANCELLED_READ,
        PAYMENTS,
        addresses=2,
    )
add(
    "timed-out read, next node frozen",
    step({1: FROZEN}),
    step({0: takes(0.09) | refuses(503, "unavailable")}, timeout_s=0.1, errors=("unavailable",)),
    PAYMENTS,
)
for name, state in {"frozen node": FROZEN, "replica that takes 3 s": takes(3)}.items():
    add(
        f"short deadlines lose one call at a {name}",
        FIRST_CALL,
        step({0: state}, abort_s=0.2, for_s=0.5, errors=("aborted",)),
    )
add(
    "an immediate abort keeps the node",
    FIRST_CALL,
    step(abort_s=0.001, errors=("aborted",)),
    step(received=[0]),
)

# Frozen nodes and slow followers

for calls, size in (1, 0), (300, PAYMENT), (4, 100_000):
    BURST = step({0: FROZEN}, calls=calls, sent_bytes=size, abort_s=1)
    add(f"{calls} calls of a new client pass a frozen node", BURST)
    add(f"{calls} calls of a used client pass a frozen node", FIRST_CALL, BURST)
add(
    "a rejection by the next node leaves a frozen node",
    FIRST_CALL,
    step({0: FROZEN, 1: FORBIDS}, errors=("rejected",)),
    step({1: HEALTHY}, received=[1]),
)
for size in PAYMENT, BATCH, 1_000_000:
    add(
        f"{size} bytes leave a slow follower",
        step(
            {0: SLOW_DISK},
            sent_bytes=size,
            timeout_s=2,
            received=[0, 1],
            holds=lambda r: r.took_s < 0.8,
        ),
    )
for name, state in UNFIT.items():
    add(
        f"batch at a slow follower, next node {name}",
        step(
            {0: SLOW_DISK, 1: state},
            sent_bytes=BATCH,
            timeout_s=1,
            holds=lambda r: len(r.received) <= 3 and r.received[-1] == LEADER,
        ),
    )
    add(
        f"batch at a slow follower, other node {name}",
        step({0: SLOW_DISK, 1: state}, sent_bytes=BATCH, timeout_s=3.2, holds=copies(1)),
        addresses=2,
    )
for alarm, leader in ("SLOWDISK", 0), ("DISKFILLS", LEADER):
    add(
        f"a batch is copied once at most from node 0 with {alarm} while node {leader} leads",
        step({0: takes(1.9, alarm=alarm)}, leader=leader, sent_bytes=BATCH, holds=copies(1)),
    )
add(
    "an abandoned batch may be recorded",
    step({0: SLOW_DISK, 1: FORBIDS}, sent_bytes=BATCH, errors=("unknown",)),
)
add("a timeout lengthens the next attempt", step(dict.fromkeys(range(3), takes(7))))

# Slow links

add(
    "a slow upload abandons a slow follower once",
    step({0: SLOW_DISK}, sent_bytes=500_000, received=[0, 1], **SLOW_LINK),
)
DOWNLOAD = {"response_bytes": 1_000_000}
for addresses in 1, 3:
    for calls, size, limit in (1, 500_000, 0), (1, 1_000_000, 0), (8, 75_000, 4), (1000, 300, 20):
        add(
            f"{calls} slow uploads of {size} bytes to {addresses} addresses have few copies",
            step(calls=calls, sent_bytes=size, holds=copies(limit), **SLOW_LINK),
            addresses=addresses,
        )
add("a slow download is sent once", step({0: DOWNLOAD}, received=[0], **SLOW_LINK))
add(
    "progress does not extend the deadline",
    step(
        {0: DOWNLOAD},
        timeout_s=8,
        errors=("unavailable",),
        holds=lambda r: round(r.took_s, 2) == 8,
        **SLOW_LINK,
    ),
)
add(
    "batches on dead connections leave time for a retry",
    step({0: WAITING}, calls=3, sent_bytes=300_000),
)

# One address, such as a load balancer

for seconds in 17, 24:
    for size in PAYMENT, BATCH, 120_000:
        CALL = step({0: until(seconds, FROZEN)}, sent_bytes=size)
        add(f"backend frozen for {seconds} s, new client, {size} bytes", CALL, addresses=1)
        add(
            f"backend frozen for {seconds} s, used client, {size} bytes",
            FIRST_CALL,
            CALL,
            addresses=1,
        )
for name, state, options in [
    ("1.2 s of work within 2 s", takes(1.2), {"timeout_s": 2, "received": [0]}),
    ("7 s of silence", takes(7), {"received": [0, 0]}),
    ("12 s of silence", takes(12), {"holds": lambda r: r.took_s < 27.5}),
    ("12 s of silence outlast failed attempts", until(17, takes(12), DOWN), {}),
    ("a failed overlapping attempt is retried", until(17, FROZEN, until(28, DOWN)), {}),
    (
        "overlapping attempts honour Retry-After",
        until(17, takes(12), refuses(429, "queue-full", retry_after_s=9)),
        {"holds": copies(3)},
    ),
    ("a download is not overlapped", until(4, FROZEN, DOWNLOAD), {"received": [0, 0], **SLOW_LINK}),
    ("no response", FROZEN, {"errors": ("unknown",), "received": [0] * 5}),
    ("no connection", CUT_OFF, {"errors": ("unavailable",)}),
    ("an abort ends all attempts", FROZEN, {"abort_s": 24, "errors": ("aborted",)}),
    (
        "an overlapped attempt may be recorded",
        until(1, CUT_OFF, until(6, FROZEN, FORBIDS)),
        {"timeout_s": 12, "errors": ("unknown",)},
    ),
    (
        "an attempt before a long outage may be recorded",
        until(1, DOWN, until(3, refuses(503, "unknown"), until(99, DOWN, FORBIDS))),
        {"timeout_s": 120, "errors": ("unknown",)},
    ),
]:
    add(
        f"one address: {name}",
        FIRST_CALL,
        step({0: state}, sent_bytes=PAYMENT, **options),
        addresses=1,
    )

# Nodes that are slow but respond

for name, state in {"slow": takes(0.055), "throttled": takes(*[0.001] * 9, 0.09)}.items():
    for calls, size, alarms in ("reads", 0, ["SLOWCPU: details"]), ("writes", PAYMENT, []):
        add(
            f"{calls} leave a {name} follower with {len(alarms)} alarms",
            step({0: state | {"alarms": alarms}}, for_s=1.5, sent_bytes=size),
            step(for_s=3, sent_bytes=size, received={LEADER}),
        )
add("one slow call keeps the node", step({0: takes(0.2, *[0.02] * 50)}, for_s=5, received={0}))
for seconds in 0.1, 0.2:
    add(
        f"a reader does not settle at a leader that takes {seconds} s",
        step(
            {0: takes(0.1), LEADER: takes(seconds)},
            for_s=30,
            holds=lambda r, each_s=seconds: r.received.count(LEADER) * each_s < 4,
        ),
    )
add(
    "a reader returns from a distant leader after its follower has recovered",
    step({0: takes(0.24, alarm="SLOWCPU"), LEADER: takes(0.15)}, for_s=5),
    step({0: takes(0.02)}, for_s=54, received={LEADER}),
    step(for_s=9),
    step(for_s=2, received={0}),
)

# The guarantee "One slow member". After 10 s, the member raises its alarm and stops leading.

for name, state in SLOW_MEMBERS.items():
    for role, leader, affected in ("follower", LEADER, [0]), ("leader", 0, range(3)):
        for size in 0, PAYMENT, BATCH:
            LOAD = {"sent_bytes": size, "timeout_s": 2, "pause_s": 0.02}
            add(
                f"one slow member: {role}, {name}, {size} bytes",
                step(leader=leader, **LOAD),
                step(
                    dict.fromkeys(affected, state | {"alarms": []}), for_s=10, errors=None, **LOAD
                ),
                step(
                    {0: state, 1: HEALTHY, 2: HEALTHY}, leader=LEADER, for_s=5, errors=None, **LOAD
                ),
                step(for_s=2, **LOAD),
                step(
                    {0: DOWN}, for_s=2, holds=lambda r: r.previous.served >= 0.7 * r.served, **LOAD
                ),
            )


def random_steps(random):
    """With one unfit follower, no call with a deadline of 2 s fails, whatever was cancelled."""
    for _ in range(10):
        state = random.choice([*SLOW_MEMBERS.values(), SLOW_DISK, DOWN, CUT_OFF])
        sick = {random.randrange(2): state}
        for _ in range(random.randrange(3)):
            nodes = dict.fromkeys(range(3), WAITING) | sick
            yield step(nodes, abort_s=random.uniform(0.01, 1), errors=None)
        yield step(
            dict.fromkeys(range(3), HEALTHY) | sick,
            calls=random.choice([1, 10]),
            sent_bytes=random.choice([0, PAYMENT, BATCH]),
            timeout_s=2,
            pause_s=3,
        )


for seed in range(20):
    add(f"seed {seed}", *random_steps(Random(seed)))
