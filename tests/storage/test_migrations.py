"""Stores of older versions are brought up to date: each step whole, whatever happens in between."""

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

import bitnexus.storage.chain.store
from bitnexus.node.bootstrap import open_chain
from bitnexus.node.config import NodeConfig
from bitnexus.node.identity import create_identity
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
    """Version 1 to 2: the squares stand beside the numbers."""
    with txn.cursor(database("numbers")) as cursor:
        for key, value in cursor:
            square = int.from_bytes(value, "big") ** 2
            txn.put(key, square.to_bytes(8, "big"), db=database("squares"))
    die_if_asked("1")


def no_numbers(txn, database):
    """Version 2 to 3: the numbers are gone."""
    txn.drop(database("numbers"))
    die_if_asked("2")


NEW = Layout("test", 3, ("squares",), migrations={1: squares, 2: no_numbers})


def die_if_asked(step):
    """End as a crash does, with everything of a step written and nothing of it committed."""
    if os.environ.get(KILL) == step:
        os.kill(os.getpid(), signal.SIGKILL)


def fill(txn, databases):
    """Version 1: numbers."""
    for number in range(COUNT):
        raw = number.to_bytes(8, "big")
        txn.put(raw, raw, db=databases["numbers"])


@pytest.fixture
def old(tmp_path):
    """A store of version 1, with a map that is too small for more."""
    path = tmp_path / "store"
    create_environment(path, OLD, map_bytes=1 << 18, fill=fill)
    return path


def open_new(path, layout=NEW):
    """Open it to be written."""
    return Environment(path, layout, readonly=False, reserve_bytes=0)


def check_new(environment):
    """Everything is as version 3 has it."""
    database = environment.databases["squares"]
    stored = environment.read(lambda txn: [bytes(value) for _, value in txn.cursor(database)])
    assert [(number**2).to_bytes(8, "big") for number in range(COUNT)] == stored


def version_of(path):
    """What the store says that it is."""
    with lmdb.open(str(path), max_dbs=4) as handle, handle.begin() as txn:
        return txn.get(b"format", db=handle.open_db(b"meta", txn=txn, create=False))


def test_an_old_store_is_brought_up_to_date_step_by_step(old):
    """Over two versions, and once only."""
    with closing(open_new(old)) as environment:
        check_new(environment)
        assert environment.migrated_from == 1
    with closing(open_new(old)) as environment:
        check_new(environment)
        assert environment.migrated_from is None


@pytest.mark.parametrize(("step", "version"), [("1", b"test/1"), ("2", b"test/2")])
def test_a_kill_in_the_middle_leaves_a_whole_version(old, step, version):
    """A process that dies within a step has done the steps before it; the next goes on there."""
    code = (
        "import sys; from pathlib import Path;"
        "from tests.storage.test_migrations import open_new; open_new(Path(sys.argv[1]))"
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
    """A step is missing, it is opened to be read only, or it is of a later version."""
    content = (old / "data.mdb").read_bytes()
    with pytest.raises(FormatVersionError, match="has format version 1, but this release reads 3"):
        open_new(old, replace(NEW, migrations={2: no_numbers}))
    with pytest.raises(FormatVersionError):
        Environment(old, NEW, readonly=True, reserve_bytes=0)
    with pytest.raises(FormatVersionError, match="a newer release wrote it"):
        open_new(old, replace(OLD, version=0))
    assert content == (old / "data.mdb").read_bytes()


def test_a_newer_chain_is_refused_before_any_row_of_it_is_judged(tmp_path):
    """Pages are looked at first; what every write leaves behind may have more fields there."""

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


def test_a_node_says_that_it_has_brought_its_chain_up_to_date(tmp_path, monkeypatch, capsys):
    """One line of its log names the folder and the version; the blocks are the same."""
    author = Author()
    blocks = author.blocks(3)
    with closing(open_store(tmp_path / "chain", genesis=author.genesis)) as chain:
        chain.save(hard_state=None, truncate_from=None, blocks=blocks)
    newer = replace(LAYOUT, version=2, later_versions=(), migrations={1: lambda _txn, _open: None})
    monkeypatch.setattr(bitnexus.storage.chain.store, "LAYOUT", newer)
    create_identity(tmp_path / "identity.key")
    config = NodeConfig(data_dir=tmp_path, name="node-1", http_port=0)
    with closing(open_chain(config, author.genesis)) as chain:
        stored = chain.blocks(1, max_blocks=9, max_bytes=1 << 20)
        assert blocks == stored

    (line,) = [line for line in capsys.readouterr().out.splitlines() if "chain_migrated" in line]
    assert str(tmp_path / "chain") in line
    assert b"chain/2" == version_of(tmp_path / "chain")
