"""Replicas of one cluster in virtual time, without sockets, disks, threads or clocks.

Messages arrive in order, one hop per step, and saves complete during `settle`. Each member has a
`MemoryChain` and a dictionary as its index, so a restart loses unsaved state. Like the real
transport, a member accepts messages only from the peers that its own chain names.
"""

import uuid
from collections import deque
from random import Random

from nacl.signing import SigningKey

from bitnexus.consensus.block import Sealer, encode_transaction
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.membership.members import Genesis, Member, genesis_block
from bitnexus.consensus.messages import decode_message, encode_message
from bitnexus.consensus.raft import Raft
from bitnexus.node.member.catchup import serve
from bitnexus.node.member.mempool import QueueLimits
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.member.replica import Replica
from bitnexus.node.protocol.outcomes import Wait
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.index.recent import Lookup, RecentIndex, ids_of

GENESIS_US = 1_700_000_000_000_000
TICK_US = 10_000


class EmptyIndex:
    """An index store that holds nothing: everything applied stays in `RecentIndex`."""

    applied_index = 0

    def places(self, ids):
        return [None] * len(ids)

    def history(self, user_id, *, after, limit, newest_first):
        return []

    def open_holds(self, *, after, limit):
        return []


class Host:
    """One member: what survives a crash (key and chain), and the replica that runs now."""

    def __init__(self, key, chain):
        self.key = key
        self.member = bytes(key.verify_key)
        self.chain = chain
        self.index = EmptyIndex()
        self.config = RaftConfig()
        self.replica = None
        self.save = None


