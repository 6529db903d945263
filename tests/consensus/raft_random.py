"""A seeded run of a Raft cluster under random faults."""

from contextlib import suppress
from random import Random

from bitnexus.consensus.membership.changes import ChangeError, ChangeKind
from bitnexus.consensus.ready import Role
from tests.consensus.raft_chains import NAMES, name_of, transaction
from tests.consensus.raft_delivery import MILLISECOND_US, SECOND_US, Delays
from tests.consensus.raft_network import Network

FAULTY_EVENTS = 60


class RandomDelays(Delays):
    """Random delays, losses, duplicates and slow saves, until `is_calm` is set."""

    def __init__(self, random):
        super().__init__()
        self._random = random
        self.is_calm = False
        self.loss = random.choice([0.0, 0.02, 0.2])
        self.repeat = random.choice([0.0, 0.1])
        self.slow_messages = random.choice([0.0, 0.05, 0.2])
        self.slow_saves = random.choice([0.0, 0.05, 0.2])
        self.busy = random.choice([0.0, 0.3])

    def delays_us(self, source, target):
        """Returns zero, one or two copies, some delayed beyond the end of a term."""
        if self.is_calm:
            return super().delays_us(source, target)
        random = self._random
        copies = 0 if random.random() < self.loss else 1 + (random.random() < self.repeat)
        return [self._delay() for _ in range(copies)]

    def save_us(self, name):
        """Returns a short time, or occasionally a stall longer than an election timeout."""
        if self.is_calm:
            return super().save_us(name)
        if self._random.random() < self.slow_saves:
            return self._random.randrange(900 * MILLISECOND_US)
        return self._random.randrange(100, 8 * MILLISECOND_US)

    def is_busy(self, name):
        """Often lets a member take several messages before its output is collected."""
        return not self.is_calm and self._random.random() < self.busy

    def _delay(self):
        if self._random.random() < self.slow_messages:
            return self._random.randrange(1_500 * MILLISECOND_US)
        return self._random.randrange(100, 6 * MILLISECOND_US)


