"""Reads by booking date equal the reference model, whatever happens to a node's date index."""

import asyncio
import shutil
import signal
from contextlib import closing
from random import Random
from unittest.mock import ANY, patch

import lmdb
import msgspec
import pytest
import pytest_asyncio

from bitnexus import DeclinedError
from bitnexus.cluster.offline.force_recovery import plan_recovery, recover
from bitnexus.node.books import date_reads
from bitnexus.node.books.account_tree import AccountTree, TreeQuery
from bitnexus.node.books.group_sums import Period
from bitnexus.node.books.transfer_filter import TransferFilter
from bitnexus.node.index import date_handle
from bitnexus.node.index.date_process import DATES_DIRECTORY
from bitnexus.node.keys.identity import load_identity
from bitnexus.node.runtime.node import Node
from bitnexus.node.testing.node import MemoryNode
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.dates.index import MAX_CORRECTIONS
from bitnexus.storage.index.recent import Place
from tests.node.books.dated_history import (
    DAYS,
    NAMES,
    check_reads,
    check_statuses,
    extend,
    replay,
    wait_saved,
)
from tests.node.real_nodes import cluster_folders

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.usefixtures("always_indexed")]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def original(always_indexed, tmp_path_factory):
    base = tmp_path_factory.mktemp("dates")
    (config,) = cluster_folders(base, 1, initial_chain_format=5)
    async with Node(config) as node:
        await extend(node, Random(0), 270)
        await wait_saved(node)
    return config, shutil.copytree(config.data_dir, base / "copy")


def restore(original):
    config, copy = original
    shutil.rmtree(config.data_dir)
    shutil.copytree(copy, config.data_dir)
    return config


@pytest.fixture
def config(original):
    return restore(original)


async def check_indexed(node, chance, rebuilds=0):
    await wait_saved(node)
    with patch.object(node.books.dates, "_scan", None):
        await check_reads(node, chance, 1)
    assert rebuilds == node.metrics["date_index_rebuilds_total"]
    assert (node.applied_index, None) == (
        node.status().date_indexed_index,
        node._parts.core.dates.alarm,
    )


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.thorough)])
async def test_the_index_serves_the_first_read_after_a_restart_or_a_downgrade(config, seed):
    chance = Random(seed)
    with patch.object(date_handle, "MIN_CHAIN_BYTES", 1 << 60):  # as in version 0.4
        async with Node(config) as node:
            await extend(node, chance, 60)
    async with Node(config) as node:
        node.books.dates._scan = None
        await check_reads(node, chance)
        await extend(node, chance, 60)
        await check_reads(node, chance)


async def test_a_read_does_not_wait_for_the_next_poll(config, monkeypatch):
    monkeypatch.setattr(date_handle, "POLL_S", 10**6)
    async with Node(config) as node:
        await node.books.account("ada", day=DAYS[0])
        await node.books.account("bob", day=DAYS[0])
        polled_at, node.books.dates._scan = node._parts.core.dates.last_index, None
        await extend(node, Random(2), 30)
        assert polled_at == node._parts.core.dates.last_index
        await check_reads(node, Random(2), 1)


async def test_a_statement_searches_only_for_the_follow_ups_of_holds_and_reversed_transfers(
    config, monkeypatch
):
    monkeypatch.setattr("bitnexus.node.books.decision_sets.SET_BYTES", 5_000)
    monkeypatch.setattr(date_handle, "POLL_S", 10**6)  # the new reversals stay unsaved
    async with Node(config) as node:
        await node.books.account("ada", day=DAYS[0])
        await extend(node, Random(2), 90)
        queries, (_, bookings) = node._parts.core.queries, await replay(node)
        with patch.object(queries, "listed", wraps=queries.listed) as find:
            found = await check_statuses(node.books, "ada", node.applied_index, bookings[-1])
    assert {"posted", "reversed", "held", "captured", "voided"} == set(found.values())
    first = {"after": ANY, "limit": 1, "newest_first": False}
    searched = [one for one in find.call_args_list if one.kwargs == first]
    assert sum(status != "posted" for status in found.values()) == len(searched)