class ReplicaNetwork:
    """A cluster of `size` replicas; the caller decides what is cut, held back and crashed."""

    def __init__(self, size=3, *, seed=1, limits=None):
        """Starts every member; no time has passed."""
        self.random = Random(seed)
        self.limits = limits or QueueLimits()
        keys = [SigningKey(self.random.randbytes(32)) for _ in range(size)]
        members = tuple(
            Member(
                name=f"node{number}",
                public_key=bytes(key.verify_key),
                peer=f"127.0.0.1:{7000 + number}",
                http=f"127.0.0.1:{8000 + number}",
            )
            for number, key in enumerate(keys, start=1)
        )
        self.genesis = genesis_block(Genesis(name="test", created_us=GENESIS_US, members=members))
        self.now_us = 0
        self.cut = set()
        self.held = lambda _message: False
        self.saves_held = set()
        self.lost = []
        self._wire = deque()
        self.hosts = {bytes(key.verify_key): Host(key, MemoryChain(self.genesis)) for key in keys}
        for host in self.hosts.values():
            self.start(host.member)

    def start(self, member):
        """Starts a member from what its chain holds."""
        host = self.hosts[member]
        recent = RecentIndex()
        sealer = Sealer(host.key, self.genesis.hash, self.random)
        raft = Raft(
            config=host.config,
            member=member,
            cluster_id=self.genesis.hash,
            sealer=sealer,
            chain=host.chain,
            hard_state=host.chain.hard_state,
            applied_index=host.index.applied_index,
            random=self.random,
        )
        host.replica = Replica(
            raft=raft, recent=recent, lookup=Lookup(host.index, recent), limits=self.limits
        )
        self.before_first_tick(host)
        host.replica.tick(self.now_us, GENESIS_US + self.now_us)
        return host.replica

    def before_first_tick(self, host):
        """Lets a subclass attach further parts to a new replica."""

    def crash(self, member):
        """Crashes a member and drops its save in flight."""
        host = self.hosts[member]
        host.replica = None
        host.save = None

    def isolate(self, member):
        """Cuts a member off, both ways."""
        for other in self.hosts:
            if other != member:
                self.cut |= {(member, other), (other, member)}

    def heal(self):
        self.cut.clear()

    @property
    def running(self):
        """The replicas that run."""
        return [host.replica for host in self.hosts.values() if host.replica is not None]

    @property
    def leader(self):
        """The leader of the highest term."""
        leaders = [replica for replica in self.running if replica.raft.leadership is not None]
        return max(leaders, key=lambda replica: replica.raft.term)

    def followers(self):
        """The running replicas other than the leader."""
        return [replica for replica in self.running if replica is not self.leader]

    def settle(self):
        """Runs messages and saves to their end, without time passing."""
        for _ in range(100_000):
            if not self._pump_all() and not self._deliver() and not self._save_one():
                return
        raise AssertionError("the network never comes to rest")

    def run_for(self, duration_us):
        """Lets time pass, tick by tick."""
        for _ in range(duration_us // TICK_US):
            self.now_us += TICK_US
            for replica in self.running:
                replica.tick(self.now_us, GENESIS_US + self.now_us)
            self.settle()

    def elect(self):
        """Runs until all running replicas follow one leader."""
        for _ in range(100):
            self.run_for(100_000)
            known = {replica.raft.leader for replica in self.running}
            if any(known == {r.raft.member} for r in self.running if r.raft.leadership):
                return self.leader
        raise AssertionError("no leader within ten seconds")

    def submit(self, replica, *transactions, wait=Wait.COMMITTED, is_ordered=False):
        """Submits transactions and returns a list that is filled when all outcomes are known."""
        outcomes = []
        self.last_submission = Submission(
            transactions, wait=wait, is_ordered=is_ordered, on_done=outcomes.extend
        )
        replica.submit(self.last_submission)
        return outcomes

    def chain_of(self, replica):
        """The committed blocks that a replica has applied, genesis first."""
        return [replica.raft.log.block(index) for index in range(replica.applied_index + 1)]

    def committed_ids(self, replica):
        """Returns the ids in the applied blocks after genesis."""
        return [one for block in self.chain_of(replica)[1:] for one in ids_of(block)]

    def _pump_all(self):
        busy = False
        for host in self.hosts.values():
            if host.replica is None:
                continue
            effects = host.replica.pump()
            for target, _lane, message in effects.envelopes:
                self._wire.append((host.member, target, encode_message(message)))
            for serving in effects.servings:
                reply = encode_message(serve(host.chain, serving, on_damage=_ignored))
                self._wire.append((host.member, serving.target, reply))
                host.replica.fetching.served(serving.target)
                busy = True
            for one in effects.recorded:
                one.settle(host.chain.block(one.place.index))
            if effects.save is not None:
                assert host.save is None, "one save in flight"
                host.save = effects.save
            busy = busy or bool(effects.envelopes) or effects.save is not None or effects.more
        return busy

    def _deliver(self):
        if not self._wire:
            return False
        source, target, raw = self._wire.popleft()
        message = decode_message(raw)
        receiver = self.hosts[target].replica
        is_accepted = receiver is not None and source in receiver.fetching.peers
        if not is_accepted or (source, target) in self.cut or self.held(message):
            self.lost.append(message)
        else:
            receiver.receive(source, message)
        return True

    def _save_one(self):
        for host in self.hosts.values():
            if host.save is None or host.replica is None or host.member in self.saves_held:
                continue
            save, host.save = host.save, None
            host.chain.save(
                hard_state=save.hard_state, truncate_from=save.truncate_from, blocks=save.blocks
            )
            host.replica.saved(save)
            return True
        return False


def transaction(number, payload=None, *, user_id="ada"):
    """Canonical bytes of a transaction whose id is `number`."""
    return encode_transaction(
        transaction_id=uuid.UUID(int=number).bytes,
        user_id=user_id,
        kind="note",
        payload=number if payload is None else payload,
    )


def _ignored(_error):
    """Ignores damage reports, because in-memory chains are never damaged."""


def ids(*numbers):
    """Return the ids that `transaction` assigns to these numbers."""
    return [number.to_bytes(16, "big") for number in numbers]
