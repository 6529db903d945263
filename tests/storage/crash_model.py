"""Checks the stores after a crash against the state that was reported as durable."""

from contextlib import closing

from bitnexus.node.index.batches import apply_through
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.index.recent import Place, ids_of
from bitnexus.storage.index.store import IndexStore
from tests.storage.builders import RESERVE_BYTES
from tests.storage.crash_workload import GENESIS, STATES, State

NOTHING = -1
EVERY_ID = [
    wanted
    for block in {block.hash: block for state in STATES for block in state.blocks}.values()
    for wanted in ids_of(block)
]


class Durability:
    """The progress that the crash workload has reported as durable."""

    def __init__(self):
        self.step = NOTHING
        self.applied = NOTHING

    def take(self, line):
        """Record one line of the workload's output."""
        word, number = line.split()
        if word == "step":
            assert int(number) >= self.step, "a durable step is not done again"
            self.step = int(number)
        else:
            assert word == "applied"
            self.applied = int(number)

    @classmethod
    def of(cls, lines):
        durable = cls()
        for line in lines:
            durable.take(line)
        return durable


def check(folder, durable):
    """Assert that the stores hold the durable state or the next state, and are usable."""
    chain_dir, index_dir = folder / "chain", folder / "index"
    if not chain_dir.exists():
        assert (NOTHING, NOTHING) == (durable.step, durable.applied), "the chain is gone"
        return
    with closing(ChainStore.open(chain_dir, genesis=GENESIS, reserve_bytes=RESERVE_BYTES)) as chain:
        check_chain(chain, durable.step)
        if not index_dir.exists():
            assert durable.applied == NOTHING, "the index is gone"
            return
        cluster_id = chain.cluster_id
        with closing(
            IndexStore.open(index_dir, cluster_id=cluster_id, reserve_bytes=RESERVE_BYTES)
        ) as index:
            assert index.applied_index >= durable.applied, "the index fell behind its report"
            check_index(chain, index)
            apply_through(chain, index, chain.hard_state.commit_index, report=lambda *_: None)
            check_index(chain, index)


def check_chain(chain, step):
    """Assert that the chain is in the state after the last durable step or the next step."""
    blocks = chain.blocks(0, max_blocks=1_000, max_bytes=1 << 30)
    state = State(chain.hard_state, tuple(block.hash for block in blocks), tuple(blocks))
    allowed = STATES[max(0, step) : step + 2]
    assert state in allowed, f"after step {step}: {chain.hard_state}, {len(blocks)} blocks"
    assert blocks[-1].hash == chain.tip(chain.last_index).hash
    assert [] == [start for start in chain.term_starts() if blocks[start[0]].term != start[1]]


def check_index(chain, index):
    """Assert that the index has exactly the ids through its applied index, a committed one."""
    applied = index.applied_index
    assert applied <= chain.hard_state.commit_index, "only committed blocks are indexed"
    blocks = chain.blocks(0, max_blocks=applied + 1, max_bytes=1 << 30) if applied >= 0 else []
    if blocks:
        assert blocks[-1].hash == index.applied_hash
    places = {
        wanted: Place(block.index, position)
        for block in blocks
        for position, wanted in enumerate(ids_of(block))
    }
    assert [places.get(wanted) for wanted in EVERY_ID] == index.places(EVERY_ID)
    users = index.history("alice", after=None, limit=1_000, newest_first=False)
    assert sorted(place for place in places.values() if place.index) == [
        place for place in users if place.index
    ]
