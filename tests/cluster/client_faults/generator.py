"""Searches for a false answer of a ledger client: draws calls and faults, and checks the chain.

The client runs in a driver process, which README.md specifies. A seed determines the calls and the
kinds of faults of each round. Their timing still varies between runs.
"""

import asyncio
import json
import sys
from collections import Counter, deque
from contextlib import asynccontextmanager
from itertools import count, product
from pathlib import Path
from random import Random
from signal import SIGKILL
from subprocess import PIPE
from time import monotonic
from types import MethodType

from bitnexus.cluster.local.process import send_signal
from tests.cluster.client_faults import progress
from tests.cluster.client_faults.nodes import ACCOUNTS, PATIENCE_S, running_nodes
from tests.cluster.client_faults.oracle import RECORDED, Call, Chain, ViolationError, false_answers
from tests.cluster.client_faults.proxy import FAULTS, Proxy

ROOT = Path(__file__).resolve().parents[3]
PYTHON_DRIVER = (sys.executable, "-m", "tests.cluster.client_faults.python_driver")
WRITES = ("transfer", "batch", "transfers", "records", "group", "groups")
OPERATIONS = (*WRITES, "transfer", "batch", "account", "get_transfer")
PROFILES = (
    ("status",),
    ("swap", "duplicate"),
    ("drop_response", "narrow_token"),
    ("fail_items", "narrow_token", "hurry"),
    FAULTS,
)
"""The faults of a seed's rounds. Few kinds at a high rate find more than all kinds at once."""
PROGRESS = (progress.hanging_node, progress.slow_follower, progress.burst, progress.absent_majority)
OUTCOMES = frozenset({"posted", "declined", "conflict", "rejected", "unknown", "found"})
"""A seed with all profiles continues until its faulty rounds have had each of these outcomes."""
MAX_PASSES = 6
CALLS_PER_ROUND = 48
SLACK_S = 10
"""A reply that is this late counts as a hang. A busy machine can cause any shorter delay."""
IDLE_CONNECTIONS = 8
MAX_FORGOTTEN_REQUESTS = 3
"""The call itself, and background requests that the client started before the call failed."""


async def search(base, command, seeds, **options):
    """Start nodes in the directory `base`, and run `search_at` with them."""
    async with running_nodes(base) as nodes:
        return await search_at(nodes, command, seeds, **options)


async def search_at(
    nodes, command, seeds, *, modes=None, profiles=PROFILES, kills=True, progress=PROGRESS
):
    """Test the driver `command`, and return how often each outcome occurred.

    Raises ViolationError. `modes`, `profiles`, `kills` and `progress` narrow the search.
    """
    async with running_driver(command) as driver:
        run = Run(nodes, driver, modes or list(driver.modes))
        async with run.proxy.listening():
            for seed in seeds:
                await run.try_seed(seed, profiles, kills=kills)
                await run.require_progress(seed, progress)
        return run.outcomes


class Driver:
    """The process that runs the client under test."""

    def __init__(self, process, greeting):
        self.modes, self.owns_connections = greeting["modes"], greeting["owns_connections"]
        self.aborting_modes, self.burst_mode = greeting["aborting_modes"], greeting["burst_mode"]
        self.operations = greeting.get("operations", OPERATIONS)
        self._process, self._numbers, self._replies = process, count(), {}
        self.reading = asyncio.create_task(self._read_replies())

    async def ask(self, request, timeout_s):
        """Send a line and return the `Call`. Raises ViolationError if the reply is late."""
        request, began = {"n": next(self._numbers)} | request, monotonic()
        reply = self._replies[request["n"]] = asyncio.get_running_loop().create_future()
        self._process.stdin.write(json.dumps(request).encode() + b"\n")
        either = reply, self.reading
        await asyncio.wait(either, timeout=timeout_s + SLACK_S, return_when=asyncio.FIRST_COMPLETED)
        assert not self.reading.done(), f"the driver ended with {self.reading.result()}"
        if not reply.done():
            raise ViolationError(f"no reply within the timeout of {timeout_s} s: {request}")
        return Call(request, reply.result(), began, monotonic())

    async def _read_replies(self):
        """Deliver the replies, and return the exit code."""
        async for line in self._process.stdout:
            reply = json.loads(line)
            self._replies.pop(reply["n"]).set_result(reply)
        return await self._process.wait()


@asynccontextmanager
async def running_driver(command):
    process = await asyncio.create_subprocess_exec(
        *command, stdin=PIPE, stdout=PIPE, cwd=ROOT, start_new_session=True
    )
    try:
        driver = Driver(process, json.loads(await process.stdout.readline()))
        yield driver
        process.stdin.close()
        assert 0 == await asyncio.wait_for(driver.reading, PATIENCE_S), "the driver failed"
    finally:
        send_signal(process.pid, SIGKILL, to_group=True)  # the group includes forked workers
        await process.wait()
        process.stdin.close()


