"""Describes the state of the nodes for the message of a liveness failure."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from bitnexus.cluster.simulation.machine import Machine


def describe_nodes(machines: Iterable[Machine]) -> str:
    """Return each node's role and progress, and the work that it has not finished."""
    return "; ".join(_describe(machine) for machine in machines if machine.in_service)


def _describe(machine: Machine) -> str:
    replica = machine.replica
    if replica is None:
        return f"{machine.name} is down"
    raft, log, load = replica.raft, replica.raft.log, replica.load
    facts = [f"{machine.name} is {raft.role} in term {raft.term} at block {log.last_index}"]
    if raft.leader is None:
        facts.append("has no leader")
    for step, index in (("saved", log.saved_index), ("applied", log.applied_index)):
        if index < log.last_index:
            facts.append(f"has {step} only through {index}")
    if load.waiting or load.waiting_bytes:
        facts.append(f"has {load.waiting} pending writes of {load.waiting_bytes} bytes")
    if load.queued:
        facts.append(f"has {load.queued} unsealed writes")
    if replica.block_repair.damaged:
        facts.append(f"cannot read the blocks {replica.block_repair.damaged}")
    if alarm := replica.halt_reason or replica.no_space_alarm:
        facts.append(f"reports {alarm}")
    return ", ".join(facts)
