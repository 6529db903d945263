"""The index process reads many blocks at once, and still stops at a damaged or forged block."""

from contextlib import closing

import pytest

from bitnexus.node.index import batches
from bitnexus.node.index.batches import BatchReader, apply_through
from bitnexus.storage.chain.rows import NUMBER, StoredBody
from bitnexus.storage.chain.store import ChainStore
from tests.node.index.stage import RecordingIndex
from tests.storage.bank import stored_chain
from tests.storage.builders import Author
from tests.storage.forger import put_forged

LAST = 30


@pytest.fixture
def blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(batches, "_READ_BLOCKS", 8)
    author = Author()
    blocks = [author.genesis, *author.blocks(LAST)]
    stored_chain(tmp_path / "chain", blocks).close()
    return blocks


@pytest.mark.parametrize("max_bytes", [1, 150, 1 << 20])
def test_reads_intact_blocks_in_batches(tmp_path, blocks, monkeypatch, max_bytes):
    monkeypatch.setattr(batches, "_READ_BYTES", max_bytes)
    with closing(ChainStore.open(tmp_path / "chain", readonly=True)) as chain:
        read = list(map(BatchReader(chain, 0, LAST).block, range(LAST + 1)))
    assert all(isinstance(one, StoredBody) for one in read)
    assert [(one.hash, one.body) for one in blocks] == [(one.hash, one.body) for one in read]


def overwrite(table, change):
    def damage(path, index):
        with closing(ChainStore.open(path, reserve_bytes=0)) as chain:
            key, database = NUMBER.pack(index), chain._databases[table]
            chain._environment.write(
                lambda txn: txn.put(key, change(txn.get(key, db=database)), db=database),
                needed_bytes=0,
                may_use_reserve=True,
            )

    return damage


DAMAGE = {
    "body": overwrite("bodies", lambda raw: raw.replace(b"alice", b"alize")),
    "truncated body": overwrite("bodies", lambda raw: raw[:-1]),
    "body that is not canonical": overwrite("bodies", lambda raw: b"\xdc\0\1" + raw[1:]),
    "signature": overwrite("headers", lambda raw: raw[:-50] + bytes(8) + raw[-42:]),
    "forged block": lambda path, index: put_forged(path, [index]),
    "forged end of a batch": lambda path, index: put_forged(path, range(index, 17)),
}


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("damaged", [10, 14, 16])
@pytest.mark.usefixtures("blocks")
def test_indexes_only_the_blocks_before_a_damaged_block(tmp_path, damage, damaged):
    DAMAGE[damage](tmp_path / "chain", damaged)
    index, reports = RecordingIndex(), []
    with closing(ChainStore.open(tmp_path / "chain", readonly=True)) as chain:
        reader = BatchReader(chain, 1, LAST)
        apply_through(reader, index, LAST, report=lambda *one: reports.append(one[:2]))
    assert [list(range(1, damaged))] == index.commits
    assert [("applied", damaged - 1), ("damaged", damaged), ("waits", damaged - 1)] == reports
