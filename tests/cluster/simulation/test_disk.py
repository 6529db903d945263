"""The simulated disk fails in the same ways as the production stores."""

from random import Random

import pytest

from bitnexus.cluster.simulation.disk import Disk, DiskFullness
from bitnexus.cluster.simulation.events import EventQueue
from bitnexus.cluster.simulation.world import genesis_of, keys_of
from bitnexus.consensus.block import Sealer, encode_transaction, tip_after
from bitnexus.consensus.ready import HardState, Save
from bitnexus.storage.errors import DamagedBlockError, NoSpaceError

WALL_US = 1_700_000_000_000_000


class DiskFixture:
    """A simulated disk with its event queue, and the saves that it completed or refused."""

    def __init__(self):
        self.genesis = genesis_of(3)
        self.queue = EventQueue()
        self.durable = []
        self.refused = []
        self.disk = Disk(
            self.genesis,
            name="node1",
            queue=self.queue,
            random=Random(1),
            on_durable=self.durable.append,
            on_refused=lambda _, error: self.refused.append(error),
        )

    def block(self):
        """Returns a block with one transaction that follows the genesis block."""
        sealer = Sealer(keys_of(3)[0], self.genesis.hash, Random(2))
        raw = encode_transaction(
            transaction_id=bytes(16), user_id="ada", kind="note", payload={"amount": 7}
        )
        tip = tip_after(None, self.genesis)
        return sealer.seal(tip, term=1, transactions=(raw,), wall_us=WALL_US)

    def save(self, *blocks):
        """Starts a save and advances the clock until it ends."""
        self.disk.begin(Save(HardState(term=1), None, blocks))
        self.queue.run_until(self.queue.now_us + 1_000)


@pytest.fixture
def stage():
    return DiskFixture()


@pytest.mark.parametrize(
    ("room", "takes_block", "takes_state", "takes_index"),
    [
        (DiskFullness.PLENTY, True, True, True),
        (DiskFullness.NONE_FOR_MORE, True, True, True),
        (DiskFullness.NONE_FOR_BLOCKS, False, True, True),
        (DiskFullness.NONE_FOR_INDEX, False, True, False),
        (DiskFullness.NONE, False, False, False),
    ],
)
def test_a_full_disk_refuses_by_stages(stage, room, *, takes_block, takes_state, takes_index):
    """A filling disk refuses blocks first, then index writes, and the term and vote last."""
    stage.disk.room = room
    stage.save()
    assert takes_state == bool(stage.durable)
    stage.save(stage.block())
    assert takes_block == (stage.disk.chain.last_index == 1)
    assert 2 - takes_state - takes_block == len(stage.refused)
    assert all(isinstance(error, NoSpaceError) for error in stage.refused)
    try:
        stage.disk.index.apply([stage.block()])
    except NoSpaceError:
        assert not takes_index
    assert int(takes_index) == stage.disk.index.applied_index


def test_healed_disk_refuses_the_pending_save_and_accepts_the_next(stage):
    stage.disk.room = DiskFullness.NONE
    stage.disk.begin(Save(HardState(term=1), None, ()))
    stage.disk.heal()
    assert 1 == len(stage.refused)
    stage.save(stage.block())
    assert 1 == stage.disk.chain.last_index


def test_a_damaged_block_is_found_by_its_verification(stage):
    """Every kind of read raises an error until the block is repaired."""
    block = stage.block()
    stage.save(block)
    stage.disk.chain.damaged.add(1)
    with pytest.raises(DamagedBlockError, match="block 1"):
        stage.disk.chain.block(1)
    with pytest.raises(DamagedBlockError, match="block 1"):
        stage.disk.chain.blocks(0, max_blocks=2, max_bytes=1 << 20)
    assert stage.genesis is stage.disk.chain.block(0)
    stage.disk.repair([1])
    assert block is stage.disk.chain.block(1)
