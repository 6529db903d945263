"""Compares each member's beliefs with the disks, so that a walk fails at the cause of a fork.

These checks need honest members. Scripted tests, which forge messages, do not use them.
"""

from bitnexus.cluster.simulation.members_watch import MembersWatch
from bitnexus.cluster.simulation.record import Trace
from bitnexus.cluster.simulation.walks.chains import genesis_of_size, name_of
from bitnexus.cluster.simulation.walks.cluster import RaftCluster
from bitnexus.cluster.simulation.walks.host import Host
from bitnexus.consensus.leadership import Leadership
from bitnexus.consensus.messages import MemberId
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.ready import Role


class Watch:
    def __init__(self, cluster: RaftCluster) -> None:
        self._cluster = cluster
        self._votes: dict[tuple[int, MemberId], MemberId] = {}
        """The candidate for which each member has saved a vote, by term and member."""
        self._campaigns: dict[tuple[int, MemberId], tuple[int, int]] = {}
        """The last term and index of each candidate's log, by term and candidate."""
        self._granted: set[tuple[int, MemberId, MemberId]] = set()
        self._first_commits: dict[int, int] = {}
        """The commit index with which the leader of each term was elected."""
        self._commit_terms = {0: 0}
        """The lowest term in which a leader has had each commit index."""
        genesis = genesis_of_size(cluster.size)
        self._members = MembersWatch(genesis=genesis, committed=[genesis], trace=Trace())

    def check(self, host: Host) -> None:
        """Check a member after one of its steps."""
        raft = host.running
        log = raft.log
        name = host.name
        assert raft.alarm is None, f"{name} halts: {raft.alarm}"
        is_saved = host.chain.holds(log.saved_index, log.hash_at(log.saved_index))
        assert is_saved, f"{name} counts the unsaved block {log.saved_index} as saved"
        voters = self._members.after(log, log.last_index).voters
        assert voters == raft.voters, f"the voters of {name} differ from the voters in its log"
        self._check_vote(host)
        self._check_commit_terms(host)
        if raft.leadership is not None:
            self._check_leader(raft)
            self._check_matches(raft, raft.leadership)

    def _check_commit_terms(self, host: Host) -> None:
        """Check that a member is past the terms whose leaders can lack its committed blocks."""
        raft = host.running
        saved = host.chain.hard_state
        index = raft.log.commit_index
        if self._cluster.leaders.get(raft.term) == raft.member:
            while self._commit_terms.get(index, raft.term + 1) > raft.term:
                self._commit_terms[index] = raft.term
                index -= 1
        in_memory = raft.term, raft.log.commit_index
        for term, index in (in_memory, raft.known_commits, (saved.term, saved.commit_index)):
            assert term >= self._commit_terms[index], (
                f"{host.name} has block {index} committed in term {term}, before any leader had"
            )

    def _check_vote(self, host: Host) -> None:
        """Check that a member votes once per term, and for an up-to-date log (paper §5.4.1)."""
        raft = host.running
        durable = host.chain.hard_state
        if durable.vote is not None:
            first = self._votes.setdefault((durable.term, raft.member), durable.vote)
            assert first == durable.vote, f"{host.name} has saved two votes in term {durable.term}"
        position = (raft.log.last_term, raft.log.last_index)
        if raft.role is Role.CANDIDATE:
            self._campaigns[raft.term, raft.member] = position
        if raft.vote is not None and (raft.term, raft.member, raft.vote) not in self._granted:
            self._granted.add((raft.term, raft.member, raft.vote))
            is_up_to_date = self._campaigns[raft.term, raft.vote] >= position
            assert is_up_to_date, f"{host.name} votes for the outdated log of {name_of(raft.vote)}"

    def _check_leader(self, leader: Raft) -> None:
        """Check a leader's saved votes, and that it commits only in its term (paper §5.4.2)."""
        term = leader.term
        commit_index = leader.log.commit_index
        if term not in self._first_commits:
            self._first_commits[term] = commit_index
            votes = sum(self._votes.get((term, voter)) == leader.member for voter in leader.voters)
            voters = len(leader.voters)
            assert 2 * votes > voters, f"term {term} has a leader with {votes} of {voters} votes"
        if commit_index > self._first_commits[term]:
            is_own = leader.log.term_at(commit_index) == term
            assert is_own, f"the leader of term {term} commits the older block {commit_index}"

    def _check_matches(self, leader: Raft, leadership: Leadership) -> None:
        """Check each match index. Only a follower in a later term may have replaced that block."""
        for member, progress in leadership.followers.items():
            if index := progress.match_index:
                name = name_of(member)
                chain = self._cluster.hosts[name].chain
                is_saved = chain.holds(index, leader.log.hash_at(index))
                assert is_saved or chain.hard_state.term > leader.term, (
                    f"the leader of term {leader.term} counts block {index} as saved by {name}"
                )
