"""A writer detects damage to its lock file, and mistakes no ordinary use for damage."""

import threading
from contextlib import closing

import pytest

from bitnexus.storage.errors import DamagedStoreError, NoSpaceError
from bitnexus.storage.lmdb.environment import MIB, Environment, Layout, create_environment
from tests.storage.builders import start_python
from tests.storage.chain_folder import set_lock_id

LAYOUT = Layout("test", 1, ("rows",))
OPENER = """
import pathlib, sys
from bitnexus.storage.lmdb.environment import Environment, Layout
layout = Layout("test", 1, ("rows",))
for readonly in (False, True):
    Environment(pathlib.Path(sys.argv[1]), layout, readonly=readonly, reserve_bytes=0).close()
"""


def open_environment(path):
    return closing(Environment(path, LAYOUT, readonly=False, reserve_bytes=0))


def put(environment, value, needed_bytes=0):
    def work(txn):
        txn.put(b"key", value, db=environment.databases["rows"])

    environment.write(work, needed_bytes=needed_bytes, may_use_reserve=False)


def get(environment):
    return environment.read(lambda txn: txn.get(b"key", db=environment.databases["rows"]))


@pytest.fixture
def path(tmp_path):
    create_environment(tmp_path / "store", LAYOUT, map_bytes=MIB, fill=lambda *_: None)
    with open_environment(tmp_path / "store") as environment:
        put(environment, b"older")
        put(environment, b"last")
    return tmp_path / "store"


@pytest.mark.parametrize("step", [-4, -1, 1, 2, 1 << 40])
@pytest.mark.parametrize("is_first_write", [True, False])
def test_a_wrong_id_in_the_lock_file_fails_each_read_and_write(path, step, is_first_write):
    with open_environment(path) as environment:
        if not is_first_write:
            put(environment, b"last")
        set_lock_id(path, lambda last: last + step)
        with pytest.raises(DamagedStoreError, match=r"lock\.mdb"):
            put(environment, b"lost")
        with pytest.raises(DamagedStoreError, match=r"lock\.mdb"):
            get(environment)
    with open_environment(path) as environment:
        assert get(environment) == b"last"


def test_ordinary_use_is_not_damage(path):
    def abort(txn):
        txn.put(b"aborted", b"")
        raise KeyError

    def open_elsewhere(_environment):
        with start_python(OPENER, path) as process:
            assert process.wait() == 0

    def fill_disk(environment):
        with pytest.raises(NoSpaceError):
            put(environment, b"refused", needed_bytes=1 << 60)

    def write_nothing(environment):
        environment.write(lambda _txn: None, needed_bytes=0, may_use_reserve=False)
        with pytest.raises(KeyError):
            environment.write(abort, needed_bytes=0, may_use_reserve=False)

    def grow_map(environment):
        put(environment, bytes(3 * MIB))

    with open_environment(path) as environment:
        for use in (write_nothing, fill_disk, grow_map, open_elsewhere):
            use(environment)
            environment.check_file()
            put(environment, use.__name__.encode())
            assert get(environment) == use.__name__.encode()


def test_a_read_between_a_commit_and_the_end_of_its_write_is_not_damage(path, monkeypatch):
    found = []

    def read():
        environment.check_file()
        found.append(get(environment))

    def read_then_note(**options):
        reader = threading.Thread(target=read)
        reader.start()
        reader.join()
        note_commit(**options)

    with open_environment(path) as environment:
        note_commit = environment._note_commit
        monkeypatch.setattr(environment, "_note_commit", read_then_note)
        put(environment, b"new")
    assert found == [b"new"]
