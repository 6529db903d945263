"""`Environment.read_slice` returns what LMDB stores, and never raises for a damaged file."""

from contextlib import closing
from itertools import islice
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


def make_rows(random, numbers):
    """Returns rows with long keys, which make the tree deep."""
    sizes = [1, 8, 1_500, 2_100, 9_000]
    return {one.to_bytes(8) + bytes(200): random.randbytes(random.choice(sizes)) for one in numbers}


def test_large_values_of_the_newest_commit_are_found_at_every_depth_of_the_tree(environment):
    random = Random(1)
    numbers = iter(random.sample(range(10_000), 2_000))
    for count in (3, 10, 100, 1_500):
        rows = make_rows(random, islice(numbers, count))
        write(environment, rows)
        for key, value in rows.items():
            start, end = sorted(random.choices(range(len(value) + 1), k=2))
            expected = value[start:end] if len(value) > 2_000 else b""
            assert environment.read_slice("rows", key, start, end) == expected
            assert environment.read_slice("rows", key + b"x", 0, 9) == b""
    for database in ("rows", "empty", "missing"):
        assert environment.read_slice(database, b"\0", 0, 9) == b""
    environment.close()
    assert environment.read_slice("rows", max(rows, key=lambda key: len(rows[key])), 0, 9) == b""


def test_damage_yields_wrong_bytes_but_no_exception(environment):
    random, wrong = Random(2), 0
    rows = {key: value for key, value in make_rows(random, range(99)).items() if len(value) > 2_000}
    write(environment, rows)
    with (environment.path / "data.mdb").open("r+b", buffering=0) as damaged:
        intact = damaged.read()
        for _ in range(200):
            for page in random.sample(range(len(intact) // 4096), 8):
                damaged.seek(page * 4096 + random.choice([8, 16, random.randrange(4000)]))
                damaged.write(random.randbytes(random.choice([2, 90])))
            environment._locate.cache_clear()
            wrong += sum(environment.read_slice("rows", key, 0, 9) != rows[key][:9] for key in rows)
            damaged.seek(0)
            damaged.write(intact)
    assert wrong > 500
