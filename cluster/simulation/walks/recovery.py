"""Checks liveness after the faults of a walk.

Some walks first heal only a majority, which must serve without the other members. Then all faults
end, and every member must serve. Finally, the healthy cluster must survive one single event, such
as the loss of its leader. To *serve* is to agree on a leader and a head without a new write, to
confirm a read at each member, and then to apply a new block at each member.
"""

from collections.abc import Callable
from itertools import permutations
from typing import Final

from bitnexus.cluster.simulation.stuck import describe_raft
from bitnexus.cluster.simulation.walks.chains import member_id, name_of
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, SECOND_US, Delays
from bitnexus.cluster.simulation.walks.host import Space
from bitnexus.cluster.simulation.walks.walk import Walk
from bitnexus.consensus.elections import LEARNER_TIMEOUT_FACTOR
from bitnexus.consensus.membership.changes import ChangeError, ChangeKind, Membership
from bitnexus.consensus.raft import Raft

PROGRESS_S: Final = 5
_POLL_US: Final = 50 * MILLISECOND_US
_LATE_US: Final = 300 * MILLISECOND_US
"""Delayed messages and saves complete within this time, and may still depose a leader."""
_READ_HOPS: Final = 8
"""A forwarded read needs four hops, and may wait for the round of an earlier read."""
_FAULT_TOLERANT: Final = 3
"""The smallest number of voters that survives a failure."""


