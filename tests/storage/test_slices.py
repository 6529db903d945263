"""`Environment.read_slice` returns what LMDB stores, and never raises for a damaged file."""

from contextlib import closing
from random import Random

import pytest

from bitnexus.storage.lmdb.environment import MIB, Environment, Layout, create_environment

LAYOUT = Layout("test", 1, ("empty", "rows"))


@pytest.fixture
def environment(tmp_path):
    create_environment(tmp_path / "store", LAYOUT, map_bytes=MIB, fill=lambda _txn, _dbs: None)
    with closing(Environment(tmp_path / "store", LAYOUT, readonly=False, reserve_bytes=0)) as one:
        yield one


def write(environment, rows):
    def work(txn):
        for key, value in rows.items():
            txn.put(key, value, db=environment.databases["rows"])

    environment.write(work, needed_bytes=0, may_use_reserve=True)


def make_rows(random, count):
    sizes = [1, 30, 1_500, 2_100, 9_000]
    keys = (random.randrange(count).to_bytes(8) + bytes(200) for _ in range(count))
    return {key: random.randbytes(random.choice(sizes)) for key in keys}


def test_slices_equal_those_of_the_newest_commit_at_every_depth_of_the_tree(environment):
    random, rows = Random(1), {}
    for count in (1, 5, 100, 1_500):
        new = make_rows(random, count)
        write(environment, new)
        rows |= new
        for key, value in rows.items():
            start, end = sorted(random.choices(range(len(value) + 9), k=2))
            assert environment.read_slice("rows", key, start, end) == value[start:end]
            assert environment.read_slice("rows", key + b"x", 0, 9) == b""
    for database in ("rows", "empty", "missing"):
        assert environment.read_slice(database, b"\0", 0, 9) == b""
    environment.close()
    assert environment.read_slice("rows", key, 0, 9) == b""


def test_damage_yields_wrong_bytes_but_no_exception(environment):
    random = Random(2)
    rows = make_rows(random, 60)
    write(environment, rows)
    file, wrong = environment.path / "data.mdb", 0
    with file.open("r+b", buffering=0) as damaged:
        intact = damaged.read()
        for _ in range(200):
            for page in random.sample(range(len(intact) // 4096), 8):
                damaged.seek(page * 4096 + random.choice([8, 16, random.randrange(4000)]))
                damaged.write(random.randbytes(random.choice([2, 90])))
            wrong += sum(environment.read_slice("rows", key, 0, MIB) != rows[key] for key in rows)
            damaged.seek(0)
            damaged.write(intact)
    assert wrong > 500
