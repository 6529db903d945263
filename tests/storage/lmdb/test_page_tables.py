"""Remapping frees the page tables of a large file, and never disturbs a transaction."""

import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from bitnexus.storage.lmdb import environment as module
from bitnexus.storage.lmdb.environment import MIB, Environment, Layout, create_environment

LAYOUT = Layout("test", 1, ("rows",), remap_from_bytes=8 * MIB)


def opened(path, *, readonly=False):
    return closing(Environment(path, LAYOUT, readonly=readonly, reserve_bytes=0))


def put(environment, key, value=b"1", meanwhile=lambda: None):
    def work(txn):
        txn.put(key, value, db=environment.databases["rows"])
        return meanwhile()

    return environment.write(work, needed_bytes=0, may_use_reserve=True)


def get(environment, key):
    return environment.read(lambda txn: txn.get(key, db=environment.databases["rows"]))


def mapped_mib(path):
    pattern = rf"(?s){re.escape(str(path))}/data\.mdb.*?Rss: +(\d+)"
    return int(re.search(pattern, Path("/proc/self/smaps").read_text())[1]) / 1024


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "REMAP_INTERVAL_S", 0)
    create_environment(tmp_path / "store", LAYOUT, map_bytes=64 * MIB, fill=lambda *_: None)
    with opened(tmp_path / "store") as environment:
        put(environment, b"large", bytes(32 * MIB))
        put(environment, b"small")
    return tmp_path / "store"


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(("use", "readonly"), [(put, False), (get, False), (get, True)])
def test_next_transaction_unmaps_the_pages_that_were_read(path, use, readonly):
    with opened(path, readonly=readonly) as environment:
        get(environment, b"large")
        assert mapped_mib(path) >= 32
        use(environment, b"small")
        assert mapped_mib(path) < 8
        assert 64 * MIB == environment.map_bytes


def test_read_during_a_write_neither_waits_nor_remaps(path):
    with opened(path) as environment, ThreadPoolExecutor() as pool:

        def read():
            return pool.submit(get, environment, b"small").result(timeout=60)

        assert b"1" == put(environment, b"small", b"2", read)
        assert b"2" == read()


def test_concurrent_reads_and_writes_succeed_although_each_remaps(path):
    with opened(path) as environment, ThreadPoolExecutor() as pool:
        writes = pool.submit(lambda: [put(environment, b"%d" % one) for one in range(300)])
        while not writes.done():
            assert b"1" == get(environment, b"small")
        writes.result()
        assert {b"1"} == {get(environment, b"%d" % one) for one in range(300)}
