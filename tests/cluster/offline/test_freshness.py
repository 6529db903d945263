"""`backup` and `export --data-dir` warn if the cluster may have newer blocks."""

from contextlib import contextmanager

import pytest

from bitnexus.cluster.offline import freshness
from bitnexus.cluster.offline.force_recovery import NO_RECOVERY_KEY
from bitnexus.node.api.messages.serializers import time_text
from bitnexus.node.system.files.folder_lock import DirectoryLock
from tests.node.archive_stage import back_up, make_folder
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.storage.membership_chain import MembershipChain

KEY_WARNING = f"warning: {NO_RECOVERY_KEY}\n"
"""Every backup here prints this warning, because the chain has no recovery key."""


@pytest.fixture(scope="module")
def member_chain():
    return MembershipChain(3, records=3)


@contextmanager
def running(folder, node):
    with serving(node) as (url,), DirectoryLock(folder / "lock"):
        (folder / "node.toml").write_text(f'name = "n2"\nhttp_port = {url.rpartition(":")[2]}\n')
        yield


def test_backup_of_a_ready_node_prints_the_time_and_no_freshness_warning(tmp_path, member_chain):
    folder = make_folder(tmp_path / "n2", member_chain.blocks, committed=3)
    with running(folder, FakeNode()):
        result = back_up(folder, tmp_path / "b")
    assert (0, KEY_WARNING) == (result.code, result.stderr)
    assert f"sealed at {time_text(member_chain.tip.timestamp_us)}" in result.stdout


def test_backup_of_a_stopped_node_warns(tmp_path, member_chain):
    folder = make_folder(tmp_path / "n2", member_chain.blocks, committed=3)
    (folder / "lock").touch()
    result = back_up(folder, tmp_path / "b", "--json")
    sealed = time_text(member_chain.tip.timestamp_us)
    warning = f"the backup may lack transactions after {sealed}, because the node is not running"
    assert (0, f"{KEY_WARNING}warning: {warning}\n") == (result.code, result.stderr)
    assert (sealed, warning) == (result.document["last_block_time"], result.document["warning"])


def test_backup_of_a_node_without_a_leader_warns(tmp_path, member_chain):
    folder, node = make_folder(tmp_path / "n2", member_chain.blocks, committed=3), FakeNode()
    node.leader = None
    with running(folder, node):
        result = back_up(folder, tmp_path / "b")
    assert (0, True) == (result.code, "the node is not ready" in result.stderr)


def test_backup_waits_for_the_commit_of_the_newest_block(tmp_path, member_chain, monkeypatch):
    folder, on_disk = make_folder(tmp_path / "n2", member_chain.blocks, committed=3), [3, 2, 2]
    monkeypatch.setattr(freshness, "committed_index", lambda *_: on_disk.pop())
    with running(folder, FakeNode()):
        assert (KEY_WARNING, []) == (back_up(folder, tmp_path / "b").stderr, on_disk)


def test_backup_warns_if_that_commit_does_not_reach_the_disk(tmp_path, member_chain, monkeypatch):
    folder = make_folder(tmp_path / "n2", member_chain.blocks, committed=2)
    monkeypatch.setattr(freshness, "_COMMIT_WAIT_S", 0)
    with running(folder, FakeNode()):
        assert "has not recorded a commit of block 3" in back_up(folder, tmp_path / "b").stderr


@pytest.mark.parametrize("has_leader", [True, False])
def test_export_of_a_directory_warns_if_its_node_has_no_leader(tmp_path, member_chain, has_leader):
    folder, node = make_folder(tmp_path / "n2", member_chain.blocks, committed=3), FakeNode()
    if not has_leader:
        node.leader = None
    with running(folder, node):
        result = run("export", "--data-dir", folder, "--output", tmp_path / "out")
    assert (0, has_leader) == (result.code, "the export may lack" not in result.stderr)
