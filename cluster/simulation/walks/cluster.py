"""A deterministic in-process cluster of Raft cores, without sockets, threads or real time.

A `RaftCluster` has one `Host` per member, with a durable chain that survives a crash and a `Raft`
that does not. Messages stay in `bag` until the caller delivers, drops or duplicates them, and a
save is in flight until the caller finishes it. Alternatively, `run` does all this in virtual time,
with the delays of a `Delays` object. Like a node, a member accepts only the peers that its own
chain or its invitation names.

After every event, the cluster checks `consensus.invariants` and the cluster-wide properties: no
message is sent before its state is durable, and a committed block is durable on a majority and
never changes.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from operator import attrgetter
from random import Random
from typing import Final

from bitnexus.cluster.simulation.walks.chains import (
    DurableChain,
    genesis_of_size,
    member_id,
    member_of,
    name_of,
    sealer_of,
)
from bitnexus.cluster.simulation.walks.delivery import MILLISECOND_US, Delays, Envelope, describe
from bitnexus.cluster.simulation.walks.host import Host, Space, describe_save
from bitnexus.consensus.block import Block
from bitnexus.consensus.invariants import Snapshot, check_cluster, check_state, check_step
from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.log import WINDOW_BLOCKS
from bitnexus.consensus.membership.changes import Change, ChangeKind
from bitnexus.consensus.messages import (
    AnyMessage,
    AppendReply,
    BlocksReply,
    MemberId,
    RaftMessage,
    encode_message,
)
from bitnexus.consensus.raft import Raft
from bitnexus.consensus.ready import NEVER_US, HardState, Ready, Role

WALL_US: Final = 1_700_000_000_000_000
STUCK: Final = 20_000
"""More events than this at one instant indicate an endless loop."""
_FETCH_BYTES: Final = 1 << 20


class RaftCluster:
    """The members, and the messages and saves in flight. `add` starts the initial members."""

    def __init__(self, size: int, *, seed: int | str, config: RaftConfig, delays: Delays) -> None:
        self.size = size
        self.seed = seed
        self.config = config
        self.delays = delays
        self.window_blocks = WINDOW_BLOCKS
        self.now_us = 0
        self.clock_errors_us: dict[str, int] = {}
        self.bag: list[Envelope] = []
        self.cut: set[tuple[str, str]] = set()
        self.leaders: dict[int, MemberId] = {}
        self.committed = {0: genesis_of_size(size).hash}
        self.commit_index = 0
        self.is_traced = True
        """If False, no trace is kept, because formatting it takes much of the time of a walk."""
        self.trace: list[str] = []
        self.hosts: dict[str, Host] = {}
        self.on_step: Callable[[Host], None] = lambda _host: None
        """An additional check after each input and each output of a member."""

    def __getitem__(self, name: str) -> Raft:
        return self.hosts[name].running

    def role(self, name: str) -> Role:
        return self[name].role

    @property
    def up(self) -> list[str]:
        """The names of the members that run."""
        return [name for name, host in self.hosts.items() if host.raft is not None]

    @property
    def leader(self) -> str | None:
        """The leader of the highest term, if there is a leader."""
        leaders = [name for name in self.up if self[name].role is Role.LEADER]
        return max(leaders, key=lambda name: self[name].term, default=None)

    # Starting and crashing

    def add(self, name: str, chain: DurableChain | None = None) -> None:
        """Start an initial member. By default, its disk has only the genesis block."""
        self.hosts[name] = Host(name, chain or self._new_chain())
        self.start(name)

    def join(self, name: str, *, is_read_replica: bool = False) -> None:
        """Start a new machine that has only the genesis block and an invitation."""
        self.hosts[name] = Host(name, self._new_chain(), is_read_replica=is_read_replica)
        self.invite(name)
        self.start(name)

    def invite(self, name: str, *, sources: Sequence[str] = ()) -> None:
        """Give a machine the membership of the most up-to-date source as its seeds.

        By default, every running member is a source.
        """
        logs = [self[other].log for other in sources or self.up]
        if logs:
            roster = max(logs, key=lambda log: (log.last_term, log.last_index)).roster
            host = self.hosts[name]
            host.seeds = {member.public_key: member for member in roster.latest.members}
            host.seeds_index = roster.latest_index

    def start(self, name: str, *, applied_index: int = 0, is_confirmed: bool = True) -> Raft:
        """Start a member from its durable chain and the given applied index."""
        host = self.hosts[name]
        assert host.raft is None, f"{name} runs already"
        host.starts += 1
        host.applied = []
        host.reads = {}
        host.read_floors = {}
        host.start_applied = applied_index
        if self.now_us or host.starts > 1:
            self.note(f"{name} starts")
        host.raft = Raft(
            config=replace(self.config, is_read_replica=True)
            if host.is_read_replica
            else self.config,
            member=member_id(name),
            cluster_id=genesis_of_size(self.size).hash,
            sealer=sealer_of(name, self.size, seed=f"{self.seed} {name} {host.starts}"),
            chain=host.chain,
            hard_state=host.chain.hard_state,
            applied_index=applied_index,
            random=Random(f"{self.seed} {name} {host.starts} timeouts"),
        )
        host.raft.log.window_blocks = self.window_blocks
        if not is_confirmed:
            host.raft.require_confirmation()
        self.tick(name)
        return host.raft

    def crash(self, name: str) -> None:
        """Discard all volatile state, including a save in flight."""
        host = self.hosts[name]
        host.raft = None
        host.save = None
        self.note(f"{name} crashes")

    def crash_after_save(self, name: str) -> None:
        """Crash a member after its save is durable but before the member is notified."""
        host = self.hosts[name]
        if host.save is not None and host.has_space_for(host.save):
            self.note(f"{name} has saved")
            host.chain.apply(host.save)
        self.crash(name)

    def _new_chain(self) -> DurableChain:
        return DurableChain([genesis_of_size(self.size)], HardState())

    # Events

    def tick(self, name: str) -> None:
        """Advance one member's clock and fire its timeouts."""
        with self.event(name) as raft:
            raft.tick(self.now_us, self._wall_us(name))

    def advance(self, name: str) -> None:
        """Advance one member's clock without firing its timeouts."""
        self[name].advance(self.now_us, self._wall_us(name))

    def _wall_us(self, name: str) -> int:
        return WALL_US + self.now_us + self.clock_errors_us.get(name, 0)

    def step(self, name: str, source: str, message: RaftMessage) -> None:
        """Pass one message to a member. If the member is asked to fetch, it fetches at once."""
        with self.event(name) as raft:
            raft.step(member_id(source), message)
        if raft.fetch_through > raft.log.commit_index:
            self.poll_peers(name)

    def propose(self, name: str, *transactions: bytes) -> Block:
        self.advance(name)
        with self.event(name) as raft:
            block = raft.propose(transactions)
            self.note(f"{name} seals block {block.index}/{block.term}")
        return block

    def change(self, name: str, kind: ChangeKind, subject: str) -> Block:
        """Let a leader change one member. Raises ChangeError if the leader refuses."""
        self.advance(name)
        with self.event(name) as raft:
            known = {member.name: member for member in raft.log.roster.latest.members}
            member = known.get(subject) or member_of(subject)
            block = raft.change_membership(Change(kind, member))
            self.note(f"{name} seals block {block.index}/{block.term}: {kind} {subject}")
        return block

    def transfer(self, name: str, target: str | None = None) -> str:
        """Start a leadership transfer and return its target. Raises ChangeError if refused."""
        self.advance(name)
        with self.event(name) as raft:
            chosen = name_of(raft.transfer_leadership(member_id(target) if target else None))
            self.note(f"{name} hands over to {chosen}")
        return chosen

    def read(self, name: str, token: int) -> None:
        """Request a read, and record the commit index that the read must include."""
        self.hosts[name].read_floors[token] = self.commit_index
        with self.event(name) as raft:
            raft.read(token)

    def unreachable(self, name: str, peer: str) -> None:
        """Notify a member that its connection to a peer broke."""
        self.advance(name)
        with self.event(name) as raft:
            raft.unreachable(member_id(peer))

    def finish_save(self, name: str) -> None:
        """Make the save in flight durable, or refuse it for lack of space. Notify the member."""
        host = self.hosts[name]
        save = host.save
        assert save is not None, f"{name} saves nothing"
        host.save = None
        with self.event(name) as raft:
            if host.has_space_for(save):
                self.note(f"{name} has saved")
                host.chain.apply(save)
                raft.saved(save)
            else:
                self.note(f"{name}'s disk refuses the save")
                raft.refused(save)

    def check_disk(self, name: str) -> None:
        """Report the free space of its disk to a member."""
        self.advance(name)
        with self.event(name) as raft:
            raft.set_disk_full(is_disk_full=self.hosts[name].space is not Space.AMPLE)

    def send(self, source: str, target: str, message: AnyMessage) -> None:
        raw = encode_message(message)
        for delay_us in self.delays.delays_us(source, target):
            self.bag.append(Envelope(source, target, raw, self.now_us + delay_us))

    def deliver_one(self, envelope: Envelope, *, keep: bool = False) -> None:
        """Deliver one message. With `keep`, a copy stays in the bag."""
        if not keep:
            self.bag.remove(envelope)
        source = envelope.source
        host = self.hosts.get(envelope.target)
        if host is None or host.raft is None or (source, host.name) in self.cut:
            self.note_message(envelope, "✗")
        elif not host.accepts(source):
            self.note_message(envelope, "✗", " (unknown peer)")
        else:
            self.note_message(envelope, "→")
            message = envelope.message
            if isinstance(message, BlocksReply):
                self._take_fetched(host.name, message)
            else:
                assert isinstance(message, RaftMessage), "the core sends only Raft messages"
                self.step(host.name, source, message)

    # Fetching

    def poll_peers(self, name: str) -> bool:
        """Fetch from the first reachable peer with more commits. Return False if there is none."""
        return any(self.fetch(name, other) for other in self.up)

    def fetch(self, name: str, source: str) -> bool:
        """Give a member the committed blocks of `source`. Return False if it receives none."""
        reply = self.serve(name, source)
        if reply is not None:
            last = reply.first + len(reply.blocks) - 1
            self.note(f"{name} fetches blocks {reply.first} to {last} from {source}")
            self._take_fetched(name, reply)
        return reply is not None

    def serve(self, name: str, source: str) -> BlocksReply | None:
        """Return the committed blocks of `source` that `name` lacks, if both can connect.

        A removed member receives blocks only up to its removal.
        """
        log = self[source].log
        term, through = self[source].known_commits
        if removal := log.roster.former(through).get(member_id(name)):
            _, through = removal
        first = self[name].log.commit_index + 1
        if through < first or self.cut & {(name, source), (source, name)}:
            return None
        if not (self.hosts[name].contacts(source) and self.hosts[source].accepts(name)):
            return None
        blocks = log.blocks_from(first, max_blocks=through + 1 - first, max_bytes=_FETCH_BYTES)
        return BlocksReply(term, first, through, tuple(block.encode() for block in blocks))

    def _take_fetched(self, name: str, reply: BlocksReply) -> None:
        with self.event(name) as raft:
            raft.take_fetched(reply.term, reply.first, reply.blocks)

    # Virtual time

    def run(self, duration_us: int, until: Callable[[], object] | None = None) -> bool:
        """Run events in time order, and return whether `until` became true."""
        end_us = self.now_us + duration_us
        at_once = 0
        while until is None or not until():
            due_us, event = self._next_event()
            if due_us > end_us:
                self.now_us = end_us
                return False
            at_once = at_once + 1 if due_us <= self.now_us else 0
            assert at_once < STUCK, "the members produce endless events at one instant"
            self.now_us = max(self.now_us, due_us)
            event()
        return True

    def _next_event(self) -> tuple[int, Callable[[], None]]:
        best: tuple[int, Callable[[], None]] = (NEVER_US, lambda: None)
        if self.bag:
            envelope = min(self.bag, key=attrgetter("due_us"))
            best = (envelope.due_us, partial(self._arrive, envelope))
        for name, host in self.hosts.items():
            if host.save is not None and host.save_due_us < best[0]:
                best = (host.save_due_us, partial(self._end_save, name))
            if host.raft is not None and (wake_us := host.raft.wake_us()) < best[0]:
                best = (wake_us, partial(self.tick, name))
        return best

    def _arrive(self, envelope: Envelope) -> None:
        if envelope.target in self.up:
            self.advance(envelope.target)
        self.deliver_one(envelope)

    def _end_save(self, name: str) -> None:
        self.advance(name)
        self.finish_save(name)

    # Checks after every event

    @contextmanager
    def event(self, name: str) -> Iterator[Raft]:
        """Wrap one input of a member, then process its output and run every check."""
        host = self.hosts[name]
        raft = host.running
        before = Snapshot.of(raft)
        yield raft
        before = self._check(host, before)
        if self.delays.is_busy(name):
            return
        for _ in range(STUCK):
            ready = raft.ready()
            if not ready:
                return
            before = self._check(host, before)
            self._take(host, ready)
        raise AssertionError(f"{name} produces endless output")

    def _check(self, host: Host, before: Snapshot) -> Snapshot:
        """Check one step of a member, and return the state after the step."""
        raft = host.running
        after = Snapshot.of(raft)
        check_state(raft)
        if after != before:
            self._check_change(host, before, after)
        self.on_step(host)
        return after

    def _check_change(self, host: Host, before: Snapshot, after: Snapshot) -> None:
        raft = host.running
        self._note_changes(host.name, before, after)
        check_step(before, after)
        for other in self.hosts.values():
            if other.raft is not None:
                check_cluster((raft,) if other is host else (raft, other.raft), self.leaders)
        for index in range(before.commit_index + 1, after.commit_index + 1):
            digest = raft.log.hash_at(index)
            first = self.committed.setdefault(index, digest)
            assert first == digest, f"two blocks {index} are committed"
        if after.commit_index > self.commit_index:
            self.commit_index = after.commit_index
            self._check_durable(raft)
        changes = [index for index in raft.log.roster.change_indexes if index > self.commit_index]
        assert len(changes) <= 1, "two membership changes are uncommitted (dissertation §4.1)"

    def _check_durable(self, first: Raft) -> None:
        """Check against the voters of the member that committed first, which was the leader."""
        index = first.log.commit_index
        holders = sum(
            host.chain.holds(index, self.committed[index])
            for name, host in self.hosts.items()
            if member_id(name) in first.voters
        )
        voters = len(first.voters)
        assert 2 * holders > voters, f"block {index} is committed on {holders} of {voters} disks"

    def _take(self, host: Host, ready: Ready) -> None:
        for target, message in ready.messages:
            host.check_before_send(message, target)
            if isinstance(message, AppendReply):
                self._check_match(host, message)
            self.send(host.name, name_of(target), message)
        if ready.save is not None:
            assert host.save is None, f"{host.name} has two saves in flight"
            host.save = ready.save
            host.save_due_us = self.now_us + self.delays.save_us(host.name)
            if self.is_traced:
                self.note(f"    {host.name} saves {describe_save(ready.save)}")
        for block in ready.committed:
            assert block.index == host.applied_index + 1, "a block is applied out of order"
            assert block.hash == self.committed.get(block.index), "an uncommitted block is applied"
            assert host.chain.holds(block.index, block.hash), "an unsaved block is applied"
            host.applied.append(block)
        for read in ready.reads:
            host.check_read(read.token, read.read_index, commit_index=self.commit_index)

    def _check_match(self, host: Host, reply: AppendReply) -> None:
        key = self.leaders.get(reply.term)
        leader = None if key is None else self.hosts[name_of(key)].raft
        if leader is not None and leader.role is Role.LEADER and leader.term == reply.term:
            digest = leader.log.hash_at(reply.match_index)
            is_saved = host.chain.holds(reply.match_index, digest)
            assert is_saved, f"{host.name} acknowledges a block that differs from its saved block"

    # The trace

    def note(self, text: str) -> None:
        """Add a line to the trace, with the time in milliseconds."""
        if self.is_traced:
            self.trace.append(f"{self.now_us / MILLISECOND_US:9.3f}  {text}")

    def note_message(self, envelope: Envelope, arrow: str, remark: str = "") -> None:
        if self.is_traced:
            text = describe(envelope.message)
            self.note(f"{envelope.source} {arrow} {envelope.target}  {text}{remark}")

    def _note_changes(self, name: str, before: Snapshot, after: Snapshot) -> None:
        if (before.term, before.role) != (after.term, after.role):
            self.note(f"    {name} is {after.role} of term {after.term}")
        if after.vote is not None and after.vote != before.vote:
            self.note(f"    {name} votes for {name_of(after.vote)}")
        if before.commit_index != after.commit_index:
            self.note(f"    {name} commits {after.commit_index}")
