"""The steps of scripted scenarios, which produce a state with any seed."""

from dataclasses import asdict
from random import Random
from uuid import UUID

from bitnexus.cluster.chaos.clients import teller
from bitnexus.cluster.chaos.clients.teller import BankRequest, postings_between
from bitnexus.cluster.simulation.conditions import Conditions
from bitnexus.cluster.simulation.faults import MICROS_PER_SECOND
from bitnexus.cluster.simulation.strikes import find_leader, links_of
from bitnexus.cluster.simulation.world import genesis_of
from bitnexus.consensus.accounts.signatures import signed_bytes
from bitnexus.node.member.mempool import QueueLimits
from tests.cluster.simulation.search import Narrowed

_IDS = Random(0)


def scripted(script, workload="records", **conditions):
    """Return a scenario of three nodes without random faults, requests and conditions."""
    fixed = asdict(Conditions()) | {"queue": QueueLimits()} | conditions
    return Narrowed(0, 3, 0.0, "calm", 0, workload=workload, fixed=fixed, script=script)


def wait(world, seconds):
    world.queue.run_until(world.queue.now_us + int(seconds * MICROS_PER_SECOND))


def wait_until(world, is_done):
    world.queue.run_until(world.queue.now_us + 60 * MICROS_PER_SECOND, stop=is_done)
    assert is_done(), "a step of the script has not ended in 60 s"


def await_leader(world):
    """Return the leader once it has committed a block, and the other members."""
    wait_until(world, lambda: find_leader(world) and len(world.watch.committed) > 1)
    leader = find_leader(world)
    return leader, [machine for machine in world._members() if machine is not leader]


# Requests to the accounts


def request(action, subject="", **fields):
    """Return a request. Its subject is an account, or the request that it follows up."""
    if isinstance(subject, BankRequest):
        subject = str(subject.id)
    return BankRequest(UUID(bytes=_IDS.randbytes(16), version=4), action, subject, fields)


def pay(source, target, amount, **fields):
    return request("transfer", postings=postings_between(source, target, amount), **fields)


def signed(unsigned, *numbers):
    """Sign with these keys of the teller. bob needs key 0, and shop needs the keys 1 and 2."""
    message = signed_bytes(genesis_of(3).hash, unsigned.raw)
    keys = [teller._SIGNING_KEYS[number] for number in numbers]
    return unsigned._replace(signatures=tuple(teller._signature(key, message) for key in keys))


OPENING = [
    *(request("open", name, **teller._definition(name)) for name in ("bank", *teller.CUSTOMERS)),
    *(pay("bank", name, "10") for name in teller.CUSTOMERS),
]


def send(world, machine, requests):
    world.clients.send_patiently(machine, world.clients._offers(requests))


def deposes_the_leader(*lost):
    """Return a step that isolates the leader, which seals these requests, until another leads."""

    def step(world):
        leader, followers = await_leader(world)
        world.network.cut(links_of(world, leader))
        for each in lost:
            send(world, leader, [each])
        wait_until(world, lambda: find_leader(world) in followers)
        world.network.heal(links_of(world, leader))

    return step


def await_format(world):
    """Stop the random requests, and wait for the chain format of the workload."""
    world.clients.stop()
    switches = [machine.running.format_switch for machine in world._members()]
    wanted = world.clients.chain_format
    wait_until(world, lambda: all(switch.applied_format == wanted for switch in switches))


def sends(*steps):
    """Return a script that gives each customer 10 EUR, and then takes one step at a time.

    A step is a request, a batch or a function of the world.
    """

    def script(world):
        await_format(world)
        for step in (OPENING, *steps):
            if callable(step):
                step(world)
            else:
                send(world, await_leader(world)[0], step if isinstance(step, list) else [step])
            wait_until(world, lambda: not world.clients.unresolved)

    return script
