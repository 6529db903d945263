"""An attacker who can write a node's files but lacks its key cannot change or hide a row."""

import asyncio
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from zlib import crc32

import pytest

from bitnexus.consensus.block import transaction_id
from bitnexus.node.books.queries import QueryService
from bitnexus.node.index.process_handle import Indexer, IndexerFailedError
from bitnexus.node.index.stored import open_index
from bitnexus.node.keys.identity import create_identity, load_identity
from bitnexus.node.runtime.node import Node
from bitnexus.storage.errors import (
    DamagedBlockError,
    DamagedStoreError,
    IndexMismatchError,
    IndexUnusableError,
)
from bitnexus.storage.index.keyed_sums import KEY_BYTES, NO_KEY
from bitnexus.storage.index.recent import Lookup, Place, RecentIndex
from bitnexus.storage.index.row_offsets import row_offsets_of
from bitnexus.storage.index.store import IndexSecretMissingError, IndexStore, remove_index
from bitnexus.storage.sorted_runs.runs import chunk_key
from tests.node.real_nodes import cluster_folders
from tests.node.recovery.startup_repair.stage import quiet
from tests.storage.builders import Author
from tests.storage.chain_folder import append, drop, edit, key_of, open_store, rows_of

SECRET = b"only the node knows it".ljust(32)
LARGE = 300
USERS = ["ada", *["bob"] * 14] * (LARGE // 15)


class Stage:
    """A directory with a chain and its index, and a node that reads them."""

    def __init__(self, folder, author, blocks):
        self.folder = folder
        self.author = author
        self.blocks = blocks
        self.index_dir = folder / "index"
        self.ids = [transaction_id(raw) for block in blocks for raw in block.transactions]

    def open_index(self, *, readonly=True, secret=SECRET, **options):
        return IndexStore.open(
            self.index_dir,
            cluster_id=self.author.genesis.hash,
            secret=secret,
            reserve_bytes=0,
            readonly=readonly,
            **options,
        )

    @contextmanager
    def reading(self):
        with (
            closing(open_store(self.folder / "chain", readonly=True)) as chain,
            closing(self.open_index()) as index,
        ):
            lookup = Lookup(index, RecentIndex())
            yield QueryService(lookup, index, chain, recent=lambda _: None, on_fault=lambda _: None)


@pytest.fixture
def stage(tmp_path):
    author = Author()
    blocks = [author.seal_for(*USERS) for _ in range(3)]
    with closing(open_store(tmp_path / "chain", genesis=author.genesis)) as chain:
        append(chain, *blocks)
    stage = Stage(tmp_path, author, blocks)
    with closing(stage.open_index(readonly=False)) as index:
        index.apply([author.genesis, *blocks])
    return stage


def forge(block, at):
    """Change a body at an offset, using the CRC-32 polynomial to preserve the checksum."""
    polynomial = int(f"{0x104C11DB7:b}"[::-1], 2).to_bytes(5, "little")
    body = bytearray(block.body)
    for offset, change in enumerate(polynomial, at):
        body[offset] ^= change
    assert crc32(body) == crc32(block.body)
    return bytes(body)


def forge_payload(block):
    """Change the payload at the end of a block's first transaction."""
    first = block.transactions[0]
    return forge(block, block.body.index(first) + len(first) - 6)


def table_of(block, body):
    """Return the piece table of a forged body, which needs no key to compute."""
    forged = SimpleNamespace(
        index=block.index,
        transactions=block.transactions,
        body=body,
        hash=block.hash,
        timestamp_us=block.timestamp_us,
    )
    table = row_offsets_of(forged)
    return table[KEY_BYTES:]


@pytest.mark.parametrize("read", ["history", "receipt"])
def test_changed_row_of_a_block_is_not_served(stage, read):
    """This holds with the old piece table, and with a table that matches the forged body."""
    block = stage.blocks[0]
    forged = forge_payload(block)
    edit(stage.folder / "chain", "bodies", key_of(1), lambda _: forged)
    asked = partial(expect_damaged_block, stage, read)
    asked()
    edit(stage.index_dir, "stretches", key_of(1), lambda _: table_of(block, forged))
    asked()


def expect_damaged_block(stage, read):
    """Check that a read of the chain's first row reports a damaged block."""
    with stage.reading() as reads, pytest.raises(DamagedBlockError):
        asyncio.run(
            reads.history("ada", after=None, limit=3, newest_first=False)
            if read == "history"
            else reads.receipt(stage.ids[0])
        )


def expect_truth_or_damage(stage):
    """Query every id and both histories, and return how many queries reported damage."""
    places = [
        Place(block.index, at) for block in stage.blocks for at in range(len(block.transactions))
    ]
    damaged = 0
    with closing(stage.open_index()) as index:
        for wanted, place in zip(stage.ids, places, strict=True):
            try:
                assert [place] == index.places([wanted])
            except DamagedStoreError:
                damaged += 1
        for user in ("ada", "bob"):
            own = [place for place in places if USERS[place.position] == user]
            for newest_first in (False, True):
                try:
                    found = index.history(user, after=None, limit=999, newest_first=newest_first)
                    assert found == (own[::-1] if newest_first else own)
                except DamagedStoreError:
                    damaged += 1
    return damaged


@pytest.mark.parametrize("table", ["ids", "users"])
def test_deleted_chunk_hides_no_row(stage, table):
    """This includes the first and the last chunk of a run."""
    chunks = rows_of(stage.index_dir)[table.encode()]
    assert len(chunks) > 3
    saved = (stage.index_dir / "data.mdb").read_bytes()
    for key, _ in chunks:
        edit(stage.index_dir, table, key, drop)
        assert expect_truth_or_damage(stage) > 0
        (stage.index_dir / "data.mdb").write_bytes(saved)
    assert expect_truth_or_damage(stage) == 0


@pytest.mark.parametrize("table", ["ids", "users"])
def test_chunk_with_a_checksum_made_without_the_key_hides_no_row(stage, table):
    """A record is replaced, and its checksum is valid for a reader without the secret."""
    key, chunk = rows_of(stage.index_dir)[table.encode()][1]
    forged = chunk[:48] + chunk[24:48] + chunk[72:]
    with closing(stage.open_index(readonly=False)) as index:
        reader = index._ids if table == "ids" else index._users
        (run,) = index._environment.read(reader.manifest).runs
        put(index, table, {chunk_key(run.number, run.salt, forged, NO_KEY): forged})
    edit(stage.index_dir, table, key, drop)
    assert expect_truth_or_damage(stage) > 0


def rows_in(index, table):
    """Return the rows of one sub-database of an open index."""
    environment = index._environment

    def work(txn):
        with txn.cursor(environment.databases[table]) as cursor:
            return dict(cursor)

    return environment.read(work)


def put(index, table, rows):
    """Write rows directly into an open index."""
    environment = index._environment

    def work(txn):
        for key, value in rows.items():
            txn.put(key, value, db=environment.databases[table])

    environment.write(work, needed_bytes=0, may_use_reserve=True)


@pytest.mark.parametrize("table", ["ids", "users"])
def test_list_of_runs_cannot_be_rolled_back(stage, table):
    """An old list is authentic, but would hide all later rows."""
    ((_, old),) = [row for row in rows_of(stage.index_dir)[b"meta"] if row[0] == table.encode()]
    with closing(stage.open_index(readonly=False)) as index:
        index.apply([stage.author.seal_for(*USERS)])
    edit(stage.index_dir, "meta", table.encode(), lambda _: old)
    with pytest.raises(IndexUnusableError, match="list of runs"):
        stage.open_index()


def test_index_cannot_be_rolled_back_while_it_is_open(stage):
    """An old index is authentic, but lacks blocks that its reader knows to be indexed."""
    block = stage.author.seal_for("ada")
    with closing(stage.open_index(readonly=False)) as index:
        old = rows_in(index, "meta")
        index.apply([block])
        assert index.applied_index == 4
        put(index, "meta", old)
        expect_older_state(index, block)
    with closing(stage.open_index()) as index:
        assert index.applied_index == 3
        index.expect(4)
        expect_older_state(index, block)


def expect_older_state(index, block):
    """Check that every query fails."""
    with pytest.raises(DamagedStoreError, match="older state"):
        index.places([transaction_id(block.transactions[0])])
    with pytest.raises(DamagedStoreError, match="older state"):
        index.history("ada", after=None, limit=9, newest_first=True)


def test_filter_changed_after_it_was_compared_hides_no_id(stage):
    """The filter is read from a verified copy in memory."""
    with closing(stage.open_index(readonly=False)) as index:
        assert [Place(1, 0)] == index.places(stage.ids[:1])
        filters = rows_in(index, "ids-filters")
        put(index, "ids-filters", {key: bytes(len(part)) for key, part in filters.items()})
        assert [Place(1, 0)] == index.places(stage.ids[:1])
        assert None not in index.places(stage.ids)


@pytest.mark.parametrize("filter_bytes", [0, 1 << 20])
def test_check_finds_a_wrong_filter_with_a_valid_mac_at_any_budget(
    stage, monkeypatch, filter_bytes
):
    """An audit may have a smaller budget than the node that relies on it."""
    monkeypatch.setattr("bitnexus.storage.sorted_runs.filters.PART_CELLS", 300)
    sound, hidden = (stage.author.seal_for(*USERS * 3) for _ in range(2))
    with closing(stage.open_index(readonly=False, filter_bytes=filter_bytes)) as index:
        index.apply([sound])
        monkeypatch.setattr("bitnexus.storage.sorted_runs.filters.FilterBuilder.mark", lambda *_: 0)
        index.apply([hidden])
        index.check([sound])
        with pytest.raises(IndexMismatchError, match=f"id in block {hidden.index} is missing"):
            index.check([hidden])


def test_index_built_without_the_secret_is_rejected(stage):
    """Another node's index is rejected too, but a tool without a secret can open it."""
    for secret in (None, bytes(32)):
        remove_index(stage.index_dir)
        with closing(stage.open_index(readonly=False, secret=secret)) as index:
            index.apply([stage.author.genesis])
        for readonly in (True, False):
            with pytest.raises(IndexUnusableError):
                stage.open_index(readonly=readonly)


def test_no_row_is_served_without_the_secret(stage):
    """The index's extent can still be read, and its rows can be compared with the chain."""
    with closing(stage.open_index(secret=None)) as index:
        assert index.applied_index == 3
        index.check([stage.author.genesis, *stage.blocks])
        for look in (
            lambda: index.places(stage.ids),
            lambda: index.history("ada", after=None, limit=9, newest_first=True),
            lambda: index.row_offsets([1]),
        ):
            with pytest.raises(IndexSecretMissingError):
                look()
    with pytest.raises(IndexUnusableError):
        stage.open_index(secret=None, readonly=False)


def test_tools_open_an_index_with_the_key_of_its_node(stage):
    """Without the key, the tools get no rows."""
    cluster_id = stage.author.genesis.hash
    with closing(open_index(stage.folder, cluster_id=cluster_id)) as index:
        assert index.applied_index == 3
        with pytest.raises(IndexSecretMissingError):
            index.places(stage.ids)
    remove_index(stage.index_dir)
    create_identity(stage.folder / "identity.key")
    with closing(open_index(stage.folder, cluster_id=cluster_id, readonly=False)) as index:
        index.apply([stage.author.genesis])
    with closing(open_index(stage.folder, cluster_id=cluster_id)) as index:
        assert [None] == index.places([bytes(16)])


@pytest.mark.asyncio
async def test_forged_body_with_the_same_crc_is_not_indexed(stage):
    """The index process hashes a body whose checksum differs from the node's checksum."""
    remove_index(stage.index_dir)
    forged = forge_payload(stage.blocks[0])
    edit(stage.folder / "chain", "bodies", key_of(1), lambda _: forged)
    indexer = Indexer(on_applied=lambda _: None, on_failure=lambda _: None, pause_s=0)
    indexer.block_in_memory = dict(enumerate([stage.author.genesis, *stage.blocks])).get
    await indexer.start(stage.folder, secret=SECRET)
    with pytest.raises(IndexerFailedError, match="transactions_root"):
        await indexer.catch_up(3)
    await indexer.close()


@pytest.mark.asyncio
async def test_leader_finds_an_id_that_a_forged_index_hides(tmp_path):
    """The node rebuilds its index, and the secret is in no file that other users can read."""
    config = quiet(cluster_folders(tmp_path, 1)[0])
    async with Node(config) as node:
        receipt = await node.record_transaction(user_id="ada", kind="note", payload=1)
        block = await node.block(receipt.index)
        blocks = [await node.block(index) for index in range(receipt.index)]
        process = Path("/proc") / str(node._parts.stores.indexer.process_id)
        secret = load_identity(config.identity_file).index_secret
        for file in ("cmdline", "environ"):
            told = (process / file).read_bytes()
            assert secret not in told
            assert secret.hex().encode() not in told
    remove_index(config.index_dir)
    emptied = SimpleNamespace(index=block.index, hash=block.hash, transactions=(), body=b"")
    with closing(IndexStore.open(config.index_dir, cluster_id=blocks[0].hash)) as index:
        index.apply([*blocks, emptied])
    async with Node(config) as node:
        (answer,) = await node.submit([block.transactions[0]], timeout_s=5)
        assert receipt.index == answer.index
