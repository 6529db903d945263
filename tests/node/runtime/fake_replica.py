"""A member loop that drives a fake replica."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

from bitnexus.consensus.leadership import RaftConfig
from bitnexus.consensus.ready import NEVER_US
from bitnexus.consensus.rejections import Rejections
from bitnexus.node.member.admission import Admission
from bitnexus.node.member.effects import Effects, Load
from bitnexus.node.runtime.loop import MemberLoop
from bitnexus.storage.lmdb.environment import Room

TURNS = 5
GATHER_US = 3_400
NOTHING = Effects((), None, (), (), (), has_new_members=False, more=False)


def fake_raft(has_timed_out):
    """Return the part of `Raft` that a `MemberLoop` reads."""
    roster = SimpleNamespace(latest=SimpleNamespace(members=()), format_at=lambda _index: 1)
    log = SimpleNamespace(roster=roster, commit_index=0, applied_index=0, last_index=0)
    return SimpleNamespace(
        config=RaftConfig(),
        leadership=None,
        leader=None,
        term=0,
        quorum_losses=0,
        role=None,
        log=log,
        rejections=Rejections(log),
        appends=SimpleNamespace(has_clients=True),
        has_committed=False,
        is_disk_full=False,
        wrong_clocks={},
        has_timed_out=has_timed_out,
    )


class SealingReplica:
    """A fake replica whose next seal is due a fixed time after each seal."""

    def __init__(self):
        self.applied_index = 0
        self.halt_reason = None
        self.load = Load(0, 0, 0)
        self.transactions_answered = 0
        self.raft = fake_raft(has_timed_out=lambda _now_us: self.has_timed_out)
        self.has_timed_out = False
        self.seal_us = NEVER_US
        self.pumps = self.seals = self.committed = 0
        self._now_us = 0

    def set_disk_status(self, shortage):
        """Ignore the disk status."""

    def wake_us(self):
        """Report that only seals are ever due."""
        return self.seal_us

    def advance(self, now_us, _wall_us):
        """Ignore the clock."""

    def tick(self, now_us, _wall_us):
        """Ignore the tick."""
        self._now_us = now_us

    def pump(self):
        """Seal if a seal is due, schedule the next seal, and apply committed blocks."""
        self.pumps += 1
        self.applied_index += self.committed
        self.committed = 0
        if self.seal_us == NEVER_US or self._now_us >= self.seal_us:
            self.seals += 1
            self.seal_us = self._now_us + GATHER_US + 7 * self.seals
        return NOTHING


def member_loop(replica, admission=None):
    """Return a loop that drives a fake replica."""
    return MemberLoop(
        replica=replica,
        chain=None,
        admission=admission or Admission(wait_us=1_000_000),
        probe_space=lambda _was_full: Room(1, None),
        on_applied=lambda _: None,
        on_members=lambda: None,
        on_repaired=lambda: None,
        on_failure=lambda _: None,
        wall_us=lambda: 0,
    )


@asynccontextmanager
async def running(replica):
    """Run a loop that drives a fake replica until the end of the test."""
    loop = member_loop(replica)
    loop.start(lambda _member, _lane, _message: True)
    await loop._disk_space.close()  # its results would wake the loop too
    for _ in range(TURNS):
        await asyncio.sleep(0)
    yield loop
    loop.stop()
    await loop.close()
