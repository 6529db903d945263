"""`backup` and `export --data-dir` write a copy and fail if the cluster may have newer blocks."""

from contextlib import closing, contextmanager

import pytest

from bitnexus.cluster.offline import freshness
from bitnexus.cluster.offline.force_recovery import NO_RECOVERY_KEY
from bitnexus.node.api.messages.serializers import time_text
from bitnexus.node.system.files.folder_lock import DirectoryLock
from bitnexus.storage.chain.store import ChainStore
from tests.node.archive_stage import back_up, make_folder
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.storage.builders import make_key
from tests.storage.membership_chain import MembershipChain

COMMANDS = [("backup", "--output"), ("backup", "--repository"), ("export", "--output")]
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


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(
    ("voters", "number", "committed", "code"),
    [(3, 2, 3, 15), (1, 1, 3, 0), (1, 1, 2, 15), (1, 2, 3, 15)],
    ids=["member", "only voter", "only voter with an unrecorded commit", "learner"],
)
def test_a_stopped_node_is_current_only_as_the_only_voter(
    tmp_path, command, voters, number, committed, code
):
    blocks = MembershipChain(voters, records=3).blocks
    folder = make_folder(tmp_path / "node", blocks, committed=committed, number=number)
    with closing(ChainStore.open(folder / "chain")) as chain:
        chain.set_owner(bytes(make_key(number).verify_key))
    (folder / "lock").touch()
    result = run(*command, tmp_path / "copy", "--data-dir", folder)
    assert code == result.code
    assert bool(code) == ("because the node is not running" in result.stderr)
    assert (tmp_path / "copy").exists()


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize(("leader", "code"), [("n1", 0), (None, 15)])
def test_a_running_node_is_current_only_if_it_is_ready(
    tmp_path, member_chain, command, leader, code
):
    folder, node = make_folder(tmp_path / "n2", member_chain.blocks, committed=3), FakeNode()
    node.leader = leader and node.leader
    with running(folder, node):
        result = run(*command, tmp_path / "copy", "--data-dir", folder)
    assert code == result.code
    assert bool(code) == ("the node is not ready" in result.stderr)
    assert (tmp_path / "copy").exists()


def test_backup_waits_for_the_commit_of_the_newest_block(tmp_path, member_chain, monkeypatch):
    folder, on_disk = make_folder(tmp_path / "n2", member_chain.blocks, committed=3), [3, 2, 2]
    monkeypatch.setattr(freshness, "committed_index", lambda *_: on_disk.pop())
    with running(folder, FakeNode()):
        assert (KEY_WARNING, []) == (back_up(folder, tmp_path / "b").stderr, on_disk)


def test_backup_fails_if_that_commit_does_not_reach_the_disk(tmp_path, member_chain, monkeypatch):
    folder = make_folder(tmp_path / "n2", member_chain.blocks, committed=2)
    monkeypatch.setattr(freshness, "_COMMIT_WAIT_S", 0)
    with running(folder, FakeNode()):
        assert "has not recorded a commit of block 3" in back_up(folder, tmp_path / "b").stderr
