"""The rounds that require progress: after a fault at one node, later calls must succeed.

The rounds count calls and requests instead of seconds, so a busy machine only makes them longer.
"""

import asyncio
from time import monotonic

from tests.cluster.client_faults.nodes import ACCOUNTS, PATIENCE_S
from tests.cluster.client_faults.oracle import RECORDED, ViolationError

SERVED = {*RECORDED, "found", "not_found"}
SHORT_DEADLINE_S = 0.2
"""Shorter than any delay after which a client tries a second node."""
MAX_WASTED_CALLS = 3
MAX_CALLS_BEFORE_MOVE, MAX_SLOW_CALLS = 40, 300
STAY_CALLS, STAY_S = 12, 2.5
BURST_CALLS, MAX_BURST_CONNECTIONS = 450, 250


async def hanging_node(run, mode, deadline):
    """The client's node stops serving, and each call has a short deadline of the given kind."""
    await run.connect(mode, 3, timeout_s=PATIENCE_S, attempt_timeout_s=PATIENCE_S)
    await run.call(read(run), PATIENCE_S)
    sick = run.proxy.arrivals[-1].port
    run.proxy.hanging = {sick: run.random.choice(["/", "/ledger/"])}
    draw = write if deadline == "timeout" else run.random.choice([read, write])
    served, wasted, deadline_s = 0, 0, SHORT_DEADLINE_S
    while served < 3:
        limit = {"timeout_s": deadline_s} if deadline == "timeout" else {"abort_s": deadline_s}
        call, ports = await call_and_locate(run, draw(run) | limit)
        wasted = wasted + 1 if ports == {sick} else 0
        if call.results[0]["outcome"] in SERVED:
            served += 1
        elif not wasted:  # the deadline is too short even for a healthy node of this machine
            deadline_s *= 2
        if wasted > MAX_WASTED_CALLS:
            raise ViolationError(f"{wasted} calls in a row tried only the hanging node")
        if deadline_s > PATIENCE_S:
            raise ViolationError(f"two nodes are healthy, but the call returned {call.reply}")


async def slow_follower(run, mode, draw):
    """The first URL is a follower that responds correctly, but several times slower."""
    before = await run.nodes.status()
    ports = dict(zip(run.nodes.processes, run.nodes.ports, strict=True))
    sick = run.random.choice([port for name, port in ports.items() if name != before.leader])
    await run.connect(mode, 3, first=sick, timeout_s=PATIENCE_S, attempt_timeout_s=PATIENCE_S)
    run.proxy.delays = {sick: lambda took_s: 0.08 + 2 * took_s}
    slow_calls, limit, stay = 0, MAX_CALLS_BEFORE_MOVE, []
    while len(stay) < STAY_CALLS or monotonic() - stay[0].began < STAY_S:
        call, used = await call_and_locate(run, draw(run))
        require_served(call)
        if used == {sick}:
            slow_calls, stay = slow_calls + 1, []
        else:
            limit, stay = MAX_SLOW_CALLS, [*stay, call]
        if slow_calls > limit:
            if before.term != (await run.nodes.status()).term:  # the slow node may lead now
                return await slow_follower(run, mode, draw)
            raise ViolationError(f"{slow_calls} calls stayed on the slow follower")
        await asyncio.sleep(0.05)  # the caller's think time
    return None


async def burst(run, mode, attempt_timeout_s):
    """A new client starts more calls at once than the node serves within an attempt's timeout."""
    began = monotonic()
    await run.nodes.wait_for_all()  # measures the machine's speed
    attempt_timeout_s = max(attempt_timeout_s, min(30 * (monotonic() - began), PATIENCE_S / 4))
    timeout_s = PATIENCE_S + 2 * attempt_timeout_s
    await run.connect(mode, 1, timeout_s=timeout_s, attempt_timeout_s=attempt_timeout_s)
    delay_s, proxy = attempt_timeout_s / 5, run.proxy
    proxy.delays = dict.fromkeys(run.nodes.ports, lambda took_s: delay_s - took_s)
    proxy.arrivals, proxy.accepted, proxy.slowest_s = [], 0, 0
    requests = [
        {"op": "get_transfer", "id": f"shop:a0:absent-{number}"} if number % 3 else write(run)
        for number in range(BURST_CALLS)
    ]
    calls = await asyncio.gather(
        *(run.call(one | {"timeout_s": timeout_s}, timeout_s) for one in requests)
    )
    sent = [subject for arrival in proxy.arrivals for subject in arrival.subjects]
    repeats = len(sent) - len(set(sent))
    if repeats or proxy.accepted > MAX_BURST_CONNECTIONS:
        if attempt_timeout_s / 2 < proxy.slowest_s < PATIENCE_S / 2:  # the timeouts may be genuine
            return await burst(run, mode, attempt_timeout_s * 2)
        raise ViolationError(f"a burst resent {repeats} calls over {proxy.accepted} connections")
    for call in calls:
        require_served(call)
    return None


async def absent_majority(run, mode, operations):
    """The client's only node responds with 503 to each kind of write, until the others return."""
    await run.connect(mode, 1, timeout_s=PATIENCE_S, attempt_timeout_s=0.5)
    await run.call(read(run), PATIENCE_S)
    requests = [write(run) | {"op": op, "transfers": run.draw_transfers(op)} for op in operations]
    references = [b'"%b"' % one["transfers"][0]["reference"].encode() for one in requests]

    def were_all_repeated():
        bodies = run.proxy.unavailable
        return all(sum(reference in body for body in bodies) > 1 for reference in references)

    with run.nodes.frozen_except(run.proxy.arrivals[-1].port):
        calls = [asyncio.create_task(run.call(request, PATIENCE_S)) for request in requests]
        while not (were_all_repeated() or any(call.done() for call in calls)):
            await asyncio.wait(calls, timeout=0.1, return_when=asyncio.FIRST_COMPLETED)
    for call in await asyncio.gather(*calls):
        require_served(call)
    await run.nodes.wait_for_all()


def read(run):
    return {"op": "account", "account": run.random.choice(ACCOUNTS), "lane": 0, "is_calm": True}


def write(run):
    request = {"op": "transfer", "transfers": [run.draw_transfer()], "timeout_s": PATIENCE_S}
    return request | {"lane": 0, "is_calm": True}


async def call_and_locate(run, request):
    """Return a call, and the ports of the nodes to which the client sent it."""
    run.proxy.arrivals = []
    call = await run.call(request, PATIENCE_S)
    return call, {arrival.port for arrival in run.proxy.arrivals}


def require_served(call):
    if call.results[0]["outcome"] not in SERVED:
        raise ViolationError(f"the nodes respond, but {call.request} returned {call.reply}")