class Run:
    """The rounds of one driver at one cluster."""

    def __init__(self, nodes, driver, modes):
        self.nodes, self._driver, self._modes = nodes, driver, modes
        self._chain, self._calls, self._trace = Chain(), [], deque(maxlen=60)
        self._violation = asyncio.get_running_loop().create_future()
        self.random, self._sent, self._records = Random(0), [], []
        self._slowdown = 1
        """The factor for the timeouts of faulty rounds."""
        self.outcomes = Counter()
        self.proxy = Proxy(
            nodes,
            report=lambda text: self._violation.done() or self._violation.set_result(text),
            trace=self._trace.append,
            checks_connections=driver.owns_connections,
        )

    async def try_seed(self, seed, profiles, *, kills):
        """Run a round for each profile, one with forgotten connections and one with a kill."""
        self.random, self.proxy.random = Random(seed), Random(f"proxy {seed}")
        self._calls, self._sent, self._records = [], [], []
        faulty = [
            (self._faulty_round, self._modes[(seed + number) % len(self._modes)], faults)
            for number, faults in enumerate(profiles)
        ]
        rounds = list(faulty)
        wide = [mode for mode in self._modes if self._driver.modes[mode] >= IDLE_CONNECTIONS]
        if wide and self._driver.owns_connections:
            rounds.append((self._forgetting_round, self.random.choice(wide), ()))
        if kills:
            rounds.append((self._killing_round, self.random.choice(wide or self._modes), FAULTS))
        # On a busy machine, timeouts displace the other outcomes, so a repetition has more time.
        played = Counter()
        for play, mode, faults in rounds:
            self._slowdown = 2 ** played[play, faults]
            played[play, faults] += 1
            await self._play(seed, play, mode, faults)
        further = product(range(2, MAX_PASSES + 1), faulty)
        while profiles == PROFILES and (missing := OUTCOMES - set(self._seed_outcomes())):
            self._slowdown, one = next(further, (1, None))
            if one is None:
                raise ViolationError(f"seed {seed}: no call ended as {sorted(missing)}")
            await self._play(seed, *one)
        self.outcomes.update(self._seed_outcomes())

    async def require_progress(self, seed, kinds):
        """Run the rounds of `progress.py` that `kinds` lists."""
        modes, choose = self._modes, self.random.choice
        aborting = [mode for mode in modes if mode in self._driver.aborting_modes]
        writes = [one for one in WRITES if one in self._driver.operations]
        for play, mode, variant in (
            (progress.hanging_node, choose(modes), "timeout"),
            *((progress.hanging_node, mode, "abort") for mode in aborting),
            (progress.slow_follower, choose(modes), progress.write),
            (progress.burst, self._driver.burst_mode, 1.5),
            (progress.absent_majority, self._driver.burst_mode, writes),
        ):
            if play in kinds:
                await self._play(seed, MethodType(play, self), mode, variant)
                self.proxy.hanging, self.proxy.delays = {}, {}

    def _seed_outcomes(self):
        return [one["outcome"] for call in self._calls for one in call.results]

    async def _play(self, seed, play, mode, variant):
        try:
            await self._until_violation(play(mode, variant))
            await self._check_chain()
        except ViolationError as error:
            place = f"seed {seed}, mode {mode}, {play.__name__.strip('_')} {variant}"
            raise ViolationError("\n".join([f"{place}: {error}", *self._trace])) from None

    async def _until_violation(self, work):
        task = asyncio.create_task(work)
        await asyncio.wait([task, self._violation], return_when=asyncio.FIRST_COMPLETED)
        if self._violation.done():
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            raise ViolationError(self._violation.result())
        task.result()

    async def _check_chain(self):
        await self._chain.read(self.nodes.ledger)
        for text in false_answers(self._chain, self._calls):
            raise ViolationError(text)

    async def _faulty_round(self, mode, faults, meanwhile=None):
        """Make calls through the faults. Then repeat the unknown writes without faults."""
        lanes, first = self._driver.modes[mode], len(self._calls)
        nodes = 3 if meanwhile else self.random.choice([1, 3])
        timeout_s = 1.5 * self._slowdown
        await self.connect(mode, nodes, timeout_s=timeout_s, attempt_timeout_s=0.4 * self._slowdown)
        requests = deque(self._draw_call() for _ in range(CALLS_PER_ROUND))
        self.proxy.faults, self.proxy.rate = faults, 0.35 if len(faults) > 2 else 0.6
        other = asyncio.create_task(meanwhile() if meanwhile else asyncio.sleep(0))

        async def call_in_turn(lane):
            while requests or not other.done():
                request = requests.popleft() if requests else self._draw_call()
                await self.call(request | {"lane": lane}, request.get("timeout_s", timeout_s))

        await all_of(other, *map(call_in_turn, range(lanes)))
        self.proxy.faults = ()
        await self.connect(mode, 3, timeout_s=PATIENCE_S, attempt_timeout_s=PATIENCE_S)
        for call in self._calls[first:]:
            if any(sent["id"] and one["outcome"] == "unknown" for sent, one in call.answers):
                await self._repeat(call)

    async def _killing_round(self, mode, faults):
        await self._faulty_round(mode, faults, self.nodes.kill_leader)

    async def _forgetting_round(self, mode, _faults):
        await self.connect(mode, 1, timeout_s=PATIENCE_S, attempt_timeout_s=1)
        self.proxy.gather(IDLE_CONNECTIONS)
        reads = [{"op": "get_transfer", "id": f"shop:a0:no-{n}"} for n in range(IDLE_CONNECTIONS)]
        await all_of(*(self.call(one | {"lane": n}, PATIENCE_S) for n, one in enumerate(reads)))
        self.proxy.forget_idle()
        request = {"op": "transfer", "transfers": [self.draw_transfer()], "lane": 0}
        call = await self.call(request | {"timeout_s": PATIENCE_S}, PATIENCE_S)
        if (tried := self.proxy.forgotten_requests) > MAX_FORGOTTEN_REQUESTS:
            raise ViolationError(f"one call tried {tried} forgotten connections")
        if call.results[0]["outcome"] not in RECORDED:
            raise ViolationError(f"a new connection works, but the call returned {call.reply}")

    async def _repeat(self, call):
        """Demand a definite answer, so that a client cannot pass by answering "unknown"."""
        unknown = [sent for sent, one in call.answers if one["outcome"] == "unknown"]
        request = {"op": call.request["op"], "transfers": unknown, "lane": 0, "is_calm": True}
        again = await self.call(request | {"timeout_s": PATIENCE_S}, PATIENCE_S)
        if not all(one["outcome"] in {*RECORDED, "conflict"} for one in again.results):
            raise ViolationError(f"without faults, {again.request} returned {again.reply}")

    async def connect(self, mode, nodes, first=None, **timeouts):
        """Replace the client. It gets `nodes` URLs, starting with the node at the port `first`."""
        scheme = self.random.choice(["http", "https"])
        ports = dict(zip(self.proxy.urls[scheme], self.nodes.ports, strict=True))
        urls = sorted(self.random.sample(list(ports), nodes), key=lambda url: ports[url] != first)
        access = {"token": self.nodes.token, "ca_file": str(self.nodes.ca_file)}
        request = {"op": "connect", "mode": mode, "lanes": self._driver.modes[mode], "urls": urls}
        self._trace.append(f"{request | timeouts}")
        await self._driver.ask(request | access | timeouts, PATIENCE_S)

    async def call(self, request, timeout_s):
        call = await self._driver.ask(request, timeout_s)
        self._calls.append(call)
        self._trace.append(f"{call.request['op']} returned {call.reply}")
        return call

    def _draw_call(self):
        random = self.random
        operation = random.choice(self._driver.operations)
        if operation == "account":
            return {"op": operation, "account": random.choice([*ACCOUNTS, "shop:a-missing"])}
        if operation == "get_transfer":
            return {"op": operation, "id": random.choice([*self._sent[-30:], "shop:a0:missing"])}
        transfers = self.draw_transfers(operation)
        if operation == "records":
            self._records += transfers
            if random.random() < 0.2 and len(self._records) > 20:  # a conflict
                earlier = random.choice(self._records[:-10])
                transfers[0] = transfers[0] | {"id": earlier["id"], "from": earlier["from"]}
        elif random.random() < 0.15 and len(self._sent) > 20:  # a conflict
            transfers[0]["id"] = random.choice(self._sent[:-10])
        elif random.random() < 0.3 and operation == "transfer":
            transfers[0]["id"] = None
        return {
            "op": operation,
            "transfers": transfers,
            "timeout_s": random.choice([0.3, 1.5, 1.5]) * self._slowdown,
        }

    def draw_transfers(self, operation):
        sizes = {"transfer": [1], "groups": [2, 4, 6]}.get(operation, [2, 3, 4, 5])
        return [self.draw_transfer() for _ in range(self.random.choice(sizes))]

    def draw_transfer(self):
        source, target = self.random.sample(ACCOUNTS, 2)
        amount = 10**6 if self.random.random() < 0.15 else self.random.randint(1, 9)
        number = next(self.nodes.numbers)
        self._sent.append(f"{source}:{number}")
        movement = {"from": source, "to": target, "amount": f"{amount}.00", "currency": "EUR"}
        return {"id": self._sent[-1], "reference": f"transfer-{number}"} | movement


async def all_of(*works):
    """Await all works. The first exception cancels the others."""
    tasks = list(map(asyncio.ensure_future, works))
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
