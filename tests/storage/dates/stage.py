"""Builds a date index on disk, and reads its rows."""

from contextlib import closing, contextmanager

from bitnexus.storage.dates.index import DateIndex
from bitnexus.storage.dates.records import RecordStore


@contextmanager
def opened(path, secret=b"secret"):
    store = RecordStore(path, secret=secret, reserve_bytes=0)
    with closing(store.environment):
        yield DateIndex(store)


def build(dates, blocks):
    for block in blocks[dates.last_index + 1 :]:
        dates.add(block)
        if dates.is_batch_full or block is blocks[-1]:
            dates.save()


def stored(dates):
    store = dates.store.environment
    return store.read(
        lambda txn: {
            (table, key): value
            for table, database in store.databases.items()
            for key, value in txn.cursor(database)
        }
    )
