"""A deterministic in-process cluster of Raft members, without sockets, threads or real time.

A `Network` has one `Host` per member, with a durable chain that survives a crash and a `Raft` that
does not. Messages stay in `bag` until a test delivers, drops or duplicates them, and a save is in
flight until a test finishes it. Alternatively, `run` does all this in virtual time, with the delays
of a `Delays` object.

After every event, the network checks `consensus.invariants` and the cluster-wide properties: no
message is sent before its state is durable, and a committed block is durable on a majority and
never changes.
"""

from collections import Counter
from contextlib import contextmanager
from random import Random

from bitnexus.consensus.invariants import Snapshot, check_cluster, check_state, check_step
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.membership.changes import Change, recorded_change
from bitnexus.consensus.messages import AppendReply, PreVoteReply, PreVoteRequest, encode_message
from bitnexus.consensus.quorum import majority_of
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.ready import HardState, Role
from tests.consensus.raft_chains import (
    NAMES,
    DurableChain,
    genesis_of_size,
    log_of_terms,
    member_id,
    member_of,
    name_of,
    sealer_of,
)
from tests.consensus.raft_delivery import MILLISECOND_US, Delays, Envelope, describe, without_time
from tests.consensus.raft_host import Host, describe_save

WALL_US = 1_700_000_000_000_000
STUCK = 20_000
"""More events than this at one instant indicate an endless loop."""


