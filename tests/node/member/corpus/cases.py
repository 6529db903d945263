"""Generates the cases of the replication corpus, and measures each case.

A family is a function that prepares a cluster, injects a fault, and returns a predicate that is
true once the work has ended. The time counts from the return. The bytes count from the start of
the faults, because the resends during an overload are part of its cost.

Earlier releases run this file too, so it uses only names that 0.10.0 has.
"""

from functools import partial
from random import Random
from typing import NamedTuple

import msgspec

from bitnexus.consensus.membership.changes import Change, ChangeKind
from bitnexus.node.protocol.outcomes import Wait
from tests.node.member.corpus.network import (
    MILLISECOND_US,
    QUEUE_TRANSACTIONS,
    Conditions,
    Network,
)

RECORD_BYTES = 50_000


class Result(NamedTuple):
    """The cost of one case. `time_ms` is None if the work never ended."""

    time_ms: int | None
    sent_bytes: int


def draw_conditions(random):
    return Conditions(
        members=random.choice((3, 3, 4, 5, 5, 7)),
        round_trip_ms=random.choice((random.randint(1, 20), random.randint(20, 200))),
        bytes_per_s=random.choice((100_000, 125_000, 400_000, 1_000_000, 10_000_000)),
        loss=random.choice((0, 0, 0.01, 0.05)),
    )


