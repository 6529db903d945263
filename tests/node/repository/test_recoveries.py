"""A backup run carries a recovery through the repository, if its chain continues the repository."""

from functools import reduce

import pytest

from bitnexus.consensus.block import tip_after
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.node.repository.errors import OtherChainError
from bitnexus.node.repository.process import main
from bitnexus.node.repository.recoveries import evidence_name
from bitnexus.node.repository.repository import open_repository
from tests.node.archive_stage import make_folder
from tests.node.cli_stage import run
from tests.node.repository.stage import contents


@pytest.fixture
def old(node_at):
    return node_at(30)


@pytest.fixture
def recovered(old, society, tmp_path):
    """A node that was recovered from the first 30 blocks of `old`."""
    del society.blocks[30:]
    society.tip = reduce(tip_after, society.blocks, None)
    society.change(ChangeKind.RECOVER, 1)
    return make_folder(tmp_path / "recovered", society.blocks, committed=30, number=1)


def backup_run(node, location, through=30):
    main(node / "chain", location, through, may_write=True)


def test_old_node_saves_the_valid_recovery_among_garbage(s3, old, recovered, society):
    backup_run(old, s3.location, through=29)
    backup_run(recovered, s3.location)
    open_repository(s3.location).objects.create(evidence_name(bytes(32)), b"garbage")
    with pytest.raises(OtherChainError):
        backup_run(old, s3.location)
    assert [old / evidence_name(society.tip.hash)] == list(old.glob("recoveries/*"))
    backup_run(recovered, s3.location)
    assert [] == list(recovered.glob("recoveries/*"))


def test_copy_that_cannot_continue_the_repository_publishes_nothing(old, recovered, tmp_path):
    location = str(tmp_path / "repository")
    backup_run(old, location)
    before = contents(location)
    with pytest.raises(OtherChainError):
        backup_run(recovered, location)
    assert before == contents(location)


def test_plan_of_a_recovery_warns_that_it_stops_the_users_of_the_repository(old, monkeypatch):
    monkeypatch.setattr("bitnexus.node.cli.recover.responding_members", lambda *_: ())
    with (old / "node.toml").open("a") as file:
        file.write('backup_repository = "backups"\n')
    plan = run("node", "recover", "--unsafe", "--data-dir", old).stdout
    assert f"old members that back up to {old}/backups will stop" in plan
