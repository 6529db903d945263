"""Describes the state of the nodes for the message of a liveness failure."""

from collections import Counter
from collections.abc import Callable, Iterable

from bitnexus.cluster.simulation.machine import Machine
from bitnexus.consensus.messages import MemberId
from bitnexus.consensus.progress import Progress
from bitnexus.consensus.raft import Raft


def describe_nodes(machines: Iterable[Machine]) -> str:
    """Return each node's role and progress, and the work that it has not finished."""
    in_service = [machine for machine in machines if machine.in_service]
    names = {machine.member: machine.name for machine in in_service}
    return "; ".join(_describe(machine, names) for machine in in_service)


def describe_raft(
    name: str, raft: Raft, dropped: Counter[str], name_of: Callable[[MemberId], str | None]
) -> list[str]:
    """Return a member's position, its view of its followers, and why it has dropped messages."""
    log = raft.log
    facts = [f"{name} is {raft.role} in term {raft.term} at block {log.last_index}"]
    if raft.leader is None:
        facts.append("has no leader")
    for step, index in (
        ("saved", log.saved_index),
        ("committed", log.commit_index),
        ("applied", log.applied_index),
    ):
        if index < log.last_index:
            facts.append(f"has {step} only through {index}")
    if raft.fetch_through > log.commit_index:
        facts.append(f"must fetch through {raft.fetch_through}")
    if raft.leadership is not None:
        if (transfer := raft.leadership.transfer) is not None:
            facts.append(f"is transferring the leadership to {name_of(transfer.target)}")
        for member in log.roster.latest.members:
            if progress := raft.leadership.followers.get(member.public_key):
                follower = name_of(member.public_key) or member.name
                facts.append(f"tracks {follower} as ({_describe_progress(progress)})")
    if dropped:
        reasons = ", ".join(f"{reason}: {count}" for reason, count in dropped.most_common())
        facts.append(f"has dropped ({reasons})")
    return facts


def _describe(machine: Machine, names: dict[MemberId, str]) -> str:
    replica = machine.replica
    if replica is None:
        return f"{machine.name} is down"
    raft = replica.raft
    load = replica.load
    facts = describe_raft(machine.name, raft, raft.dropped + replica.dropped, names.get)
    accepted = {machine.member, *machine.peers}
    if unknown := [name for member, name in names.items() if member not in accepted]:
        facts.append(f"rejects {' and '.join(unknown)} as unknown")
    if load.waiting or load.waiting_bytes:
        facts.append(f"has {load.waiting} pending writes of {load.waiting_bytes} bytes")
    if replica.pending_reads:
        facts.append(f"has {replica.pending_reads} pending reads")
    if load.queued:
        facts.append(f"has {load.queued} unsealed writes")
    if replica.block_repair.damaged:
        facts.append(f"cannot read the blocks {replica.block_repair.damaged}")
    if alarm := replica.halt_reason or replica.no_space_alarm:
        facts.append(f"reports {alarm}")
    return ", ".join(facts)


def _describe_progress(progress: Progress) -> str:
    state = "probing" if progress.probing else "replicating"
    facts = [
        "fetching" if progress.fetching else state,
        f"match {progress.match_index}",
        f"next {progress.next_index}",
    ]
    if progress.inflight_blocks:
        facts.append(f"{progress.inflight_blocks} in flight")
    if not progress.has_responded:
        facts.append("no response")
    if progress.is_disk_full:
        facts.append("disk full")
    return ", ".join(facts)
