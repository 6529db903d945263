"""A chain on disk for tests: fixtures, and functions that edit it without the store."""

from contextlib import closing

import lmdb
import pytest

from bitnexus.consensus.ready import HardState
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.lmdb.pages import PageFile
from tests.storage.builders import RESERVE_BYTES, Author

MIB = 1 << 20


@pytest.fixture
def path(tmp_path):
    return tmp_path / "chain"


@pytest.fixture
def author():
    return Author()


@pytest.fixture
def stored(path, author):
    """A closed chain of genesis and seven blocks, in terms 1 and 2."""
    blocks = [*author.blocks(4, term=1), *author.blocks(3, term=2)]
    store = open_store(path, genesis=author.genesis)
    store.save(hard_state=HardState(2, None, 5), truncate_from=None, blocks=blocks)
    store.close()
    return [author.genesis, *blocks]


@pytest.fixture
def opened():
    """A function that opens stores, which are closed after the test."""
    stores = []

    def opener(path):
        stores.append(open_store(path))
        return stores[-1]

    yield opener
    for store in stores:
        store.close()


def open_store(path, *, genesis=None, map_bytes=MIB, reserve_bytes=RESERVE_BYTES, readonly=False):
    """Open a store without a disk reserve."""
    return ChainStore.open(
        path, genesis=genesis, map_bytes=map_bytes, reserve_bytes=reserve_bytes, readonly=readonly
    )


def append(store, *blocks):
    """Save blocks and nothing else."""
    store.save(hard_state=None, truncate_from=None, blocks=blocks)


def edit(path, name, key, change):
    """Change one value directly in LMDB, or delete it if `change` returns None."""
    environment = lmdb.open(str(path), max_dbs=8, map_size=0, create=False)
    database = environment.open_db(name.encode(), create=False)
    with environment.begin(write=True) as transaction:
        value = transaction.get(key, db=database)
        changed = change(value)
        if changed is None:
            transaction.delete(key, db=database)
        else:
            assert changed != value
            transaction.put(key, changed, db=database)
    environment.close()


def damage_headers(path, indexes):
    """Flip a bit in every copy of these headers in the file, including stale copies."""
    with closing(open_store(path)) as chain:
        headers = [chain.header(index).header_bytes for index in indexes]
    file = path / "data.mdb"
    raw = file.read_bytes()
    for header in headers:
        assert header in raw
        raw = raw.replace(header, flip(40)(header))
    file.write_bytes(raw)


def rows_of(path):
    """Return everything that is stored, by sub-database."""
    with lmdb.open(str(path), max_dbs=8, map_size=0, create=False) as environment:
        rows = {}
        for name in environment.dbs():
            database = environment.open_db(name, create=False)
            with environment.begin() as transaction, transaction.cursor(database) as cursor:
                rows[name] = list(cursor)
    return rows


def key_of(index):
    """Return the key of a block."""
    return index.to_bytes(8, "big")


def flip(offset):
    """Return a change of one bit of the byte at `offset`."""

    def change(value):
        changed = bytearray(value)
        changed[offset] ^= 4
        return bytes(changed)

    return change


def drop(_value):
    """Delete the row."""


def damage_page(path, page, offsets):
    """Flip a bit in some bytes of a page."""
    file = path / "data.mdb"
    raw = bytearray(file.read_bytes())
    for offset in offsets:
        raw[page * 4096 + offset] ^= 0x10
    file.write_bytes(raw)


def set_lock_id(path, change):
    """Change the id of the last write in an open store's lock file.

    Closing that file also releases this process's locks on it.
    """
    last = PageFile(path).newest_meta().transaction
    with (path / "lock.mdb").open("r+b") as file:
        file.seek(file.read(64).index(last.to_bytes(8, "little"), 8))
        file.write(change(last).to_bytes(8, "little"))