async def test_a_statement_at_a_past_block_ignores_a_later_reversal(config):
    async with Node(config) as node:
        paid = await node.transfer("ada", "bob", 1, "JPY", timeout_s=60)
        refund = await node.reverse(paid.id, timeout_s=60)
        _, bookings = await replay(node)
        # The first read adds the reversal to the date index.
        for index, status in (refund.index, "reversed"), (refund.index - 1, "posted"):
            found = await check_statuses(node.books, "ada", index, bookings[index])
            assert status == found[str(paid.id)]


async def test_a_memory_node_scans_in_steps(monkeypatch):
    monkeypatch.setattr(date_reads, "STEP_ENTRIES", 7)
    node, chance, tree = MemoryNode(), Random(3), AccountTree()
    await extend(node, chance, 150)
    books, index, scanned = node.books, node.applied_index, []

    async def find(prefix, after, limit):
        return books.names(prefix, after=after, limit=limit)

    assert 1 == (await books.accounts(NAMES, index=index, day=DAYS[2], within_s=0))[1]
    wanted = TreeQuery("", "", 9, is_flat=True, scope=None, period=Period(*DAYS[:2]), index=index)
    while not (page := await tree.page(books, wanted, find, within_s=0)).rows:
        scanned.append(page.scanned_index)
    assert scanned[0] < scanned[1] < page.scanned_index == index
    await extend(node, chance, 60)
    await check_reads(node, chance, 6)


async def test_the_listed_declines_equal_those_of_the_scan(config):
    async def declines(node, accounts, limit):
        found, before = [], Place(node.applied_index + 1, 0)
        while before:
            page, before = await node.books.transfers.latest(
                before,
                TransferFilter(),
                limit=limit,
                scope=None,
                is_declined=True,
                accounts=accounts,
            )
            found += map(msgspec.json.decode, page)
        return found

    async with Node(config) as node:
        for count in (*[1] * 30, 2, 12):
            postings = [("ada", -count, "JPY"), *((f"x{n}", 1, "JPY") for n in range(count))]
            with pytest.raises(DeclinedError):
                await node.transfer(postings=postings, timeout_s=60)
        for accounts, limit in ([], 100), (["ada"], 7), (["bob"], 100), (["x1", "x9"], 1):
            with patch.object(node._parts.core.queries, "scan", None):
                listed = await declines(node, accounts, limit)
            with patch.object(node.books.dates, "_indexer", None):
                assert await declines(node, accounts, 100) == listed != []


def delete_account(path):
    with (
        lmdb.open(str(path), max_dbs=3, lib_version=0) as store,
        store.begin(store.open_db(b"accounts"), write=True) as txn,
    ):
        assert txn.delete(b"bob")


def overwrite_pages(path):
    raw = (path / "data.mdb").read_bytes()
    (path / "data.mdb").write_bytes(raw[:8192] + Random(4).randbytes(len(raw) - 8192))


def set_format_of_0_6(path):
    with (
        lmdb.open(str(path), max_dbs=3, lib_version=0) as store,
        store.begin(store.open_db(b"meta"), write=True) as txn,
    ):
        assert txn.replace(b"format", b"dates/4")


@pytest.mark.parametrize("damage", [delete_account, overwrite_pages])
async def test_a_damaged_index_is_rebuilt_while_reads_succeed(config, damage):
    damage(config.data_dir / DATES_DIRECTORY)
    async with Node(config) as node:
        await check_reads(node, Random(5), 1)
        await check_indexed(node, Random(6), rebuilds=1)


async def test_the_index_of_another_release_is_rebuilt_without_an_error(config):
    set_format_of_0_6(config.data_dir / DATES_DIRECTORY)
    with patch.object(date_handle, "_log") as log:
        async with Node(config) as node:
            await check_reads(node, Random(5), 1)
            await check_indexed(node, Random(6), rebuilds=0)
    log.error.assert_not_called()