def restart(network, random):
    """A bare majority returns after a power failure, and includes a deposed leader."""
    deposed = await_leader(network)
    write(network, deposed, blocks=random.randint(0, 3))
    others = network.others(deposed)
    network.cut(deposed, others, breaks_connections=False)
    for _ in range(random.randint(0, 3)):
        deposed.submit(1)
        network.run_for(100 * MILLISECOND_US)
    deposed.crash()
    network.heal(deposed, others, breaks_connections=False)
    blocks = random.choice((0, 1, 1, 1, 2, 4))
    size_bytes = random.choice((100, RECORD_BYTES))
    write(network, await_leader(network), blocks=blocks, size_bytes=size_bytes)
    for machine in others:
        machine.crash()
    majority = [deposed, *random.sample(others, network.conditions.members // 2)]
    start_faults(network, far=random.choice(majority))
    for machine in majority:
        network.run_for(random.randrange(500) * MILLISECOND_US)
        machine.start()
    client = random.choice(majority)
    return partial(has_applied, client, client.submit(1))


def failover(network, random):
    """The leader crashes or is cut off while a follower's writes are in flight."""
    leader = await_leader(network)
    client = random.choice(network.others(leader))
    start_faults(network, far=random.choice(network.others(leader)))
    writes = []
    for _ in range(random.randint(1, 5)):
        size_bytes = random.choice((100, RECORD_BYTES))
        writes.append(client.submit(2, size_bytes, is_ordered=random.random() < 0.5))
        network.run_for(random.randrange(20) * MILLISECOND_US)
    if random.random() < 0.5:
        leader.crash()
    else:
        network.cut(leader, network.others(leader), breaks_connections=False)
    return partial(has_applied, client, *writes, client.submit(1))


def catch_up(network, random):
    """A member returns behind the slow link. The leader may still have its blocks in memory."""
    late = crash_follower(network, random)
    missed_bytes = min(12_000_000, network.conditions.bytes_per_s * random.randint(10, 80))
    records = random.choice((1, 4, 16))
    blocks = min(60, 1 + missed_bytes // (records * RECORD_BYTES))
    write(network, await_leader(network), blocks=blocks, count=records, size_bytes=RECORD_BYTES)
    if random.random() < 0.75:
        restart_all(network)
    leader = await_leader(network)
    if network.conditions.members >= 5 and random.random() < 0.5:
        random.choice(network.others(leader)).crash()
    start_faults(network, far=late)
    late.start()
    return partial(has_caught_up, late, leader.replica.applied_index)


def bad_sources(network, random):
    """A member catches up from peers with slow disks, or from followers that lose large replies."""
    late = crash_follower(network, random)
    write(network, await_leader(network), blocks=60, size_bytes=random.choice((100, RECORD_BYTES)))
    restart_all(network)
    leader = await_leader(network)
    read_ms = random.choice((0, 700, 2_500))
    for machine in random.choice((network.others(leader), network.running)):
        machine.read_us += read_ms * MILLISECOND_US
        machine.loses_large_replies = not read_ms and machine is not leader
    start_faults(network, far=late)
    late.start()
    return partial(has_caught_up, late, leader.replica.applied_index)


def partition(network, random):
    """A member is cut off while it catches up. It may have missed the leader's new address."""
    late = crash_follower(network, random)
    write(network, await_leader(network), blocks=8, size_bytes=random.choice((100, RECORD_BYTES)))
    restart_all(network)
    leader = await_leader(network)
    if random.random() < 0.5:
        move(network, leader)
    others = network.running
    start_faults(network, far=late)
    late.start()
    assert network.run_until(lambda: late.replica.raft.leader is not None)
    breaks_connections = random.random() < 0.5
    network.cut(late, others, breaks_connections=breaks_connections)
    write(network, await_leader(network, among=others), blocks=1)
    network.run_for(random.randint(2_000, 70_000) * MILLISECOND_US)
    network.heal(late, others, breaks_connections=breaks_connections)
    return partial(has_caught_up, late, max(other.replica.applied_index for other in others))


def bursts(network, random):
    """A follower forwards a backlog over the slow link, while the leader is often full."""
    leader = await_leader(network)
    client = random.choice(network.others(leader))
    start_faults(network, far=client)
    backlog_bytes = min(7_500_000, network.conditions.bytes_per_s * random.randint(5, 20))
    batches = backlog_bytes // (5 * RECORD_BYTES)
    ordered = []
    if random.random() < 0.3:
        ordered = [client.submit(5, RECORD_BYTES, is_ordered=True) for _ in range(batches)]
    writes = forward(network, random, client, batches - len(ordered), RECORD_BYTES)
    full_us = random.randint(200, 1_000) * MILLISECOND_US
    free_us = random.randint(500, 3_000) * MILLISECOND_US
    for _ in range(random.randint(3, 20)):
        overload_for(network, leader, full_us)
        network.run_for(free_us)
    writes.append(client.submit(1, wait=Wait.ACCEPTED))
    # An ordered batch may end with a refusal.
    return lambda: has_applied(client, *writes) and all(batch.is_done for batch in ordered)


def overload(network, random):
    """The leader refuses a follower's accepted writes for a long time, and then has capacity."""
    leader = await_leader(network)
    client = random.choice(network.others(leader))
    start_faults(network, far=client)
    leader.pause_sealing(is_paused=True)
    leader.submit(QUEUE_TRANSACTIONS)
    writes = forward(network, random, client, random.randint(1, 4), random.choice((100, 10_000)))
    network.run_for(random.randint(2_000, 70_000) * MILLISECOND_US)
    leader.pause_sealing(is_paused=False)
    return partial(has_applied, client, *writes)


def refusals(network, random):
    """A follower's write is lost, while the leader continues to refuse some of its other writes."""
    leader = await_leader(network)
    client = random.choice(network.others(leader))
    start_faults(network, far=client)
    period_us = random.randint(400, 2_000) * MILLISECOND_US

    def refuse_write():
        leader.pause_sealing(is_paused=True)
        leader.submit(QUEUE_TRANSACTIONS - leader.replica.load.queued or 1)
        client.submit(1)
        network.after(period_us // 4, partial(leader.pause_sealing, is_paused=False))
        network.after(period_us, refuse_write)

    refuse_write()
    network.run_for(random.randint(1_000, 5_000) * MILLISECOND_US)
    network.cut(client, [leader], breaks_connections=False)
    lost = client.submit(1, wait=Wait.ACCEPTED)
    network.run_for(MILLISECOND_US)
    network.heal(client, [leader], breaks_connections=False)
    return partial(has_applied, client, lost)


def repair(network, random):
    """A member has damaged blocks. A peer may be down, and some blocks may have no copy."""
    machine, damaged, lost = prepare_damage(network, random)
    if random.random() < 0.7:
        random.choice(network.others(machine)).crash()
    for index in damaged:
        machine.damage(index)
    return partial(has_repaired, machine, lost)


def repair_after_outage(network, random):
    """A member finds damaged blocks while it cannot reach any peer, and the peers return."""
    machine, damaged, lost = prepare_damage(network, random)
    others = network.others(machine)
    breaks_connections = random.random() < 0.5
    network.cut(machine, others, breaks_connections=breaks_connections)
    for index in damaged:
        machine.damage(index)
    network.run_for(random.randint(5_000, 70_000) * MILLISECOND_US)
    network.heal(machine, others, breaks_connections=breaks_connections)
    return partial(has_repaired, machine, lost)


FAMILIES = {
    family.__name__: family
    for family in (
        restart,
        failover,
        catch_up,
        bad_sources,
        partition,
        bursts,
        overload,
        refusals,
        repair,
        repair_after_outage,
    )
}
SIZES = dict.fromkeys(FAMILIES, 100) | {"restart": 600, "failover": 200}
"""The number of seeds of each family. Short cases get more seeds."""


def conditions_of(family, seed):
    return draw_conditions(Random(f"{family} {seed} conditions"))


def run_case(family, seed):
    network = Network(conditions_of(family, seed), f"{family} {seed}")
    is_done = FAMILIES[family](network, Random(f"{family} {seed}"))
    began_us = network.now_us
    if not network.run_until(is_done):
        return Result(None, network.sent_bytes)
    return Result((network.now_us - began_us) // MILLISECOND_US, network.sent_bytes)


# Steps of the families


def start_faults(network, *, far):
    network.degrade(far)
    network.sent_bytes = 0


def await_leader(network, among=None):
    """Run until the machines follow one leader and have applied its log, and return the leader."""
    machines = among or network.running

    def leaders():
        return [
            leader
            for leader in machines
            if all(
                machine.replica.raft.leader == leader.member
                and machine.replica.applied_index == leader.replica.raft.log.last_index
                for machine in machines
            )
        ]

    assert network.run_until(leaders), "the preparation elects no leader"
    return leaders()[0]


def crash_follower(network, random):
    """Crash and return a follower, which may not have saved any commit index yet."""
    write(network, await_leader(network), blocks=random.choice((0, 2, 2)))
    follower = random.choice(network.others(await_leader(network)))
    follower.crash()
    return follower


def write(network, machine, *, blocks, count=1, size_bytes=100):
    for _ in range(blocks):
        submission = machine.submit(count, size_bytes)
        assert network.run_until(partial(has_applied, machine, submission))


def forward(network, random, client, batches, size_bytes):
    """Submit batches that the follower keeps and resends after a refusal."""
    writes = []
    for _ in range(batches):
        writes.append(client.submit(5, size_bytes, wait=Wait.ACCEPTED))
        network.run_for(random.randrange(10) * MILLISECOND_US)
    return writes


def overload_for(network, leader, duration_us):
    leader.pause_sealing(is_paused=True)
    leader.submit(QUEUE_TRANSACTIONS - leader.replica.load.queued or 1)
    network.run_for(duration_us)
    leader.pause_sealing(is_paused=False)


def restart_all(network):
    """Restart the running members, so that their memory holds no old block."""
    machines = network.running
    write(network, await_leader(network), blocks=1)  # saves the commit index of the other blocks
    for machine in machines:
        machine.crash()
    for machine in machines:
        machine.start()


def move(network, leader):
    """Give the leader a new address, and stop listening on its former address."""
    members = leader.replica.raft.log.roster.latest.members
    member = next(member for member in members if member.public_key == leader.member)
    change = Change(ChangeKind.MOVE, msgspec.structs.replace(member, peer="elsewhere:1"))
    leader.call(leader.replica.change_membership, change, lambda _is_committed: None)
    await_leader(network)
    leader.address = "elsewhere:1"


def prepare_damage(network, random):
    """Return a machine, the blocks to damage on it, and the part of them that has no copy."""
    size_bytes = random.choice((100, 100, RECORD_BYTES))
    write(network, await_leader(network), blocks=55, size_bytes=size_bytes)
    restart_all(network)
    await_leader(network)
    machine = random.choice(network.running)
    damaged = sorted(random.sample(range(2, 56), random.choice((1, 10, 52))))
    count = random.choice((0, len(damaged) // 4))
    lost = random.choice((damaged[:count], random.sample(damaged, count)))
    for other in network.others(machine):
        for index in lost:
            other.chain.quarantine(index)
    start_faults(network, far=machine)
    return machine, damaged, lost


# Predicates


def has_applied(machine, *submissions):
    """Return True if all transactions are in the machine's applied blocks."""
    return all(all(machine.lookup.places(submission.ids)) for submission in submissions)


def has_caught_up(machine, index):
    return machine.replica.applied_index >= index


def has_repaired(machine, lost):
    return set(machine.replica.block_repair.damaged) <= set(lost)
