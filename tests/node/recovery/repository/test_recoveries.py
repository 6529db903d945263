"""A backup run carries a recovery through the repository, if its chain continues the repository."""

from functools import reduce

import pytest

from bitnexus.consensus.block import tip_after
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.node.recovery.copies.backup_process import main
from bitnexus.node.recovery.repository.errors import OtherChainError, RepositoryError
from bitnexus.node.recovery.repository.recoveries import evidence_name
from bitnexus.node.recovery.repository.repository import open_repository
from bitnexus.node.system.files.recovery_marker import Marker, save_marker
from tests.node.archive_stage import make_folder
from tests.node.cli_stage import run
from tests.node.recovery.repository.stage import contents
from tests.node.recovery.repository.survivor import OWN, branch


@pytest.fixture
def old(node_at):
    return node_at(30)


@pytest.fixture
def recovered(old, member_chain, tmp_path):
    """A node that was recovered from the first 30 blocks of `old`."""
    del member_chain.blocks[30:]
    member_chain.tip = reduce(tip_after, member_chain.blocks, None)
    member_chain.change(ChangeKind.RECOVER, 1)
    return make_folder(tmp_path / "recovered", member_chain.blocks, committed=30, number=1)


def backup_run(node, location, through=30):
    main(node / "chain", location, through, may_write=True)


def test_old_node_saves_the_valid_recovery_among_garbage(s3, old, recovered, member_chain):
    backup_run(old, s3.location, through=29)
    backup_run(recovered, s3.location)
    open_repository(s3.location).objects.create(evidence_name(bytes(32)), b"garbage")
    with pytest.raises(OtherChainError):
        backup_run(old, s3.location)
    assert [old / evidence_name(member_chain.tip.hash)] == list(old.glob("recoveries/*"))
    backup_run(recovered, s3.location)
    assert [] == list(recovered.glob("recoveries/*"))


def test_damaged_evidence_is_reported_until_it_is_moved_away(recovered, member_chain, tmp_path):
    location = tmp_path / "repository"
    backup_run(recovered, str(location))
    file = location / evidence_name(member_chain.tip.hash)
    evidence = file.read_bytes()
    file.write_bytes(evidence[:-9])
    with pytest.raises(RepositoryError, match=f"{file.name} is damaged"):
        backup_run(recovered, str(location))
    file.unlink()
    backup_run(recovered, str(location))
    assert evidence == file.read_bytes()


def test_too_many_evidence_objects_are_reported_after_the_backup(old, tmp_path):
    location = tmp_path / "repository"
    backup_run(old, str(location), through=20)
    (location / "recoveries").mkdir()
    for number in range(100):
        (location / evidence_name(bytes([number]) * 32)).write_text("garbage")
    backup_run(old, str(location), through=29)
    (location / evidence_name(b"\xff" * 32)).write_text("garbage")
    with pytest.raises(RepositoryError, match="more than 100 objects"):
        backup_run(old, str(location))
    assert list(location.glob("segments/*/*-block-30.zst"))


def test_copy_that_cannot_continue_the_repository_publishes_nothing(old, recovered, tmp_path):
    location = str(tmp_path / "repository")
    backup_run(old, location)
    before = contents(location)
    with pytest.raises(OtherChainError):
        backup_run(recovered, location)
    assert before == contents(location)


@pytest.mark.parametrize("obstacle", [None, "old payment", "no marker", "rival"])
def test_an_election_of_the_old_site_does_not_hide_the_recovery(member_chain, tmp_path, obstacle):
    location = tmp_path / "repository"
    blocks = branch(member_chain, "et" if obstacle == "old payment" else "ee")
    backup_run(make_folder(tmp_path / "old", blocks, committed=OWN + 2), str(location), OWN + 2)
    branch(member_chain, "")
    recovery = member_chain.change(ChangeKind.RECOVER, 1)
    member_chain.seal()
    new = make_folder(tmp_path / "new", member_chain.blocks, committed=OWN + 2, number=1)
    if obstacle != "no marker":
        save_marker(new, Marker(recovery.index, ("backup_repository",), is_active=True))
    if obstacle == "rival":
        open_repository(str(location)).objects.create(evidence_name(bytes(32)), b"[]")
    with pytest.raises(OtherChainError):
        backup_run(new, str(location), OWN + 2)
    assert (obstacle is None) == (location / evidence_name(recovery.hash)).exists()


def test_plan_of_a_recovery_warns_that_it_stops_the_users_of_the_repository(old, monkeypatch):
    monkeypatch.setattr("bitnexus.cluster.recovery.procedure.responding_members", lambda *_: ())
    with (old / "node.toml").open("a") as file:
        file.write('backup_repository = "backups"\n')
    plan = run("node", "recover", "--unsafe", "--data-dir", old).stdout
    assert f"old members that back up to {old}/backups will stop" in plan