async def test_a_running_node_survives_the_loss_of_the_process_or_its_file(config, original):
    chance, file = Random(7), config.data_dir / DATES_DIRECTORY / "data.mdb"
    older = original[1] / DATES_DIRECTORY / "data.mdb"
    async with Node(config) as node:
        await wait_saved(node)
        for fault, rebuilds in [
            (lambda: node._parts.core.dates._child.process.kill(), 0),  # noqa: PLW0108 - the current process
            (lambda: shutil.copy(older, file.with_name("old")).replace(file), 0),
            (lambda: shutil.rmtree(file.parent), 0),
            (lambda: file.write_bytes(b""), 1),
        ]:
            process = node._parts.core.dates._child
            fault()
            await extend(node, chance, 30)
            await check_reads(node, chance, 1)
            await check_indexed(node, chance, rebuilds)
            assert process is not node._parts.core.dates._child


async def test_reads_scan_while_the_process_hangs(config, monkeypatch):
    async with Node(config) as node:
        await wait_saved(node)
        monkeypatch.setattr(date_handle, "WAIT_S", 0.01)
        monkeypatch.setattr(date_handle, "MAX_RETRY_S", 0)
        node._parts.core.dates._child.process.send_signal(signal.SIGSTOP)
        await check_reads(node, Random(8), 1)
        assert any("does not respond" in alarm for alarm in node.alarms)


@pytest.mark.parametrize("has_index", [True, False])
async def test_a_full_disk_raises_an_alarm_and_reads_succeed(config, monkeypatch, has_index):
    monkeypatch.setattr("bitnexus.node.runtime.components.RESUME_BYTES", 1 << 60)
    if not has_index:
        shutil.rmtree(config.data_dir / DATES_DIRECTORY)
    async with Node(config) as node, asyncio.timeout(120):
        await extend(node, Random(9), 30)
        while not any(alarm.startswith("DATEINDEX") and "free" in alarm for alarm in node.alarms):
            await node._parts.core.dates._progress.wait()
        await check_reads(node, Random(9), 1)
        assert has_index == (node.metrics["date_index_records_read_total"] > 0)
        assert node.ready


async def test_the_index_of_a_history_that_a_recovery_lost_is_rebuilt(config, original, tmp_path):
    chance, path = Random(10), config.data_dir / DATES_DIRECTORY

    async def pay(node, amount):
        """Both histories get the same versions, so only the block hashes differ."""
        await node.transfer(*NAMES[:2], amount, "JPY", date=DAYS[0], timeout_s=60)
        for _ in range(3):
            await node.record_transaction(user_id="ada", kind="note", payload=0, timeout_s=60)

    async with Node(config) as node:
        await pay(node, 5)
        await wait_saved(node)
    lost = shutil.copytree(path, tmp_path / "lost")
    identity = load_identity(restore(original).identity_file)
    with closing(ChainStore.open(config.chain_dir)) as chain:
        recover(chain, identity, plan_recovery(chain, identity, is_own=False))
    async with Node(config) as node:
        await node.read_barrier(timeout_s=60)
        await pay(node, 6)
        await check_indexed(node, chance)
    shutil.copytree(lost, path, dirs_exist_ok=True)
    async with Node(config) as node:
        await check_indexed(node, chance, rebuilds=1)


async def test_only_the_account_with_too_many_corrections_is_scanned(config):
    async with Node(config) as node:
        hold = await node.transfer("bob", "ada", 1000, "JPY", hold_s=86_400, timeout_s=60)
        for _ in range(MAX_CORRECTIONS):
            await node.void(hold.id, amount=1, date=DAYS[2], timeout_s=60)
        await node.increase(hold.id, amount=500, date=DAYS[1], timeout_s=60)
        await check_reads(node, Random(11))
        assert ["bob"] == list(node.books.dates._orders._orders)
