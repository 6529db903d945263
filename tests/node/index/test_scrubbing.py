"""The scrubber: which damage it finds, what it reports, and its pace."""

import asyncio

import pytest

from bitnexus.consensus.ready import HardState
from bitnexus.node.index.messages import Scrubbed
from bitnexus.node.index.process_handle import Indexer
from bitnexus.node.index.scrub_clock import LEAST_REST_S, MIN_RESTS, RESTS, ScrubClock, ScrubPace
from bitnexus.node.index.scrub_position import POSITION_FILE, ScrubPosition
from bitnexus.node.index.scrubber import Scrubber, ScrubPass
from bitnexus.storage.chain.rows import overwrite_block
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import DamagedBlockError
from tests.storage.builders import RESERVE_BYTES, Author

LAST = 9


@pytest.fixture
def author():
    """The member that seals the test's blocks."""
    return Author()


@pytest.fixture
def blocks(author):
    """Ten committed blocks in two terms, and one uncommitted block."""
    return [author.genesis, *author.blocks(5), *author.blocks(5, term=4)]


@pytest.fixture
def store(tmp_path, author, blocks):
    """A chain on disk, without a cache."""
    made = ChainStore.open(
        tmp_path / "chain", genesis=author.genesis, reserve_bytes=RESERVE_BYTES, cache_bytes=0
    )
    made.save(hard_state=HardState(4, None, LAST), truncate_from=None, blocks=blocks[1:])
    yield made
    made.close()


class Findings:
    """The scrubber's reports from one pass."""

    def __init__(self, store, max_bytes=1):
        self.blocks = []
        self.rows = []
        self.scrubber = Scrubber(
            store,
            faults=store.derived.faults,
            on_block=lambda index, _what: self.blocks.append(index),
            on_rows=self.rows.extend,
        )
        self.slices = 0
        while self.scrubber.step(max_bytes):
            self.slices += 1


def put(store, name, key, value):
    """Change or delete a row directly, bypassing the store."""
    database = store._databases[name]
    store._environment.write(
        lambda txn: (
            txn.delete(key, db=database) if value is None else txn.put(key, value, db=database)
        ),
        needed_bytes=0,
        may_use_reserve=True,
    )


@pytest.mark.parametrize("max_bytes", [1, 1_000, 1 << 20])
def test_intact_chain_is_scrubbed_up_to_its_commit_index(store, max_bytes):
    """Nothing is reported for any slice size."""
    put(store, "bodies", (LAST + 1).to_bytes(8, "big"), b"\x90")
    found = Findings(store, max_bytes)
    assert ([], []) == (found.blocks, found.rows)
    assert ScrubPass(0, LAST + 1, 1) == found.scrubber.progress


@pytest.mark.parametrize("max_bytes", [1, 1_000, 1 << 20])
def test_every_damaged_block_of_a_pass_is_reported(store, max_bytes):
    """The pass continues after a missing or wrong header or body, at any position."""
    put(store, "bodies", bytes(8), None)
    put(store, "headers", (3).to_bytes(8, "big"), b"rot")
    put(store, "headers", (4).to_bytes(8, "big"), None)
    put(store, "bodies", LAST.to_bytes(8, "big"), b"\x90")
    # Without the next two headers, block 2 cannot be distinguished from a forged block.
    assert [0, 2, 3, 4, LAST] == Findings(store, max_bytes).blocks


@pytest.mark.parametrize("index", [1, 4, LAST - 1])
def test_a_block_of_another_branch_is_found(store, author, blocks, index):
    """A lost write leaves an old but valid block, which only the next block's link reveals."""
    other = Author(seed=12, genesis=author.genesis).blocks(LAST)[index - 1]
    assert other != blocks[index]
    store._environment.write(
        lambda txn: overwrite_block(txn, store._databases, other),
        needed_bytes=0,
        may_use_reserve=True,
    )
    assert [index] == Findings(store).blocks
    assert blocks[index].hash == store.expected_hash(index)
    assert store.repair(blocks[index])
    assert [] == Findings(store).blocks


@pytest.mark.parametrize(
    ("name", "key", "value"),
    [
        ("history", b"\x01" + bytes(8), bytes(32)),
        ("history", b"\x03" + bytes(8), None),
        ("terms", (4).to_bytes(8, "big"), None),
        ("terms", (4).to_bytes(8, "big"), (5).to_bytes(8, "big")),
        ("terms", (2).to_bytes(8, "big"), (3).to_bytes(8, "big")),
        ("terms", bytes(8), None),
    ],
)
def test_wrong_derived_row_is_reported_with_its_right_value(store, name, key, value):
    """The row may be wrong, missing or superfluous, and the reported value repairs it."""
    before = store._environment.read(lambda txn: txn.get(key, db=store._databases[name]))
    put(store, name, key, value)
    (row,) = Findings(store).rows
    assert (name, key, before) == row
    store.derived.repair([row])
    assert [] == Findings(store).rows


