"""Long-lived readers: the slots of killed readers are cleared, and live readers are reported."""

import signal
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest

from bitnexus.node.runtime.monitors.reader_alarms import ReaderAlarms
from bitnexus.storage.lmdb.environment import Environment, Layout, create_environment
from bitnexus.storage.lmdb.readers import LONG_S, LongReader, Reader, ReaderWatch, parse_readers

LAYOUT = Layout("test", 1, ("values",))
VALUE_BYTES = 64 << 10
WRITES = 400
FEW_BYTES = 12 << 20
"""The file's maximum size while pages are reused, given 64 writes between two checks."""
MANY_BYTES = 20 << 20
"""The file's minimum size after 400 writes if pages are not reused."""
READ_AND_WAIT = """
import sys, lmdb
transaction = lmdb.open(sys.argv[1], max_dbs=2, readonly=True, map_size=1 << 28).begin()
print("reads", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def environment(tmp_path):
    """An environment in which one value is overwritten repeatedly."""
    create_environment(tmp_path / "store", LAYOUT, map_bytes=1 << 28, fill=fill_nothing)
    with closing(Environment(tmp_path / "store", LAYOUT, readonly=False, reserve_bytes=0)) as made:
        yield made


def fill_nothing(txn, databases):
    """Leave the store empty."""


@contextmanager
def reading_process(environment):
    """Yield a process that holds a read transaction until its input ends or it is killed."""
    with subprocess.Popen(
        [sys.executable, "-c", READ_AND_WAIT, str(environment.path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout.readline() == "reads\n"
        yield process


def write(environment, value):
    environment.write(
        lambda txn: txn.put(b"key", value, db=environment.databases["values"]),
        needed_bytes=len(value),
        may_use_reserve=True,
    )


def write_many(environment):
    """Overwrite one value 400 times, and return the size of the file."""
    for number in range(WRITES):
        write(environment, number.to_bytes(4, "big") * (VALUE_BYTES // 4))
    return (environment.path / "data.mdb").stat().st_size


def test_a_reader_that_was_killed_does_not_make_the_file_grow(environment):
    """The writer clears the slot that the reader left behind."""
    with reading_process(environment) as process:
        process.send_signal(signal.SIGKILL)
        process.wait()
    assert write_many(environment) < FEW_BYTES
    assert [] == environment.old_readers()


def test_live_reader_is_reported_until_it_ends(environment):
    """The alarm states the process, directory and duration. Growth stops when the reader ends."""
    alarms = ReaderAlarms(environment)
    with reading_process(environment) as process:
        grown = write_many(environment)
        assert grown > MANY_BYTES
        alarms.look(100.0)
        alarms.look(99.9 + LONG_S)
        assert 0 == len(alarms.alarms)
        alarms.look(100.0 + LONG_S)
        assert 1 == len(alarms.alarms)
        beginning = (
            f"process {process.pid} has kept a read transaction on {environment.path} open for 15 s"
        )
        assert alarms.alarms[0].text.startswith(beginning)
    alarms.look(101.0 + LONG_S)
    assert () == alarms.alarms
    assert write_many(environment) <= grown + (1 << 20)


def test_reader_of_the_newest_commit_is_not_reported(environment):
    """Such a reader pins no old pages, so its time counts only from the next write."""
    watch = ReaderWatch(environment)
    with reading_process(environment) as process:
        assert [] == watch.look(0.0)
        assert [] == watch.look(2 * LONG_S)
        write(environment, b"newer")
        assert [] == watch.look(3 * LONG_S)
        assert [LongReader(environment.path, process.pid, LONG_S)] == watch.look(4 * LONG_S)


def test_short_lived_readers_are_not_reported(environment):
    """Each reader has a different snapshot, so none is long-lived."""
    watch = ReaderWatch(environment)
    for look in range(20):
        with environment._lmdb.begin():
            write(environment, bytes([look]))
            assert 1 == len(environment.old_readers())
            assert [] == watch.look(5.0 * look)


def test_the_table_of_readers_is_read_as_lmdb_prints_it():
    """Idle slots have no transaction id, and an empty table is a line of text."""
    table = "    pid     thread     txnid\n   12 7f00a 5\n   13 7f00b -\n"
    assert [Reader(12, "7f00a", 5)] == parse_readers(table.splitlines())
    assert [] == parse_readers(["(no active readers)"])
