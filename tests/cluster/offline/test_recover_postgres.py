"""`node recover` takes the newer blocks of its PostgreSQL, or refuses and changes nothing."""

import asyncio
import shutil

import psycopg
import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.offline import tail
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.node.config import dump_toml
from bitnexus.node.recovery.repository.repository import open_repository
from tests.node.archive_stage import back_up, bytes_of, chain_of, make_folder
from tests.node.cli_stage import run
from tests.storage.membership_chain import MembershipChain
from tests.storage.postgres.copies import copy_blocks

pytestmark = pytest.mark.postgres

OWN = 4
"""The last block that the node or its backup has."""


@pytest.fixture(autouse=True)
def no_member_responds(monkeypatch):
    monkeypatch.setattr("bitnexus.cluster.offline.force_recovery._responds", lambda *_: False)


@pytest.fixture
def member_chain():
    """After block OWN, a later term brings a new member and three more blocks."""
    member_chain = MembershipChain(3, records=OWN)
    member_chain.change(ChangeKind.ADD, 4, term=12)
    for _ in range(3):
        member_chain.record(term=12)
    return member_chain


@pytest.fixture(params=["own chain", "backup"])
def survivor(request, tmp_path, member_chain, database):
    folder = make_folder(tmp_path / "n2", member_chain.blocks[: OWN + 1], committed=OWN)
    options = ()
    if request.param == "backup":
        assert 0 == back_up(folder, tmp_path / "b").code
        shutil.rmtree(folder / "chain")
        options = ("--from-backup", tmp_path / "b")
    return Survivor(folder, options, database)


class Survivor:
    def __init__(self, folder, options, dsn):
        self.folder, self.options = folder, options
        self.use(dsn)
        self.before = self.chain()

    def use(self, dsn):
        settings = {"name": "n2", "http_port": 0, "postgres_dsn": dsn}
        (self.folder / "node.toml").write_text(dump_toml(settings))
        (self.folder / "node.toml").chmod(0o600)

    def chain(self):
        return chain_of(self.folder) if (self.folder / "chain").exists() else None

    def recover(self, *options):
        words = ("node", "recover", "--unsafe", "--data-dir", self.folder)
        return run(*words, *self.options, *options)

    def refusal(self):
        result = self.recover("--yes")
        assert self.before == self.chain()
        return result.code, result.stderr


def copy(dsn, blocks):
    asyncio.run(copy_blocks(dsn, blocks))


def test_newer_blocks_are_taken(survivor, member_chain, database, monkeypatch):
    monkeypatch.setattr(tail, "_SAVE_BYTES", 1_000)
    copy(database, member_chain.blocks)
    planned = survivor.recover("--json").document
    assert "adds 4 newer blocks" in survivor.recover().stdout
    assert survivor.before == survivor.chain()
    done = survivor.recover("--yes", "--json").document
    assert planned | {"done": True, "incarnation": done["incarnation"]} == done
    keys = ("postgres_blocks", "given_up", "new_term")
    assert [4, ["n1", "n3", "n4"], 13] == [done[key] for key in keys]
    assert bytes_of(member_chain.blocks) == survivor.chain()[:-1]
    assert 0 == run("verify", "--data-dir", survivor.folder, "--postgres", database).code


@pytest.mark.parametrize("copied", [0, 2, OWN + 1])
def test_database_without_newer_blocks_changes_nothing(survivor, member_chain, database, copied):
    if copied:
        copy(database, member_chain.blocks[:copied])
    assert 0 == survivor.recover("--yes", "--json").document["postgres_blocks"]
    assert bytes_of(member_chain.blocks[: OWN + 1]) == survivor.chain()[:-1]


def test_unreachable_database_stops_recovery_unless_ignored(survivor, tmp_path):
    survivor.use(f"host={tmp_path}")
    code, error = survivor.refusal()
    assert (ExitCode.POSTGRES, True) == (code, "--ignore-postgres" in error)
    result = survivor.recover("--yes", "--ignore-postgres")
    assert (0, True) == (result.code, "NOT COMPARED" in result.stdout)


def test_other_history_is_refused(survivor, member_chain, database):
    copy(database, member_chain.blocks)
    with psycopg.connect(database) as connection:
        connection.execute("UPDATE bitnexus.blocks SET hash = sha256('') WHERE index = %s", (OWN,))
    code, error = survivor.refusal()
    assert (ExitCode.POSTGRES, True) == (code, f"differs from the chain at block {OWN}" in error)


@pytest.mark.parametrize(
    "change",
    [
        "DELETE FROM bitnexus.transactions WHERE block_index = 7",
        "UPDATE bitnexus.blocks SET signature = sha512('') WHERE index = 7",
    ],
)
def test_invalid_newer_block_is_refused(survivor, member_chain, database, change):
    copy(database, member_chain.blocks)
    with psycopg.connect(database) as connection:
        connection.execute(change)
    code, error = survivor.refusal()
    assert (ExitCode.VERIFY_FAILED, True) == (code, "block 7" in error)


def test_member_that_a_newer_block_removes_is_refused(survivor, member_chain, database):
    member_chain.change(ChangeKind.REMOVE, 2, term=12)
    copy(database, member_chain.blocks)
    code, error = survivor.refusal()
    assert (ExitCode.REFUSED, True) == (code, "not a member" in error)


def test_ignoring_the_database_prints_the_size_of_the_loss(survivor, member_chain, database):
    copy(database, member_chain.blocks)
    loss = {"option": "--ignore-postgres", "blocks": 4, "transactions": 4}
    assert [loss] == survivor.recover("--ignore-postgres", "--json").document["discarded"]


@pytest.mark.parametrize(("copied", "lost"), [(6, None), (8, None), (6, 6)])
def test_the_repository_and_the_database_complete_each_other(
    survivor, member_chain, database, tmp_path, copied, lost
):
    copy(database, member_chain.blocks[: copied + 1])
    repository = open_repository(str(tmp_path / "repository"))
    for block in member_chain.blocks[: 9 if lost else 8]:
        if block.index != lost:
            repository.add([block])
    with (survivor.folder / "node.toml").open("a") as file:
        file.write(dump_toml({"backup_repository": repository.location}))
    done = survivor.recover("--yes", "--json").document
    last = 7 if (copied, lost) == (6, None) else 8
    assert last - OWN == done["repository_blocks"] + done["postgres_blocks"]
    assert bytes_of(member_chain.blocks[: last + 1]) == survivor.chain()[:-1]
