"""The index process checks bodies against the node's checksums, and hashes the other bodies."""

import asyncio
from contextlib import closing
from operator import attrgetter
from unittest.mock import Mock, patch

import msgspec
import pytest

from bitnexus.consensus.block import assemble_block, transaction_id
from bitnexus.node.index import process_handle
from bitnexus.node.index.date_messages import Advance
from bitnexus.node.index.date_process import DateServer
from bitnexus.node.index.process_handle import Indexer, IndexerFailedError
from bitnexus.storage.chain import rows
from bitnexus.storage.chain.cache import BlockCache
from bitnexus.storage.chain.rows import NUMBER, count_of, header_record, sum_of
from bitnexus.storage.dates.records import RecordStore
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.index.recent import Place
from bitnexus.storage.index.store import IndexStore
from tests.node.index.stage import chain
from tests.storage.chain_folder import author
from tests.support.in_process_cluster import running_cluster

__all__ = ["author", "chain"]


def indexer_with_blocks(*verified):
    """Return the indexer of a node that has these blocks in memory, starting with genesis."""
    indexer = Indexer(on_applied=lambda _index: None, on_failure=lambda _error: None, pause_s=0)
    indexer.block_in_memory = dict(enumerate(verified)).get
    return indexer


@pytest.mark.asyncio
async def test_body_that_differs_from_the_verified_body_is_never_indexed(tmp_path, chain, author):
    """If the checksum differs, the whole block is verified, and the damage is reported."""
    block = author.seal_for("alice", "bob")
    chain.save(hard_state=None, truncate_from=None, blocks=[block])
    rotten = block.body[:-1] + bytes([block.body[-1] ^ 1])
    chain._environment.write(
        lambda txn: txn.put(NUMBER.pack(1), rotten, db=chain._databases["bodies"]),
        needed_bytes=0,
        may_use_reserve=True,
    )
    indexer = indexer_with_blocks(author.genesis, block)
    await indexer.start(tmp_path)
    with pytest.raises(IndexerFailedError, match="transactions_root"):
        await indexer.catch_up(1)
    await indexer.close()


@pytest.mark.asyncio
async def test_body_with_a_matching_checksum_is_not_hashed(tmp_path, chain, author):
    """The header's digest and the body's checksum identify the block."""
    block = author.seal_for("alice", "bob")
    chain.save(hard_state=None, truncate_from=None, blocks=[block])
    assert block == chain.stored_block(1, body_sum=sum_of(block.body))
    indexer = indexer_with_blocks(author.genesis, block)
    await indexer.start(tmp_path)
    await indexer.catch_up(1)
    await indexer.close()
    with closing(
        IndexStore.open(tmp_path / "index", cluster_id=author.genesis.hash, readonly=True)
    ) as index:
        assert [Place(1, 1)] == index.places([transaction_id(block.transactions[1])])


def three_blocks(chain, author):
    """Save three blocks after genesis, and return them with the checksums of their bodies."""
    blocks = [author.seal_for(user) for user in ("alice", "bob", "carol")]
    chain.save(hard_state=None, truncate_from=None, blocks=blocks)
    return blocks, [sum_of(block.body, 77) for block in blocks]


def test_bodies_with_matching_checksums_are_read_together(chain, author):
    blocks, sums = three_blocks(chain, author)
    fields = attrgetter("index", "hash", "timestamp_us", "size_bytes", "transactions")
    bodies = chain.stored_bodies(1, sums)
    assert list(map(fields, blocks)) == list(map(fields, bodies))
    assert [1, 1, 1] == list(map(count_of, bodies))
    assert [] == chain.stored_bodies(1, [])
    assert [] == chain.stored_bodies(1, [*sums, sums[0]]), "the chain does not reach so far"
    assert [] == chain.stored_bodies(1, [sums[0], sums[1] ^ 1, sums[2]])


@pytest.mark.parametrize("index", [1, 2, 3])
@pytest.mark.parametrize("has_digest", [True, False])
def test_no_body_is_read_with_a_header_that_the_chain_does_not_name(
    chain, author, index, has_digest
):
    """Otherwise the index would return that header's hash and time with each row."""
    blocks, sums = three_blocks(chain, author)
    block = blocks[index - 1]
    header = msgspec.structs.replace(block.header, timestamp_us=block.timestamp_us + 1)
    record = header_record(assemble_block(header, block.signature, block.transactions))
    stored = record if has_digest else record[:-1] + bytes([record[-1] ^ 1])
    chain._environment.write(
        lambda txn: txn.put(NUMBER.pack(index), stored, db=chain._databases["headers"]),
        needed_bytes=0,
        may_use_reserve=True,
    )
    assert [] == chain.stored_bodies(1, sums)


