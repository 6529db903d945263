"""Older stores are migrated in atomic steps, even if the process is killed."""

import os
import signal
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from hashlib import sha256

import lmdb
import msgspec
import pytest
from structlog.testing import capture_logs

import bitnexus.storage.chain.store
from bitnexus.node.config import NodeConfig
from bitnexus.node.keys.identity import create_identity
from bitnexus.node.recovery.bootstrap import open_chain
from bitnexus.storage.chain.rows import LAYOUT
from bitnexus.storage.chain.salvage import check_pages
from bitnexus.storage.chain.write_marker import WRITE_MARKER_KEY
from bitnexus.storage.errors import FormatVersionError
from bitnexus.storage.lmdb.environment import Environment, Layout, create_environment
from tests.storage.builders import ROOT, Author
from tests.storage.chain_folder import edit, open_store

COUNT = 3_000
OLD = Layout("test", 1, ("numbers",))
KILL = "KILL_IN_STEP"


def squares(txn, database):
    """Migrate version 1 to 2 by adding the square of each number."""
    with txn.cursor(database("numbers")) as cursor:
        for key, value in cursor:
            square = int.from_bytes(value, "big") ** 2
            txn.put(key, square.to_bytes(8, "big"), db=database("squares"))
    die_if_asked("1")


def no_numbers(txn, database):
    """Migrate version 2 to 3 by deleting the numbers."""
    txn.drop(database("numbers"))
    die_if_asked("2")


NEW = Layout("test", 3, ("squares",), migrations={1: squares, 2: no_numbers})


def die_if_asked(step):
    """Kill the process after a step has written everything but before it commits."""
    if os.environ.get(KILL) == step:
        os.kill(os.getpid(), signal.SIGKILL)


def fill(txn, databases):
    """Write the numbers of version 1."""
    for number in range(COUNT):
        raw = number.to_bytes(8, "big")
        txn.put(raw, raw, db=databases["numbers"])


@pytest.fixture
def old(tmp_path):
    """A store of version 1 whose map must grow during the migration."""
    path = tmp_path / "store"
    create_environment(path, OLD, map_bytes=1 << 18, fill=fill)
    return path


def open_new(path, layout=NEW):
    """Open the store for writing."""
    return Environment(path, layout, readonly=False, reserve_bytes=0)


def check_new(environment):
    """Assert that the store has the content of version 3."""
    database = environment.databases["squares"]
    stored = environment.read(lambda txn: [bytes(value) for _, value in txn.cursor(database)])
    assert [(number**2).to_bytes(8, "big") for number in range(COUNT)] == stored


def version_of(path):
    """Return the store's format marker."""
    with lmdb.open(str(path), max_dbs=4) as handle, handle.begin() as txn:
        return txn.get(b"format", db=handle.open_db(b"meta", txn=txn, create=False))


def test_an_old_store_is_brought_up_to_date_step_by_step(old):
    with closing(open_new(old)) as environment:
        check_new(environment)
        assert environment.migrated_from == 1
    with closing(open_new(old)) as environment:
        check_new(environment)
        assert environment.migrated_from is None


@pytest.mark.parametrize(("step", "version"), [("1", b"test/1"), ("2", b"test/2")])
def test_kill_during_a_migration_leaves_a_consistent_version(old, step, version):
    """Earlier steps are kept, and the next open resumes with the interrupted step."""
    code = (
        "import sys; from pathlib import Path;"
        "from tests.storage.lmdb.test_migrations import open_new; open_new(Path(sys.argv[1]))"
    )
    ended = subprocess.run(
        [sys.executable, "-c", code, str(old)],
        cwd=ROOT,
        env={**os.environ, KILL: step},
        check=False,
    )
    assert -signal.SIGKILL == ended.returncode
    assert version == version_of(old)
    with closing(open_new(old)) as environment:
        check_new(environment)


def test_store_that_cannot_be_migrated_is_left_unchanged(old):
    """The cases are a missing step, a read-only open, and a store of a newer version."""
    content = (old / "data.mdb").read_bytes()
    with pytest.raises(FormatVersionError, match="has format version 1, but this release reads 3"):
        open_new(old, replace(NEW, migrations={2: no_numbers}))
    with pytest.raises(FormatVersionError):
        Environment(old, NEW, readonly=True, reserve_bytes=0)
    with pytest.raises(FormatVersionError, match="a newer release wrote it"):
        open_new(old, replace(OLD, version=0))
    assert content == (old / "data.mdb").read_bytes()


def test_newer_chain_is_refused_before_its_rows_are_checked(tmp_path):
    """Pages are checked first, and a newer write marker may have more fields."""

    def lengthen(raw):
        value = msgspec.msgpack.encode([*msgspec.msgpack.decode(raw[32:]), "new"])
        return sha256(value).digest() + value

    author, path = Author(), tmp_path / "chain"
    with closing(open_store(path, genesis=author.genesis)) as chain:
        chain.save(hard_state=None, truncate_from=None, blocks=author.blocks(1))
    edit(path, "meta", WRITE_MARKER_KEY, lengthen)
    edit(path, "meta", b"format", lambda _: f"chain/{LAYOUT.newest_version + 1}".encode())
    with pytest.raises(FormatVersionError, match="a newer release wrote it"):
        check_pages(path, everything=False)


def test_node_logs_the_migration_of_its_chain(tmp_path, monkeypatch):
    """One log line names the directory and the version, and the blocks are unchanged."""
    author = Author()
    blocks = author.blocks(3)
    with closing(open_store(tmp_path / "chain", genesis=author.genesis)) as chain:
        chain.save(hard_state=None, truncate_from=None, blocks=blocks)
    newer = replace(LAYOUT, version=2, later_versions=(), migrations={1: lambda _txn, _open: None})
    monkeypatch.setattr(bitnexus.storage.chain.store, "LAYOUT", newer)
    create_identity(tmp_path / "identity.key")
    config = NodeConfig(data_dir=tmp_path, name="node-1", http_port=0)
    with capture_logs() as logs, closing(open_chain(config, author.genesis)) as chain:
        stored = chain.blocks(1, max_blocks=9, max_bytes=1 << 20)
        assert blocks == stored

    (line,) = [line for line in logs if line["event"] == "chain_migrated"]
    assert str(tmp_path / "chain") in map(str, line.values())
    assert b"chain/2" == version_of(tmp_path / "chain")
