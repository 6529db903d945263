"""Flipped bytes in every kind of LMDB page, on all members but one, are repaired automatically."""

import asyncio
import shutil
from contextlib import AsyncExitStack

import lmdb
import pytest
import pytest_asyncio

from bitnexus.node.protocol.outcomes import LostChainError
from bitnexus.node.runtime.node import Node
from bitnexus.storage.chain.write_marker import WRITE_MARKER_KEY
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.lmdb.pages import BRANCH, LEAF, META_PAGE, OVERFLOW, PageFile
from tests.node.real_nodes import started_nodes
from tests.node.recovery.startup_repair.stage import (
    DEADLINE_S,
    PAYLOAD,
    quick,
    record,
    rows_of,
    written,
)
from tests.support.waiting import until

PAGE_BYTES = 4096
KINDS = (
    ("newer meta",),
    ("older meta", "free"),
    ("branch", "history"),
    ("headers",),
    ("bodies", "overflow"),
)
"""The kinds of pages to damage. Each entry is one run of the cluster."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    """Three stopped members with enough data for pages of every kind."""
    configs, indexes = written(tmp_path_factory.mktemp("cluster"), 3, 50)
    async with started_nodes(configs) as nodes:
        await nodes[0].record_transaction(user_id="ada", kind="n", payload="x" * 9_000)
        indexes += await record(nodes[0], 5)
        for node in nodes:
            await node.read_barrier(timeout_s=5)
    # A new leader seals a block when its predecessor stops. The last member, whose pages stay
    # intact, must have that block.
    configs.sort(key=lambda config: len(rows_of(config)[b"headers"]))
    for config in configs:
        shutil.copytree(config.data_dir, config.data_dir.with_name(f"{config.name}.sound"))
    return configs, indexes


@pytest.fixture
def folders(cluster):
    """The data directories as they were when the members stopped."""
    for config in cluster[0]:
        shutil.rmtree(config.data_dir)
        shutil.copytree(config.data_dir.with_name(f"{config.name}.sound"), config.data_dir)
        (config.data_dir / "chain-origin").unlink()  # the nodes must not notice the copy
    return cluster


def kind_of_leaf(pages, number):
    """Identify the sub-database of a leaf page by its first row."""
    item = next(pages.items(number), None)
    if item is None or any(one.key == WRITE_MARKER_KEY for one in pages.items(number)):
        return "marker"
    if len(item.key) == 9:
        return "history"
    if len(item.key) != 8 or item.size_bytes == 8:
        return "other"
    return "headers" if item.value[:1] == b"\x93" and len(item.value) < 500 else "bodies"


def pages_of(config, kind):
    """Return the used pages of one kind, or the free pages."""
    pages = PageFile(config.chain_dir)
    metas = sorted((0, 1), key=lambda number: pages.meta(number).transaction)
    if "meta" in kind:
        return [metas[kind == "newer meta"]]
    free = free_pages(config)
    if kind == "free":
        return sorted(free)
    flag = {"branch": BRANCH, "overflow": OVERFLOW}.get(kind, LEAF)
    found = [one for one in range(pages.count) if pages.flags(one) == flag and one not in free]
    if flag != LEAF:
        return found
    return [one for one in found if kind_of_leaf(pages, one) == kind]


def free_pages(config):
    """Return the pages in the free list, which is tree 0."""
    free = set()
    pages = PageFile(config.chain_dir)
    used = {number for number in range(pages.count) if pages.flags(number) == META_PAGE}
    with lmdb.open(str(config.chain_dir), max_dbs=8, readonly=True) as environment:
        last = environment.info()["last_pgno"]
    todo = [max((pages.meta(0), pages.meta(1)), key=lambda meta: meta.transaction).root]
    while todo:
        number = todo.pop()
        if number in used:
            continue
        used.add(number)
        todo += pages.below(number)
    return set(range(last + 1)) - used - free


def flip_pages(config, numbers):
    """Flip bits throughout the pages, including their headers."""
    file = config.chain_dir / "data.mdb"
    raw = bytearray(file.read_bytes())
    for number in numbers:
        for offset in range(0, PAGE_BYTES, 3):
            raw[number * PAGE_BYTES + offset] ^= 0x24
    file.write_bytes(raw)


async def blocks_of(node, last):
    """Return every block, waiting until each is readable."""
    blocks = []
    async with asyncio.timeout(DEADLINE_S):
        while len(blocks) <= last:
            try:
                blocks.append(await node.block(len(blocks)))
            except DamagedBlockError:
                await until(lambda: node.metrics["blocks_damaged"] == 0)
    return blocks


async def expect_repair(configs, last):
    """Check that all nodes run, agree on reads, record transactions, and end with equal rows."""
    async with AsyncExitStack() as stack:
        nodes = [Node(quick(config)) for config in configs]
        await asyncio.gather(*(stack.enter_async_context(node) for node in nodes))
        chains = await asyncio.gather(*(blocks_of(node, last) for node in nodes))
        assert chains[0] == chains[1] == chains[2]
        histories = [
            await node.history("ada", after=None, limit=100, newest_first=True) for node in nodes
        ]
        assert histories[0] == histories[1] == histories[2]
        assert 56 == len(histories[0])
        receipt = await nodes[0].record_transaction(user_id="bob", kind="note", payload=1)
        for node in nodes:
            await node.read_barrier(timeout_s=5)
            await until(lambda node=node: node.applied_index >= receipt.index)
            await until(lambda node=node: node.alarms == ())
    expect_same_rows(configs)


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("kinds", KINDS)
async def test_all_but_one_lose_pages_of_a_kind(folders, kinds):
    """Blocks are restored from the remaining pages and peers, and the durable state is kept."""
    configs, indexes = folders
    for config in configs[:2]:
        found = [pages_of(config, kind) for kind in kinds]
        assert all(found), "there are pages of every kind"
        for numbers in found:
            flip_pages(config, numbers[:: 1 + len(numbers) // 6])
    await expect_repair(configs, indexes[-1])


@pytest.mark.asyncio(loop_scope="module")
async def test_members_with_different_damage_repair_each_other(folders):
    """No member is intact, but together they have all the data."""
    configs, indexes = folders
    for config, kind in zip(configs, ("headers", "bodies", "overflow"), strict=True):
        numbers = pages_of(config, kind)
        flip_pages(config, numbers[: max(1, len(numbers) // 3)])
    await expect_repair(configs, indexes[-1])


@pytest.mark.asyncio(loop_scope="module")
async def test_node_that_lost_its_durable_state_never_votes_again(folders):
    """The node refuses to start and names the recovery commands, and the others continue."""
    configs, _ = folders
    flip_pages(configs[0], pages_of(configs[0], "marker"))
    async with started_nodes(configs[1:]) as nodes:
        words = f"its vote and its last block.*member replace {configs[0].name}"
        with pytest.raises(LostChainError, match=words):
            await Node(configs[0]).start()
        await nodes[0].record_transaction(user_id="bob", kind="note", payload=1)


@pytest.mark.asyncio(loop_scope="module")
async def test_bit_rot_on_running_members_is_never_served(folders):
    """Reads of two damaged open files are correct or refused, and the files are then repaired."""
    configs, indexes = folders
    async with started_nodes([quick(config) for config in configs]) as nodes:
        right = await blocks_of(nodes[2], indexes[-1])
        for config in configs[:2]:
            flip_payloads(config.chain_dir / "data.mdb")
        # The current pass may already be past a block that reads serve from memory.
        whole = max(node.metrics["scrub_passes_total"] for node in nodes) + 2
        for node in nodes:
            assert right == await blocks_of(node, indexes[-1])
        await until(lambda: all(node.metrics["scrub_passes_total"] >= whole for node in nodes))
        await until(lambda: all(node.alarms == () for node in nodes))
        assert nodes[0].metrics["blocks_repaired_total"] > 0
    expect_same_rows(configs)


def expect_same_rows(configs):
    """Compare the stored bytes, up to the last block that each node had when it stopped."""
    first, *others = [rows_of(config) for config in configs]
    for other in others:
        for name in (b"headers", b"bodies", b"terms", b"history"):
            left, right = dict(first[name]), dict(other[name])
            fewer = min(left, right, key=len)
            assert {key: left.get(key) for key in fewer} == {key: right.get(key) for key in fewer}


def flip_payloads(file):
    """Change a letter in the middle of each payload, wherever it is in the file."""
    raw, needle = file.read_bytes(), PAYLOAD.encode()
    at = raw.find(needle)
    with file.open("r+b") as opened:
        while at >= 0:
            opened.seek(at + len(needle) // 2)
            opened.write(b"M")
            at = raw.find(needle, at + len(needle))
