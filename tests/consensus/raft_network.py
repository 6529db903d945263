"""The cluster of the walks, with the helpers that scripted tests of the Raft core need."""

import msgspec

from bitnexus.cluster.simulation.walks.chains import NAMES, DurableChain, member_id, name_of
from bitnexus.cluster.simulation.walks.cluster import STUCK, RaftCluster
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, Delays
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.messages import (
    HeartbeatReply,
    PreVoteReply,
    PreVoteRequest,
    VoteReply,
    VoteRequest,
)
from bitnexus.consensus.quorum import majority_of
from bitnexus.consensus.ready import HardState, Role
from tests.consensus.raft_chains import log_of_terms


class Network(RaftCluster):
    def __init__(self, size=3, *, seed=0, config=None, delays=None, logs=None, states=None):
        """Starts members with the logs of terms in `logs` and the hard states in `states`.

        A member without a hard state is in the term of its last block and has not voted.
        """
        super().__init__(size, seed=seed, config=config or RaftConfig(), delays=delays or Delays())
        for name in NAMES[:size]:
            terms = tuple((logs or {}).get(name, ()))
            state = (states or {}).get(name) or HardState(term=terms[-1] if terms else 0)
            blocks = log_of_terms(size, terms)
            self.committed |= {
                block.index: block.hash for block in blocks[: state.commit_index + 1]
            }
            self.commit_index = max(self.commit_index, state.commit_index)
            self.add(name, DurableChain(blocks, state))

    def tick_without_stall(self, name):
        """Ticks after a jump in time, which a leader would otherwise take for its own stall."""
        if (leadership := self[name].leadership) is not None:
            leadership.next_heartbeat_us = self.now_us
        self.tick(name)

    def sent(self, source, target=None, kind=None):
        """Returns a member's undelivered messages, with their wall clock times set to 0."""
        return [without_time(e.message) for e in self._select(source, target, kind)]

    def deliver(self, source=None, target=None, kind=None):
        """Delivers the matching messages that are now in the bag, and returns their number."""
        chosen = self._select(source, target, kind)
        for envelope in chosen:
            self.deliver_one(envelope)
        return len(chosen)

    def drop(self, source=None, target=None, kind=None):
        """Drops the matching messages that are now in the bag, and returns their number."""
        chosen = self._select(source, target, kind)
        for envelope in chosen:
            self.bag.remove(envelope)
            self.note_message(envelope, "✗")
        return len(chosen)

    def finish_saves(self, names=None):
        """Finishes the saves in flight, and returns their number."""
        saving = [n for n in names or self.up if self.hosts[n].save is not None]
        for name in saving:
            self.finish_save(name)
        return len(saving)

    def settle(self, among=None):
        """Delivers and saves among these members until none has work, without advancing time."""
        names = [name for name in among or NAMES if name in self.up]
        for _ in range(STUCK):
            done = self.finish_saves(names)
            for envelope in list(self.bag):
                if envelope.source in names and envelope.target in names:
                    self.deliver_one(envelope)
                    done += 1
            if not done:
                return
        raise AssertionError("the network never falls quiet")

    def stand(self, name):
        """Makes `name` a candidate that has saved its vote, as if it had won the pre-vote.

        Only this member's election timeout fires.
        """
        raft = self[name]
        self.now_us += self.config.election_max_us
        raft._election_timer.due_us = self.now_us
        self.tick(name)
        others = sorted(name_of(voter) for voter in raft.voters - {raft.member})
        needed = majority_of(len(raft.voters)) - (raft.member in raft.voters)
        for other in others[:needed]:
            self.step(name, other, PreVoteReply(raft.term + 1, granted=True))
        self.drop(name, kind=PreVoteRequest)
        self.finish_save(name)

    def elect(self, name, among=None):
        """Lets `name` win an election in which only the members in `among` take part."""
        voters = [other for other in among or self.up if other != name]
        for other in voters:
            # The voter has lost contact with the old leader, but is not due to campaign.
            raft = self[other]
            raft._election_timer.contact_us = self.now_us - self.config.election_min_us
            raft._election_timer.due_us = self.now_us + 2 * self.config.election_max_us
        self.stand(name)
        for other in voters:
            self.tick(other)
        self.settle("".join([name, *voters]))
        assert self[name].role is Role.LEADER, f"{name} was not elected"

    def _select(self, source, target, kind):
        return [
            e
            for e in self.bag
            if source in {None, e.source}
            and target in {None, e.target}
            and (kind is None or isinstance(e.message, kind))
        ]


class SlowDisks(Delays):
    """Saves take `save_us` on the named members, and 2 ms on the others."""

    def __init__(self, save_us, names="abc"):
        super().__init__()
        self.slow_us = save_us
        self.names = names

    def save_us(self, name):
        return self.slow_us if name in self.names else super().save_us(name)


def without_time(message):
    """Returns the message with its wall clock time set to 0."""
    if isinstance(message, VoteRequest | VoteReply | HeartbeatReply):
        return msgspec.structs.replace(message, wall_us=0)
    return message


def led_network(size=3, delays=None):
    """A cluster in which `a` leads term 1 and its first block is committed everywhere."""
    network = Network(size, delays=delays)
    network.elect("a")
    network.run(60 * MILLISECOND_US)
    return network


def cut_off(network, name):
    """Cuts one member off from all others, both ways."""
    for other in network.hosts:
        network.cut |= {(name, other), (other, name)}


def voters(network, name):
    """The names of the voters in a member's latest membership."""
    return "".join(sorted(map(name_of, network[name].voters)))


def terms_of(network, name):
    """A member's log as a row of terms."""
    log = network[name].log
    return [log.term_at(index) for index in range(1, log.last_index + 1)]


def progress_of(network, name):
    """The leader's `Progress` for a follower."""
    return network[network.leader].leadership.followers[member_id(name)]


def set_full(network, name, *, is_disk_full=True):
    """Reports the result of a disk check to a member."""
    network.advance(name)
    with network.event(name) as raft:
        raft.set_disk_full(is_disk_full=is_disk_full)


def beat(network, name="a"):
    """Sends the leader's heartbeat and delivers the replies."""
    network.now_us += network.config.idle_heartbeat_us
    network.tick(name)
    network.settle()


def copy_of(network, name):
    """A copy of a member's disk."""
    chain = network.hosts[name].chain
    return DurableChain(map(chain.block, range(chain.last_index + 1)), chain.hard_state)


def restore(network, name, chain):
    """Restarts a member, unconfirmed, on a copy of its disk."""
    network.crash(name)
    network.hosts[name].chain = chain
    network.start(name, is_confirmed=False)