class Recovery:
    def __init__(self, walk: Walk) -> None:
        self._walk = walk
        self._cluster = walk.cluster
        self._absent: set[str] = set()
        """The members that are down or cut off, and need not serve."""

    def check(self) -> None:
        """End the faults, and raise AssertionError if the cluster does not recover."""
        walk = self._walk
        if walk.random.getrandbits(1):
            walk.freeze()
        self._end_faults()
        if walk.random.random() < walk.BARE_MAJORITIES and self._isolate_minority():
            self._rejoin()
            self._wait_for_learner()
            self._check_service("with only a majority connected")
            self._absent.clear()
            walk.reconnect()
        self._check_service("after healing")
        self._await(self._has_promoted, "a learner is not promoted after healing")
        if len(self._membership().voters) >= _FAULT_TOLERANT:
            events = (
                self._crash_leader,
                self._deafen_leader,
                self._fill_disk_of_leader,
                self._cut_link_of_follower,
                self._transfer,
                self._remove,
            )
            self._await(self._agrees, "the members do not agree after a promotion")
            walk.random.choice(events)(self._leader())

    def _end_faults(self) -> None:
        walk = self._walk
        cluster = self._cluster
        cluster.note("HEAL")
        cluster.delays = Delays(delay_us=walk.latency_us)
        walk.reconnect()
        for name, host in cluster.hosts.items():
            host.space = Space.AMPLE
            host.save_due_us = min(host.save_due_us, cluster.now_us + _LATE_US)
            if host.raft is None:
                walk.start(name)
            cluster.check_disk(name)
        for envelope in cluster.bag:
            envelope.due_us = min(envelope.due_us, cluster.now_us + _LATE_US)
        named = {key for name in cluster.up for key in cluster[name].log.roster.latest.keys}
        for name in sorted(map(name_of, named)):
            if name not in cluster.hosts:
                cluster.join(name)
            elif not _has_joined(cluster[name]):
                cluster.invite(name)  # its invitation may be for an addition that was truncated

    def _isolate_minority(self) -> bool:
        """Cut off as many members as possible, and return False if the majority needs them all."""
        names = list(self._cluster.hosts)
        first = self._walk.victim() or names[0]
        for name in (first, *self._walk.random.sample(names, len(names))):
            if self._is_majority(set(names) - self._absent - {name}):
                self._absent.add(name)
        if self._absent:
            self._walk.partition(self._absent)
            self._cluster.cut.update(permutations(self._absent, 2))
        return bool(self._absent)

    def _is_majority(self, names: set[str]) -> bool:
        """Return True if these members are a majority of each membership that can take effect.

        An absent learner counts as a voter, because the leader may still promote it.
        """
        cluster = self._cluster
        present = set(map(member_id, names))
        rosters = [host.running.log.roster for host in cluster.hosts.values()]
        commit_index = max(cluster[name].log.commit_index for name in cluster.hosts)
        uncommitted = [roster.latest for roster in rosters if roster.latest_index > commit_index]
        return all(
            len(membership.voters & present) > len(membership.keys - present)
            for membership in (self._membership(), *uncommitted)
        )

    def _rejoin(self) -> None:
        """Run `node rejoin` for each member that refuses a peer and cannot fetch its addition."""
        cluster = self._cluster
        present = sorted(cluster.hosts.keys() - self._absent)
        for name, peer in permutations(present, 2):
            refuses = cluster.hosts[peer].contacts(name) and not cluster.hosts[name].accepts(peer)
            if refuses and not any(self._serves_addition(other, name, peer) for other in present):
                cluster.note(f"{name} refuses {peer}, and the operator runs `node rejoin`")
                cluster.invite(name, sources=present)

    def _serves_addition(self, source: str, name: str, added: str) -> bool:
        """Return True if `name` can fetch a committed membership with `added` from `source`."""
        hosts = self._cluster.hosts
        log = self._cluster[source].log
        can_connect = hosts[name].contacts(source) and hosts[source].accepts(name)
        return can_connect and member_id(added) in log.roster.at(log.commit_index).keys

    def _wait_for_learner(self) -> None:
        """Allow for the late campaign of a learner that has missed its own promotion."""
        cluster = self._cluster
        present = [cluster[name] for name in cluster.up if name not in self._absent]
        voters = {key for raft in present for key in raft.voters}
        if any(raft.member in voters & raft.log.roster.latest.learners for raft in present):
            cluster.run(LEARNER_TIMEOUT_FACTOR * cluster.config.election_max_us, until=self._agrees)

    # Serving

    def _check_service(self, when: str) -> None:
        cluster = self._cluster
        cluster.run(_LATE_US + cluster.config.election_max_us)
        self._await(self._agrees, f"the members do not agree on a leader and a head {when}")
        self._check_reads(when)
        index = self._walk.write_at(self._leader())
        self._await(
            lambda: all(cluster.hosts[name].applied_index >= index for name in self._members()),
            f"block {index} is not applied by every member {when}",
        )

    def _agrees(self) -> bool:
        """Return True if all members follow one leader, and have applied its whole log."""
        cluster = self._cluster
        members = self._members()
        leaders = [name for name in members if cluster[name].may_propose]
        if not leaders:
            return False
        leader = cluster[leaders[0]]
        return all(
            (cluster[name].leader, cluster[name].term) == (leader.member, leader.term)
            and cluster[name].log.last_tip.hash == leader.log.last_tip.hash
            and cluster.hosts[name].applied_index == leader.log.last_index
            for name in members
        )

    def _check_reads(self, when: str) -> None:
        """Check that each member confirms a read in a few round trips, and ends earlier reads."""
        tokens = {name: self._walk.read_at(name) for name in self._members()}
        self._cluster.run(_READ_HOPS * self._walk.latency_us)
        for name, token in tokens.items():
            reads = self._cluster.hosts[name].reads
            assert reads.get(token) is not None, self._stuck(f"{name} confirms no read {when}")
            assert len(reads) == token, self._stuck(f"a read at {name} has no result {when}")

    def _has_promoted(self) -> bool:
        learners = map(name_of, self._membership().learners)
        return all(self._cluster.hosts[name].is_read_replica for name in learners)

    # Single events in a healthy cluster

    def _crash_leader(self, leader: str) -> None:
        self._cluster.crash(leader)
        self._absent.add(leader)
        self._check_service("after the leader crashed")

    def _deafen_leader(self, leader: str) -> None:
        """Check that a leader steps down if it sends heartbeats but receives nothing."""
        self._cluster.note(f"all links to {leader} are cut")
        self._cluster.cut = {(name, leader) for name in self._cluster.hosts}
        self._absent.add(leader)
        self._check_service("after the links to the leader were cut")

    def _fill_disk_of_leader(self, leader: str) -> None:
        self._walk.set_space(leader, Space.RESERVE)
        self._walk.write_at(leader)
        self._absent.add(leader)
        self._check_service("after the leader's disk filled up")

    def _cut_link_of_follower(self, leader: str) -> None:
        """Check that a voter that loses only its link to the leader causes no election."""
        cluster = self._cluster
        term = cluster[leader].term
        follower = self._other_voter(leader)
        cluster.note(f"the link between {leader} and {follower} is cut")
        cluster.cut = {(leader, follower), (follower, leader)}
        cluster.run(2 * cluster.config.election_max_us)
        self._walk.reconnect()
        self._check_service("after a link was restored")
        assert term == cluster[leader].term, f"{follower} has deposed a healthy leader"

    def _transfer(self, leader: str) -> None:
        target = self._other_voter(leader)
        self._request(lambda: self._cluster.transfer(leader, target), "a transfer")
        failure = f"the leadership transfer from {leader} to {target} does not succeed"
        self._await(lambda: self._cluster.leader == target, failure)
        self._check_service("after a transfer")
        assert target == self._leader(), self._stuck(f"{target} lost the transferred leadership")

    def _remove(self, leader: str) -> None:
        name = self._walk.random.choice(self._members())
        self._request(lambda: self._cluster.change(leader, ChangeKind.REMOVE, name), "a removal")
        self._check_service("after a removal")
        assert name not in self._members(), self._stuck(f"the removal of {name} has failed")

    def _request(self, request: Callable[[], object], what: str) -> None:
        try:
            request()
        except ChangeError as error:
            raise AssertionError(
                self._stuck(f"a healthy leader refuses {what}: {error}")
            ) from error

    # Observing

    def _await(self, is_done: Callable[[], bool], failure: str) -> None:
        end_us = self._cluster.now_us + PROGRESS_S * SECOND_US
        while not is_done():
            if self._cluster.now_us >= end_us:
                leaderships = filter(
                    None, (self._cluster[name].leadership for name in self._cluster.up)
                )
                if any(leadership.transfer for leadership in leaderships):  # the likely cause
                    failure = "a leadership transfer does not end"
                raise AssertionError(self._stuck(f"{failure}, within {PROGRESS_S} s"))
            self._walk.poll_peers()
            self._cluster.run(_POLL_US)

    def _membership(self) -> Membership:
        """Return the membership of the longest committed chain."""
        logs = (self._cluster[name].log for name in self._cluster.up)
        log = max(logs, key=lambda log: log.commit_index)
        return log.roster.at(log.commit_index)

    def _members(self) -> list[str]:
        """Return the members that must serve. A removed member may never have started."""
        names = set(map(name_of, self._membership().keys))
        return sorted(names.intersection(self._cluster.hosts) - self._absent)

    def _leader(self) -> str:
        leaders = [name for name in self._members() if self._cluster[name].may_propose]
        assert leaders, self._stuck("a healthy cluster has lost its leader")
        return leaders[0]

    def _other_voter(self, leader: str) -> str:
        voters = set(map(name_of, self._membership().voters))
        return self._walk.random.choice(sorted(voters - {leader}))

    def _stuck(self, failure: str) -> str:
        return f"{failure}: {'; '.join(map(self._describe, self._cluster.up))}"

    def _describe(self, name: str) -> str:
        raft = self._cluster[name]
        facts = describe_raft(name, raft, raft.dropped, name_of)
        facts.append(f"has the voters {' '.join(sorted(map(name_of, raft.voters)))}")
        if name in self._absent:
            facts.append("is excluded from the check")
        return ", ".join(facts)


def _has_joined(raft: Raft) -> bool:
    """Return True if a member's own committed chain names it, so that it needs no invitation."""
    return raft.member in raft.log.roster.at(raft.log.commit_index).keys