class Network:
    """The members, and the messages and saves in flight."""

    def __init__(self, size=3, *, seed=0, config=None, weather=None, logs=None, states=None):
        """Starts members with the logs of terms in `logs` and the hard states in `states`.

        A member without a hard state is in the term of its last block and has not voted.
        """
        self.size = size
        self.seed = seed
        self.config = config or RaftConfig()
        self.weather = weather or Delays()
        self.now_us = 0
        self.clock_errors_us = {}
        self.bag = []
        self.cut = set()
        self.leaders = {}
        self.committed = {0: genesis_of_size(size).hash}
        self.commit_index = 0
        self.trace = []
        self.hosts = {}
        for name in NAMES[:size]:
            terms = tuple((logs or {}).get(name, ()))
            state = (states or {}).get(name) or HardState(term=terms[-1] if terms else 0)
            blocks = log_of_terms(size, terms)
            self.committed |= {
                block.index: block.hash for block in blocks[: state.commit_index + 1]
            }
            self.commit_index = max(self.commit_index, state.commit_index)
            self.hosts[name] = Host(name, DurableChain(blocks, state))
            self.start(name)

    def __getitem__(self, name):
        """The running member called `name`."""
        return self.hosts[name].running

    def role(self, name):
        return self[name].role

    @property
    def up(self):
        """The names of the members that run."""
        return [name for name, host in self.hosts.items() if host.raft is not None]

    @property
    def leader(self):
        """The leader of the highest term, if there is one."""
        leaders = [name for name in self.up if self[name].role is Role.LEADER]
        return max(leaders, key=lambda name: self[name].term, default=None)

    def committed_changes(self):
        """Counts the kinds of changes in the longest committed chain of a running member."""
        if not self.up:
            return Counter()
        log = max((self[name].log for name in self.up), key=lambda log: log.commit_index)
        indexes = [i for i in log.roster.change_indexes if i <= log.commit_index]
        return Counter(recorded_change(log.block(index)).change.kind for index in indexes)

    # Starting and crashing

    def start(self, name, *, applied_index=0):
        """Starts a member from its durable chain and the given applied index."""
        host = self.hosts[name]
        assert host.raft is None, f"{name} runs already"
        host.starts += 1
        host.applied, host.reads, host.read_floors = [], {}, {}
        host.start_applied = applied_index
        host.raft = Raft(
            config=self.config,
            member=member_id(name),
            cluster_id=genesis_of_size(self.size).hash,
            sealer=sealer_of(name, self.size, seed=f"{self.seed} {name} {host.starts}"),
            chain=host.chain,
            hard_state=host.chain.hard_state,
            applied_index=applied_index,
            random=Random(f"{self.seed} {name} {host.starts} timeouts"),
        )
        if self.now_us or host.starts > 1:
            self.say(f"{name} starts")
        self.tick(name)
        return host.raft

    def join(self, name):
        """Starts a new machine that has only the genesis block and is not yet a member."""
        self.hosts[name] = Host(name, DurableChain([genesis_of_size(self.size)], HardState()))
        self.start(name)

    def crash(self, name):
        """Discards all volatile state, including a save in flight."""
        host = self.hosts[name]
        host.raft, host.save = None, None
        self.say(f"{name} crashes")

    def crash_after_save(self, name):
        """Crashes a member after its save is durable but before it is notified."""
        host = self.hosts[name]
        if host.save is not None:
            host.chain.save(host.save)
        self.crash(name)

    # Events

    def tick(self, name):
        """Advances one member's clock and fires its timeouts."""
        with self.event(name) as raft:
            raft.tick(self.now_us, self._wall_us(name))

    def tick_without_stall(self, name):
        """Ticks after a jump in time, which a leader would otherwise take for its own stall."""
        if (leadership := self[name].leadership) is not None:
            leadership.next_heartbeat_us = self.now_us
        self.tick(name)

    def advance(self, name):
        """Advances one member's clock without firing its timeouts."""
        self[name].advance(self.now_us, self._wall_us(name))

    def _wall_us(self, name):
        return WALL_US + self.now_us + self.clock_errors_us.get(name, 0)

    def step(self, name, source, message):
        """Hands one message to a member."""
        with self.event(name) as raft:
            raft.step(member_id(source), message)
        self._fetch(name)

    def propose(self, name, *transactions):
        """Has the leader seal a block."""
        self.advance(name)
        with self.event(name) as raft:
            block = raft.propose(transactions)
            self.say(f"{name} seals block {block.index}/{block.term}")
        return block

    def change(self, name, kind, subject):
        """Has the leader change one member. Raises ChangeError if it refuses."""
        self.advance(name)
        with self.event(name) as raft:
            known = {member.name: member for member in raft.log.roster.latest.members}
            member = known.get(subject) or member_of(subject)
            block = raft.change_membership(Change(kind, member))
            self.say(f"{name} seals block {block.index}/{block.term}: {kind} {subject}")
        return block

    def transfer(self, name, target=None):
        """Starts a leadership transfer and returns its target. Raises ChangeError if refused."""
        self.advance(name)
        with self.event(name) as raft:
            chosen = name_of(raft.transfer_leadership(member_id(target) if target else None))
            self.say(f"{name} hands over to {chosen}")
        return chosen

    def read(self, name, token):
        """Requests a read, and records the commit index that it must include."""
        self.hosts[name].read_floors[token] = self.commit_index
        with self.event(name) as raft:
            raft.read(token)

    def unreachable(self, name, peer):
        """Notifies a member that its connection to a peer broke."""
        self.advance(name)
        with self.event(name) as raft:
            raft.unreachable(member_id(peer))

    def finish_save(self, name):
        """Makes the save in flight durable, and notifies the member."""
        host = self.hosts[name]
        assert host.save is not None, f"{name} saves nothing"
        save, host.save = host.save, None
        host.chain.save(save)
        self.say(f"{name} has saved")
        with self.event(name) as raft:
            raft.saved(save)

    def deliver_one(self, envelope, *, keep=False):
        """Delivers one message. With `keep`, a copy stays in the bag."""
        if not keep:
            self.bag.remove(envelope)
        source, target = envelope.source, envelope.target
        message = envelope.message
        if target not in self.up or (source, target) in self.cut:
            self.say(f"{source} ✗ {target}  {describe(message)}")
            return
        self.say(f"{source} → {target}  {describe(message)}")
        self.step(target, source, message)

    # Convenience for scenarios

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
            self.say(f"{envelope.source} ✗ {envelope.target}  {describe(envelope.message)}")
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

    # Virtual time

    def run(self, duration_us, until=None):
        """Runs events in time order, and returns whether `until` became true."""
        end_us = self.now_us + duration_us
        at_once = 0
        while until is None or not until():
            due_us, event = self._next_event()
            if due_us > end_us:
                self.now_us = end_us
                return False
            at_once = at_once + 1 if due_us <= self.now_us else 0
            assert at_once < STUCK, "time stands still"
            self.now_us = max(self.now_us, due_us)
            event()
        return True

    def _next_event(self):
        best = (1 << 62, lambda: None)
        for envelope in self.bag:
            if envelope.due_us < best[0]:
                best = (envelope.due_us, lambda e=envelope: self._arrive(e))
        for name in self.up:
            host = self.hosts[name]
            if host.save is not None and host.save_due_us < best[0]:
                best = (host.save_due_us, lambda n=name: self._end_save(n))
            wake_us = host.running.wake_us()
            if wake_us < best[0]:
                best = (wake_us, lambda n=name: self.tick(n))
        return best

    def _arrive(self, envelope):
        if envelope.target in self.up:
            self.advance(envelope.target)
        self.deliver_one(envelope)

    def _end_save(self, name):
        self.advance(name)
        self.finish_save(name)

    def _fetch(self, name):
        """If the member was asked to fetch, fetches at once from the first reachable peer."""
        if self[name].fetch_through > self[name].log.commit_index:
            self.look_around(name)

    def look_around(self, name):
        """Fetches from the first reachable peer with more commits. Returns whether there was one.

        Fetching needs no leader.
        """
        ours = self[name].log.commit_index
        for other in self.up:
            is_cut = self.cut & {(name, other), (other, name)}
            if not is_cut and self[other].known_commits[1] > ours:
                self.fetch(name, other)
                return True
        return False

    def fetch(self, name, source):
        """Gives a member the committed blocks of `source` that it lacks."""
        log = self[source].log
        term, commit_index = self[source].known_commits
        first = self[name].log.commit_index + 1
        count = commit_index + 1 - first
        blocks = log.blocks_from(first, max_blocks=count, max_bytes=1 << 20)
        self.say(f"{name} fetches blocks {first} to {blocks[-1].index} from {source}")
        with self.event(name) as raft:
            raft.take_fetched(term, first, [block.encode() for block in blocks])

    # Checks after every event

    @contextmanager
    def event(self, name):
        """Wraps one input of a member, then processes its output and runs every check."""
        raft = self[name]
        before = Snapshot.of(raft)
        yield raft
        self._check(name, before)
        if self.weather.is_busy(name):
            return
        for _ in range(STUCK):
            before = Snapshot.of(raft)
            ready = raft.ready()
            self._check(name, before)
            if not ready:
                return
            self._take(self.hosts[name], ready)
        raise AssertionError(f"{name} is never done")

    def _check(self, name, before):
        raft = self[name]
        after = Snapshot.of(raft)
        check_state(raft)
        check_step(before, after)
        if after != before:
            check_cluster([self[other] for other in self.up], self.leaders)
        for index in range(before.commit_index + 1, after.commit_index + 1):
            digest = raft.log.hash_at(index)
            assert self.committed.setdefault(index, digest) == digest, f"two blocks {index}"
        if after.commit_index > self.commit_index:
            self.commit_index = after.commit_index
            self._check_durable(raft)
        changes = [i for i in raft.log.roster.change_indexes if i > self.commit_index]
        assert len(changes) <= 1, "one change at a time (dissertation §4.1)"
        self._say_changes(name, before, after)

    def _check_durable(self, first):
        """Checks against the voters of the member that committed first, which was the leader."""
        index = first.log.commit_index
        holders = sum(
            name_of(voter) in self.hosts
            and self.hosts[name_of(voter)].chain.holds(index, self.committed[index])
            for voter in first.voters
        )
        needed = majority_of(len(first.voters))
        assert holders >= needed, f"block {index} is committed on {holders} of {needed} disks"

    def _take(self, host, ready):
        for outgoing in ready.messages:
            host.check_before_send(outgoing.message, outgoing.target)
            if isinstance(outgoing.message, AppendReply):
                self._check_match(host, outgoing.message)
            raw = encode_message(outgoing.message)
            target = name_of(outgoing.target)
            for delay_us in self.weather.delays_us(host.name, target):
                self.bag.append(Envelope(host.name, target, raw, self.now_us + delay_us))
        if ready.save is not None:
            assert host.save is None, "one save at a time"
            host.save = ready.save
            host.save_due_us = self.now_us + self.weather.save_us(host.name)
            self.say(f"    {host.name} saves {describe_save(ready.save)}")
        for block in ready.committed:
            assert block.index == host.applied_index + 1, "blocks are applied in order"
            assert host.chain.holds(block.index, self.committed[block.index])
            assert block.hash == self.committed[block.index], "only committed blocks are applied"
            host.applied.append(block)
        for read in ready.reads:
            host.check_read(read.token, read.read_index, commit_index=self.commit_index)

    def _check_match(self, host, reply):
        name = name_of(self.leaders[reply.term]) if reply.term in self.leaders else None
        leader = self.hosts[name].raft if name is not None else None
        if leader is not None and leader.role is Role.LEADER and leader.term == reply.term:
            digest = leader.log.hash_at(reply.match_index)
            assert host.chain.holds(reply.match_index, digest), "it acknowledges another block"

    # The trace

    def say(self, text):
        """Adds a line to the trace, with the time in milliseconds."""
        self.trace.append(f"{self.now_us / MILLISECOND_US:9.3f}  {text}")

    def _say_changes(self, name, before, after):
        if (before.term, before.role) != (after.term, after.role):
            self.say(f"    {name} is {after.role} of term {after.term}")
        if after.vote not in {None, before.vote}:
            self.say(f"    {name} votes for {name_of(after.vote)}")
        if before.commit_index != after.commit_index:
            self.say(f"    {name} commits {after.commit_index}")

    def _select(self, source, target, kind):
        return [
            e
            for e in self.bag
            if source in {None, e.source}
            and target in {None, e.target}
            and (kind is None or isinstance(e.message, kind))
        ]


def led_network(size=3, weather=None):
    """A cluster in which `a` leads term 1 and its first block is committed everywhere."""
    network = Network(size, weather=weather)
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