class RandomRun:
    """One seeded cluster. `live` injects faults, and `repair` ends them and checks progress."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.storm = RandomDelays(self.random)
        size = self.random.choice([1, 2, 3, 3, 3, 4, 5, 5])
        self.network = Network(size, seed=seed, weather=self.storm)
        self.transactions = 0
        self.tokens = {}

    def live(self):
        """Random faults and random load."""
        actions = [self.seal] * 6 + [self.seal_many] * 2 + [self.ask_read] * 6
        actions += [self.crash] * 2 + [self.restart] * 3 + [self.cut] * 2 + [self.reconnect] * 2
        actions += [self.break_connection] + [self.rivalry] * 2
        actions += [self.change] * self.random.choice([0, 2, 6]) + [self.transfer, self.look_around]
        for _ in range(FAULTY_EVENTS):
            pause_us = self.random.choice([5, 20, 100, 600]) * MILLISECOND_US
            self.network.run(self.random.randrange(pause_us))
            self.random.choice(actions)()

    def repair(self):
        """Ends all faults; every member must apply a new block and answer a read."""
        network = self.network
        self.storm.is_calm = True
        network.cut.clear()
        for name in sorted(set(network.hosts) - set(network.up)):
            self.start(name)
        for name in sorted(self.named() - network.hosts.keys()):
            network.join(name)
        # Delayed messages and saves complete soon, and may still depose a leader.
        soon_us = network.now_us + 300 * MILLISECOND_US
        for host in network.hosts.values():
            host.save_due_us = min(host.save_due_us, soon_us)
        for envelope in network.bag:
            envelope.due_us = min(envelope.due_us, soon_us)
        network.run(300 * MILLISECOND_US)
        before = network.commit_index
        end_us = network.now_us + 5 * SECOND_US
        while network.now_us < end_us and not self.is_one(before):
            self.seal()
            self.look_around()
            network.run(200 * MILLISECOND_US, lambda: self.is_one(before))
        assert self.is_one(before), "no progress"
        self.check_reads()

    def is_one(self, beyond):
        """Whether all members have one leader and have applied the same head, past `beyond`."""
        hosts = [self.network.hosts[name] for name in self.members()]
        leaders = {host.running.leader for host in hosts}
        heads = {host.running.log.last_tip.hash for host in hosts}
        ends = {host.running.log.last_index for host in hosts}
        applied = {host.applied_index for host in hosts}
        is_led = len(leaders) == 1 and None not in leaders
        return is_led and len(heads) == 1 and applied == ends and min(ends) > beyond

    def named(self):
        """Returns the names that are members in any running member's log."""
        rosters = [self.network[name].log.roster for name in self.network.up]
        return {name_of(key) for roster in rosters for key in roster.latest.keys}

    def members(self):
        """Returns the voters and learners of the longest committed chain."""
        raft = max((self.network[name] for name in self.network.up), key=_commit_index)
        return sorted(name_of(key) for key in raft.log.roster.at(raft.log.commit_index).keys)

    def check_reads(self):
        """Asserts that every member confirms a read in about one round trip."""
        for name in self.members():
            token = self.next_token(name)
            self.network.read(name, token)
            reads = self.network.hosts[name].reads
            self.network.run(50 * MILLISECOND_US)
            assert reads.get(token) is not None, f"no answer to a read of {name}"

    # Actions

    def seal(self):
        """Has a random leader seal a block, even if it is already deposed."""
        leaders = [n for n in self.network.up if self.network[n].may_propose]
        if leaders:
            self.transactions += 1
            size_bytes = self.random.choice([10, 10, 10, 5_000])
            block = transaction(self.transactions, size_bytes=size_bytes)
            self.network.propose(self.random.choice(leaders), block)

    def seal_many(self):
        """Seals more blocks at once than the window allows."""
        for _ in range(self.random.randrange(40)):
            self.seal()

    def change(self):
        """Has a leader attempt a random change, and usually starts the new member's machine."""
        leaders = [n for n in self.network.up if self.network[n].role is Role.LEADER]
        if not leaders:
            return
        kinds = [ChangeKind.ADD, ChangeKind.ADD, ChangeKind.PROMOTE, ChangeKind.REMOVE]
        kind, subject = self.random.choice(kinds), self.random.choice(NAMES[:7])
        try:
            self.network.change(self.random.choice(leaders), kind, subject)
        except ChangeError:
            return
        if subject not in self.network.hosts and self.random.random() < 0.9:
            self.network.join(subject)

    def transfer(self):
        """Has a leader transfer to a random member, or to the most up-to-date member."""
        leaders = [n for n in self.network.up if self.network[n].role is Role.LEADER]
        if leaders:
            target = self.random.choice([None, *self.network.hosts])
            with suppress(ChangeError):
                self.network.transfer(self.random.choice(leaders), target)

    def look_around(self):
        """Lets members without a leader fetch committed blocks from their peers."""
        for name in self.network.up:
            if self.network[name].leader is None:
                self.network.look_around(name)

    def ask_read(self):
        """Any member asks for a read."""
        if self.network.up:
            name = self.victim(self.network.up)
            self.network.read(name, self.next_token(name))

    def rivalry(self):
        """Isolates a leader that keeps sealing and reading while the others elect a new leader."""
        leader = self.network.leader
        if leader is None:
            return
        names = list(self.network.hosts)
        side = {leader, *self.random.sample(names, self.random.randrange((len(names) + 1) // 2))}
        self.network.cut = {(s, t) for s in names for t in names if (s in side) != (t in side)}
        for _ in range(self.random.randrange(30)):
            self.network.run(self.random.randrange(50 * MILLISECOND_US))
            for name in self.network.up:
                if self.network.role(name) is Role.LEADER:
                    self.seal()
                    self.random.choice([self.seal, self.seal, self.change])()
                    self.network.read(name, self.next_token(name))
        self.random.choice([self.reconnect, self.crash, self.cut])()

    def next_token(self, name):
        """Returns a member's next read token. Tokens start over when the member restarts."""
        life = (name, self.network.hosts[name].starts)
        self.tokens[life] = self.tokens.get(life, 0) + 1
        return self.tokens[life]

    def crash(self):
        """A member loses all that is not durable, before or after its save became durable."""
        if self.network.up:
            name = self.victim(self.network.up)
            self.random.choice([self.network.crash, self.network.crash_after_save])(name)

    def victim(self, names):
        """Returns a random member, with a bias towards the leader."""
        leader = self.network.leader
        if leader is not None and self.random.random() < 0.5:
            return leader
        return self.random.choice(names)

    def restart(self):
        """A member that is down starts again."""
        down = sorted(set(self.network.hosts) - set(self.network.up))
        if down:
            self.start(self.random.choice(down))

    def start(self, name):
        """Starts a member with any applied index that it may have made durable."""
        host = self.network.hosts[name]
        applied_index = self.random.randint(host.start_applied, host.applied_index)
        self.network.start(name, applied_index=applied_index)

    def cut(self):
        """Cuts the network in two, or single links one way."""
        names = list(self.network.hosts)
        if self.random.random() < 0.5:
            side = {
                self.victim(names),
                *self.random.sample(names, self.random.randrange(3) % len(names)),
            }
            self.network.cut = {(s, t) for s in names for t in names if (s in side) != (t in side)}
        else:
            for _ in range(self.random.randrange(1, 4)):
                link = (self.victim(names), self.random.choice(names))
                self.network.cut.add(self.random.choice([link, link[::-1]]))

    def reconnect(self):
        self.network.cut.clear()

    def break_connection(self):
        """Reports a broken connection to a member, whether or not it is broken."""
        if self.network.up:
            name = self.random.choice(self.network.up)
            self.network.unreachable(name, self.random.choice(list(self.network.hosts)))


def _commit_index(raft):
    return raft.log.commit_index