def test_the_date_index_hashes_only_the_bodies_without_a_matching_checksum(
    tmp_path, chain, author, monkeypatch
):
    blocks, sums = three_blocks(chain, author)
    store = RecordStore(tmp_path / "dates", secret=b"secret", reserve_bytes=0)
    with closing(store.environment), patch.object(rows, "root_of_block") as root_of_block:
        server = DateServer(chain, store)
        assert 2 == server.handle(Advance(2, sums)).last_index
        assert not root_of_block.called
        chain._environment.write(
            lambda txn: txn.put(NUMBER.pack(3), blocks[0].body, db=chain._databases["bodies"]),
            needed_bytes=0,
            may_use_reserve=True,
        )
        monkeypatch.setattr(chain, "block", chain.stored_block)  # as in a process without a cache
        assert 3 == server.handle(Advance(3, sums[2:])).damage.block


def test_only_the_newest_checksums_are_kept(author, monkeypatch):
    monkeypatch.setattr(process_handle, "KEPT_SUMS", 2)
    blocks = author.blocks(3)
    indexer = indexer_with_blocks()
    indexer._child = Mock()
    indexer.request_blocks(blocks)
    assert [] == indexer.body_sums(1)
    for block, body_sum in zip(blocks[1:], indexer.body_sums(2), strict=True):
        assert rows.has_sum(block.body, body_sum)


@pytest.mark.asyncio
async def test_enough_transactions_end_the_pause_between_flushes(
    tmp_path, chain, author, monkeypatch
):
    monkeypatch.setattr(process_handle, "ENOUGH_TRANSACTIONS", 3)
    blocks, _ = three_blocks(chain, author)
    applied = asyncio.Queue()
    indexer = Indexer(on_applied=applied.put_nowait, on_failure=applied.put_nowait, pause_s=3_600)
    indexer.block_in_memory = dict(enumerate([author.genesis, *blocks])).get
    await indexer.start(tmp_path)
    await indexer.catch_up(0)
    for index in (1, 2, 3):
        indexer.request(index)
    async with asyncio.timeout(30):
        assert [-1, 0, 3] == [await applied.get() for _ in range(3)]
    await indexer.close()


@pytest.mark.asyncio
async def test_enough_transactions_do_not_end_the_pause_after_damage(
    tmp_path, chain, author, monkeypatch
):
    """Each flush would hit the same damaged block again."""
    monkeypatch.setattr(process_handle, "ENOUGH_TRANSACTIONS", 1)
    monkeypatch.setattr(process_handle, "RETRY_S", 3_600)
    blocks, _ = three_blocks(chain, author)
    chain._environment.write(
        lambda txn: txn.put(NUMBER.pack(1), b"rot", db=chain._databases["bodies"]),
        needed_bytes=0,
        may_use_reserve=True,
    )
    indexer = indexer_with_blocks(author.genesis, *blocks)
    await indexer.start(tmp_path)
    await indexer.catch_up(0)
    indexer.request(1)
    while not indexer.alarm:
        await indexer._wait_for_report()
    indexer.request(3)
    assert indexer._asked is None
    await indexer.close()


@pytest.mark.asyncio
async def test_a_node_hashes_an_evicted_block_only_if_its_body_has_changed(tmp_path):
    async with running_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes.values()
        receipt = await node.record_transaction(user_id="ada", kind="note", payload=1)
        block, chain = await node.block(receipt.index), node._parts.stores.chain
        chain._cache = BlockCache(0)
        with patch.object(rows, "check_content", side_effect=AssertionError):
            assert [block] == chain.blocks(block.index, max_blocks=1, max_bytes=0)

        parts = rows.StoredParts(block.index, header_record(block), block.body[:-1] + b"\x02")
        with (
            patch.object(chain, "_read_parts", return_value=parts),
            patch.object(chain, "on_damage"),
            pytest.raises(DamagedBlockError, match="transactions_root"),
        ):
            chain.blocks(block.index, max_blocks=1, max_bytes=0)
