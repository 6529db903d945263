"""Readers that stay open: killed ones are cleared, live ones are told, and neither is forgotten."""

import signal
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest

from bitnexus.node.runtime.reader_alarms import ReaderAlarms
from bitnexus.storage.lmdb.environment import Environment, Layout, create_environment
from bitnexus.storage.lmdb.readers import LONG_S, LongReader, Reader, ReaderWatch, parse_readers

LAYOUT = Layout("test", 1, ("values",))
VALUE_BYTES = 64 << 10
WRITES = 400
FEW_BYTES = 12 << 20
"""What the file may come to while pages are used again: 64 writes pass between two checks."""
MANY_BYTES = 20 << 20
"""What 400 writes take where they are not."""
READ_AND_WAIT = """
import sys, lmdb
transaction = lmdb.open(sys.argv[1], max_dbs=2, readonly=True, map_size=1 << 28).begin()
print("reads", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def environment(tmp_path):
    """An environment in which one value is written again and again."""
    create_environment(tmp_path / "store", LAYOUT, map_bytes=1 << 28, fill=fill_nothing)
    with closing(Environment(tmp_path / "store", LAYOUT, readonly=False, reserve_bytes=0)) as made:
        yield made


def fill_nothing(txn, databases):
    """There is nothing in it at first."""


@contextmanager
def reading_process(environment):
    """A process that has begun to read, and does so until its input ends or it is killed."""
    with subprocess.Popen(
        [sys.executable, "-c", READ_AND_WAIT, str(environment.path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout.readline() == "reads\n"
        yield process


def write(environment, value):
    """Write the value."""
    environment.write(
        lambda txn: txn.put(b"key", value, db=environment.databases["values"]),
        needed_bytes=len(value),
        may_use_reserve=True,
    )


def write_many(environment):
    """Write one value 400 times; returns the size of the file after that."""
    for number in range(WRITES):
        write(environment, number.to_bytes(4, "big") * (VALUE_BYTES // 4))
    return (environment.path / "data.mdb").stat().st_size


def test_a_reader_that_was_killed_does_not_make_the_file_grow(environment):
    """Its slot stays behind; the writer clears it while it writes on."""
    with reading_process(environment) as process:
        process.send_signal(signal.SIGKILL)
        process.wait()
    assert write_many(environment) < FEW_BYTES
    assert [] == environment.old_readers()


def test_a_live_reader_is_named_while_the_file_grows_and_no_longer(environment):
    """Its process, the folder and the time; after its end the file grows no further."""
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
        assert alarms.alarms[0].startswith(beginning)
    alarms.look(101.0 + LONG_S)
    assert () == alarms.alarms
    assert write_many(environment) <= grown + (1 << 20)


def test_a_reader_of_the_newest_commit_is_none_to_tell_of(environment):
    """It keeps no old pages in use, however long it reads; its time begins with the next write."""
    watch = ReaderWatch(environment)
    with reading_process(environment) as process:
        assert [] == watch.look(0.0)
        assert [] == watch.look(2 * LONG_S)
        write(environment, b"newer")
        assert [] == watch.look(3 * LONG_S)
        assert [LongReader(environment.path, process.pid, LONG_S)] == watch.look(4 * LONG_S)


def test_readers_that_come_and_go_are_none_to_tell_of(environment):
    """Each reads another old commit: nobody stays where he is."""
    watch = ReaderWatch(environment)
    for look in range(20):
        with environment._lmdb.begin():
            write(environment, bytes([look]))
            assert 1 == len(environment.old_readers())
            assert [] == watch.look(5.0 * look)


def test_the_table_of_readers_is_read_as_lmdb_prints_it():
    """Idle slots have no commit, and no readers are a line of words."""
    table = "    pid     thread     txnid\n   12 7f00a 5\n   13 7f00b -\n"
    assert [Reader(12, "7f00a", 5)] == parse_readers(table.splitlines())
    assert [] == parse_readers(["(no active readers)"])
