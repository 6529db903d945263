"""Whole scenarios as readable transcripts that are compared exactly.

Each scenario runs in virtual time and records every delivered (→) or lost (✗) message and its
effects. A scenario's docstring is the first line of its transcript. If a change to the core alters
a transcript, review the diff. To regenerate the transcripts:

    BITNEXUS_WRITE_TRANSCRIPTS=1 pytest tests/consensus/test_raft_transcripts.py
"""

import os
from pathlib import Path

import pytest

from bitnexus.cluster.simulation.walks.chains import transaction
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.membership.changes import ChangeKind
from tests.consensus.raft_network import Network, SlowDisks

FOLDER = Path(__file__).parent / "transcripts"


def settled(network):
    """Whether all running members have applied the same log."""
    hosts = [network.hosts[name] for name in network.up]
    ends = {host.running.log.last_tip.hash for host in hosts}
    return len(ends) == 1 and all(h.applied_index == h.running.log.last_index for h in hosts)


def split(network, one, other):
    """Cuts the network into two sides."""
    network.cut = {(s, t) for s in one for t in other} | {(s, t) for s in other for t in one}
    network.note(f"the network is cut between {one} and {other}")


def reconnect(network):
    network.cut.clear()
    network.note("the network is whole again")


def election():
    """Three members start, elect a leader, and commit its first block."""
    network = Network(3, seed=1)
    network.run(1_000 * MILLISECOND_US, lambda: network.commit_index == 1 and settled(network))
    return network


def slow_follower():
    """Blocks are committed with the quick follower; the slow one is sent each of them once."""
    network = Network(3, delays=SlowDisks(30 * MILLISECOND_US, "c"), seed=1)
    network.elect("a")
    network.trace.clear()
    for number in range(4):
        network.propose("a", transaction(number))
        network.run(5 * MILLISECOND_US)
    network.run(200 * MILLISECOND_US, lambda: settled(network))
    return network


def failover():
    """An isolated leader seals blocks and crashes, and its successor replaces them."""
    network = Network(3, seed=1)
    network.elect("a")
    network.trace.clear()
    split(network, "a", "bc")
    for number in range(2):
        network.propose("a", transaction(number))
    network.run(10 * MILLISECOND_US)
    network.crash("a")
    network.run(1_000 * MILLISECOND_US, lambda: network.commit_index == 2)
    reconnect(network)
    network.start("a", applied_index=1)
    network.run(1_000 * MILLISECOND_US, lambda: settled(network))
    return network


def partition_heal():
    """A leader in a minority commits nothing, the majority continues, and all converge."""
    config = RaftConfig(heartbeat_us=100_000, election_min_us=300_000, election_max_us=400_000)
    network = Network(5, seed=1, config=config)
    network.elect("a")
    network.trace.clear()
    split(network, "ab", "cde")
    network.propose("a", transaction(1))
    network.run(1_500 * MILLISECOND_US, lambda: network.leader in {"c", "d", "e"})
    network.propose(network.leader or "", transaction(2))
    network.run(20 * MILLISECOND_US)
    reconnect(network)
    network.run(1_000 * MILLISECOND_US, lambda: settled(network))
    return network


def replacement():
    """A dead member is removed, and a new learner catches up and is promoted automatically."""
    network = Network(3, seed=1)
    network.elect("a")
    network.run(60 * MILLISECOND_US)
    network.crash("c")
    network.trace.clear()
    network.change("a", ChangeKind.REMOVE, "c")
    network.run(20 * MILLISECOND_US)
    network.change("a", ChangeKind.ADD, "d")
    network.join("d")
    network.run(1_000 * MILLISECOND_US, lambda: settled(network) and len(network["d"].voters) == 3)
    return network


def handover():
    """The leader removes itself, leads until that is committed, and hands over at once."""
    network = Network(3, seed=1)
    network.elect("a")
    network.run(60 * MILLISECOND_US)
    network.trace.clear()
    network.change("a", ChangeKind.REMOVE, "a")
    network.run(1_000 * MILLISECOND_US, lambda: network["b"].log.commit_index == 3)
    return network


SCENARIOS = [election, slow_follower, failover, partition_heal, replacement, handover]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_transcript(scenario):
    path = FOLDER / f"{scenario.__name__}.txt"
    text = transcript(scenario)
    if os.environ.get("BITNEXUS_WRITE_TRANSCRIPTS") == "1":
        path.write_text(text, encoding="utf-8")
    assert path.read_text(encoding="utf-8") == text


def transcript(scenario):
    """Returns the title, the trace, and each member's final state."""
    network = scenario()
    ends = []
    for name in network.up:
        raft = network[name]
        log = raft.log
        row = " ".join(str(log.term_at(index)) for index in range(1, log.last_index + 1))
        ends.append(
            f"{name}: {raft.role} of term {raft.term}, log {row}, commit {log.commit_index}"
        )
    return "\n".join([f"{scenario.__doc__}", "", *network.trace, "", *ends, ""])