def test_the_pace_is_kept(store, blocks):
    """The scrubber sleeps after each slice in proportion to its bytes, and pauses after a pass."""
    scrubber = Scrubber(
        store, faults=store.derived.faults, on_block=lambda *_: None, on_rows=lambda _: None
    )
    clock = ScrubClock(scrubber, ScrubPace(mb_per_s=0.001, pause_s=7))
    assert 7 == clock.wait_s(100)
    assert clock.step(lambda: 107)
    size_bytes = sum(block.size_bytes for block in blocks[: LAST + 1])
    assert pytest.approx(size_bytes / 1_000) == clock.wait_s(107)
    assert clock.step(lambda: 200), "the end of a pass is told at once"
    assert 7 == clock.wait_s(200)
    assert ScrubClock(scrubber, ScrubPace()).wait_s(0) is None
    hasty = ScrubClock(scrubber, ScrubPace(mb_per_s=1e9, pause_s=0))
    assert 0 == hasty.wait_s(0)
    hasty.step(lambda: 0)
    assert pytest.approx(LEAST_REST_S) == hasty.wait_s(0)


def test_scrubber_uses_a_small_share_of_the_time(store):
    """On a busy machine every slice takes longer, so the sleep grows at any configured rate."""
    scrubber = Scrubber(
        store, faults=store.derived.faults, on_block=lambda *_: None, on_rows=lambda _: None
    )
    clock = ScrubClock(scrubber, ScrubPace(mb_per_s=1e9, pause_s=0))
    for began_s, worked_s, rest_s in (
        (10, 0.2, 0.2 * MIN_RESTS),
        (20, 0.2, 0.2 * RESTS),
        (40, 2.0, 0.2 * RESTS),  # a single slow slice
    ):
        clock.step(iter([began_s, began_s + worked_s]).__next__)
        assert pytest.approx(rest_s) == clock.wait_s(began_s + worked_s)


@pytest.mark.parametrize(("work_days", "pass_days"), [(0.1, 5.1), (0.2, 7), (1.5, 7), (5, 20)])
def test_a_long_chain_is_scrubbed_within_a_week_in_at_most_a_quarter_of_the_time(
    store, monkeypatch, work_days, pass_days
):
    monkeypatch.setattr("bitnexus.node.index.scrubber.SLICE_BLOCKS", 1)
    scrubber = Scrubber(store, faults=store.derived.faults, on_block=None, on_rows=None)
    clock, now_s = ScrubClock(scrubber, ScrubPace(mb_per_s=2, pause_s=0)), 0
    clock._worked_s = work_days * 86_400 / (LAST + 1)
    for _ in range(LAST + 1):
        ended_s = now_s + work_days * 86_400 / (LAST + 1)
        clock.step(iter([now_s, ended_s]).__next__)
        now_s = ended_s + clock.wait_s(ended_s)
    assert LAST + 1 == scrubber.progress.checked
    assert pytest.approx(pass_days) == now_s / 86_400


@pytest.mark.asyncio
async def test_the_child_scrubs_at_its_pace(tmp_path, store, blocks):
    """The child repeats its passes over committed blocks, and reports progress and all damage."""
    damaged = []
    failures = []
    wrong = []
    heard_all = asyncio.Event()

    def hear(error):
        assert isinstance(error, DamagedBlockError)
        damaged.append(error.index)
        if wrong and indexer.scrubbed.passes > 1:
            heard_all.set()

    indexer = Indexer(
        on_applied=lambda _: None,
        on_failure=failures.append,
        on_damage=hear,
        on_rows=wrong.extend,
        pause_s=0,
    )
    store._environment.write(
        lambda txn: (
            txn.put((5).to_bytes(8, "big"), b"\x90", db=store._databases["bodies"]),
            txn.put(b"\x01" + bytes(8), bytes(32), db=store._databases["history"]),
        ),
        needed_bytes=0,
        may_use_reserve=True,
    )
    await indexer.start(tmp_path, pace=ScrubPace(mb_per_s=100, pause_s=0.01))
    async with asyncio.timeout(20):
        await heard_all.wait()
    assert ({5}, {"history"}) == (set(damaged), {row.database for row in wrong})
    assert indexer.scrubbed.checked > 9
    assert indexer.scrub_completed_s > 0
    store.derived.repair(wrong[:1])
    assert [] == store.derived.faults(None, blocks[:5])
    assert [] == failures
    await indexer.close()


def test_a_pass_continues_after_a_restart(tmp_path, store):
    def restart():
        scrubber = Scrubber(store, faults=store.derived.faults, on_block=None, on_rows=None)
        return scrubber, ScrubPosition(store, scrubber)

    for index in range(LAST + 2):
        scrubber, position = restart()
        assert Scrubbed(index, 0, 0, 0) == position.report
        scrubber.step(max_bytes=1)
        position.update(1_234.5)
    assert Scrubbed(0, 0, 0, 1234) == restart()[1].report
    for content in (b"99999 0", b"-1 0", b"\xff", b""):
        (tmp_path / POSITION_FILE).write_bytes(content)
        assert Scrubbed(0, 0, 0, 0) == restart()[1].report
