"""Random walks through the network's possible next events, without realistic timing.

Unlike the plausible faults in `test_raft_random.py`, a walk may at any moment deliver, duplicate or
lose any message, finish any save, crash any member or fire any timeout. Elections follow each other
so closely that logs conflict repeatedly, as in figure 8 of the Raft paper, while the membership
changes too. `Network` checks every invariant after every event. A failure prints its seed. To
reproduce it:

    BITNEXUS_RAFT_WALKS=4711:1 pytest tests/consensus/test_raft_walks.py
"""

import os
from collections import Counter
from contextlib import suppress
from random import Random

import pytest

from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.membership.changes import ChangeError, ChangeKind
from bitnexus.consensus.ready import Role
from tests.consensus.raft_chains import NAMES, name_of, transaction
from tests.consensus.raft_network import Network

WALKS = (range(1, 31), pytest.param(range(31, 121), marks=pytest.mark.thorough))
STEPS = 400
MAX_BAG = 40

QUICK = RaftConfig(heartbeat_us=1, election_min_us=3, election_max_us=5)
"""Timeouts so short that a single tick may fire any of them."""


class Walk:
    """One seeded cluster and its possible next events."""

    def __init__(self, seed):
        self.random = Random(seed)
        size = self.random.choice([3, 3, 4, 5])
        self.network = Network(size, seed=seed, config=QUICK)
        self.count = 0
        self.actions = (
            [self.deliver] * 30
            + [self.finish_save] * self.random.choice([4, 12])
            + [self.tick] * self.random.choice([2, 5, 10])
            + [self.propose] * 4
            + [self.read] * 3
            + [self.repeat] * self.random.randrange(4)
            + [self.lose] * self.random.randrange(8)
            + [self.crash] * self.random.randrange(2)
            + [self.restart] * 3
            + [self.campaign] * self.random.choice([1, 2, 4])
            + [self.talk] * 2
            + [self.change] * self.random.choice([0, 2, 4])
            + [self.transfer]
            + [self.look_around] * 2
        )

    def step(self):
        """Runs one random event, and limits the number of undelivered messages."""
        self.random.choice(self.actions)()
        while len(self.network.bag) > MAX_BAG:
            self.lose()

    def deliver(self):
        if self.network.bag:
            self.network.deliver_one(self.random.choice(self.network.bag))

    def repeat(self):
        """Delivers a random message and keeps a copy."""
        if self.network.bag:
            self.network.deliver_one(self.random.choice(self.network.bag), keep=True)

    def lose(self):
        if self.network.bag:
            self.network.bag.remove(self.random.choice(self.network.bag))

    def finish_save(self):
        saving = [name for name in self.network.up if self.network.hosts[name].save is not None]
        if saving:
            self.network.finish_save(self.random.choice(saving))

    def tick(self):
        """Advances a random member's clock, possibly past its timeouts."""
        if self.network.up:
            self.network.now_us += self.random.randrange(4)
            self.network.tick(self.random.choice(self.network.up))

    def campaign(self):
        """Fires a random member's election timeout, and lets it exchange messages."""
        if self.network.up:
            name = self.random.choice(self.network.up)
            self.network.now_us += QUICK.election_max_us
            self.network.tick(name)
            self.talk(name)

    def talk(self, first=None):
        """Lets a random subset of members exchange messages for a few rounds."""
        up = self.network.up
        names = {first or "", *self.random.sample(up, self.random.randint(0, len(up)))}
        for name in sorted(names.intersection(up)):
            self.network.advance(name)  # so that none sticks to a silent leader
        for _ in range(self.random.randrange(8)):
            for name in sorted(names.intersection(up)):
                if self.network.hosts[name].save is not None and self.random.random() < 0.8:
                    self.network.finish_save(name)
            for envelope in list(self.network.bag):
                if {envelope.source, envelope.target} <= names:
                    self.network.deliver_one(envelope)

    def propose(self):
        """Has a random leader seal blocks, even if it is already deposed."""
        leaders = [n for n in self.network.up if self.network[n].may_propose]
        if leaders:
            leader = self.random.choice(leaders)
            for _ in range(self.random.randint(1, 3)):
                self.count += 1
                self.network.propose(leader, transaction(self.count))

    def change(self):
        """Has a random leader attempt a random change, even if it is already deposed."""
        leaders = [n for n in self.network.up if self.network.role(n) is Role.LEADER]
        if not leaders:
            return
        leader = self.random.choice(leaders)
        membership = self.network[leader].log.roster.latest
        kind = self.random.choice([ChangeKind.ADD, ChangeKind.PROMOTE, ChangeKind.REMOVE])
        subject = self.random.choice(NAMES[:6])
        if kind is ChangeKind.PROMOTE and membership.learners:
            subject = name_of(min(membership.learners))
        try:
            self.network.change(leader, kind, subject)
        except ChangeError:
            return
        if subject not in self.network.hosts:
            self.network.join(subject)

    def transfer(self):
        """Has every leader transfer to its most up-to-date follower."""
        for name in self.network.up:
            if self.network.role(name) is Role.LEADER:
                with suppress(ChangeError):
                    self.network.transfer(name)

    def look_around(self):
        if self.network.up:
            self.network.look_around(self.random.choice(self.network.up))

    def read(self):
        """Requests a read on a random member. Tokens start over when a member restarts."""
        if self.network.up:
            name = self.random.choice(self.network.up)
            self.network.read(name, len(self.network.hosts[name].read_floors) + 1)

    def crash(self):
        if self.network.up:
            crash = self.random.choice([self.network.crash, self.network.crash_after_save])
            crash(self.random.choice(self.network.up))

    def restart(self):
        """Restarts a random member with any applied index that it may have saved."""
        down = sorted(set(self.network.hosts) - set(self.network.up))
        if down:
            name = self.random.choice(down)
            host = self.network.hosts[name]
            applied_index = self.random.randint(host.start_applied, host.applied_index)
            self.network.start(name, applied_index=applied_index)


def run_walk(seed):
    """Runs one walk. A failure shows the seed and the end of the trace."""
    walk = Walk(seed)
    try:
        for _ in range(STEPS):
            walk.step()
    except AssertionError as error:
        end = "\n".join(walk.network.trace[-60:])
        raise AssertionError(f"walk {seed}: {error}\n{end}") from error
    return walk.network


def _seeds():
    asked = os.environ.get("BITNEXUS_RAFT_WALKS")
    if asked is None:
        return WALKS
    first, _, count = asked.partition(":")
    return [range(int(first), int(first) + int(count))]


@pytest.mark.timeout(0)  # the caller chooses the number of walks
@pytest.mark.parametrize("seeds", _seeds(), ids=str)
def test_random_walks(seeds):
    """No walk breaks an invariant or changes a committed block."""
    networks = [run_walk(seed) for seed in seeds]
    assert max(network.commit_index for network in networks) > 0
    changes = sum((network.committed_changes() for network in networks), Counter[ChangeKind]())
    kinds = {ChangeKind.ADD, ChangeKind.PROMOTE, ChangeKind.REMOVE}
    assert len(networks) < 25 or kinds == changes.keys(), "too calm"
