"""`node init --from-backup` creates a new node with a verified chain, never under an old key."""

import shutil
import signal

import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.consensus.membership.members import genesis_block
from bitnexus.node.config import load_config
from bitnexus.node.keys.identity import is_unused
from bitnexus.node.protocol.outcomes import LostChainError
from bitnexus.node.recovery.bootstrap import load_bootstrap, open_chain
from tests.node.archive_stage import (
    NEW_NODE,
    back_up,
    bytes_of,
    chain_of,
    edit_manifest,
    interrupt,
    make_folder,
    stopped_half_way,
)
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.storage.chain_folder import edit, flip, key_of
from tests.storage.membership_chain import MembershipChain

BLOCKS = 60
BAD = 20


@pytest.fixture(scope="module")
def member_chain():
    """Three members with the third removed, a learner, and one more block."""
    member_chain = MembershipChain(3, records=BLOCKS - 2)
    member_chain.change(ChangeKind.REMOVE, 3)
    member_chain.change(ChangeKind.ADD, 4)
    member_chain.record()
    return member_chain


@pytest.fixture(scope="module")
def made(tmp_path_factory, member_chain):
    """The location of a member's directory and its backup of all blocks but the last."""
    base = tmp_path_factory.mktemp("made")
    folder = make_folder(base / "n2", member_chain.blocks, committed=BLOCKS)
    assert 0 == back_up(folder, base / "b").code
    return base


@pytest.fixture
def backup(tmp_path, made):
    """A backup that the test may change, next to its source directory."""
    shutil.copytree(made, tmp_path, dirs_exist_ok=True)
    return tmp_path / "b"


def node_of(member_chain, *, blocks=BLOCKS):
    """Return a fake node of the cluster that serves this many blocks after genesis."""
    node = FakeNode()
    node.cluster_id = node.incarnation = member_chain.genesis.hash
    node.blocks = member_chain.blocks[: blocks + 1]
    return node


def restore(folder, backup, *options):
    return run("node", "init", "--data-dir", folder, *NEW_NODE, "--from-backup", backup, *options)


def test_a_new_node_has_the_backups_chain_and_a_key_of_its_own(tmp_path, backup, member_chain):
    """The chain is identical, includes the former members, and survives repeated starts."""
    result = restore(tmp_path / "n7", backup, "--json")
    assert (0, BLOCKS) == (result.code, result.document["through"])
    assert bytes_of(member_chain.blocks[:-1]) == chain_of(tmp_path / "n7")
    config = load_config(tmp_path / "n7")
    bootstrap = load_bootstrap(config)
    assert bootstrap.identity.public_key not in {
        one.public_key for one in member_chain.members.values()
    }
    assert is_unused(config.identity_file)
    assert (BLOCKS, member_chain.roster.latest.members) == (
        bootstrap.invitation.index,
        bootstrap.invitation.members,
    )
    for _ in range(2):
        open_chain(config, genesis_block(bootstrap.genesis)).close()
    assert not is_unused(config.identity_file)
    assert 0 == run("verify", "--data-dir", tmp_path / "n7").code


def test_a_restored_chain_is_refused_under_a_used_key(tmp_path, backup, member_chain):
    """If it were copied into a member's directory, that member would forget its votes."""
    shutil.rmtree(tmp_path / "n2" / "chain")
    shutil.copytree(backup / "chain", tmp_path / "n2" / "chain")
    config = load_config(tmp_path / "n2")
    for _ in range(2):
        with pytest.raises(LostChainError, match="restored from a backup, and n2 has run"):
            open_chain(config, member_chain.genesis)


def test_joining_node_gets_the_current_members_from_the_cluster(tmp_path, backup, member_chain):
    with serving(node_of(member_chain, blocks=BLOCKS + 1)) as (url,):
        result = restore(tmp_path / "n7", backup, "--join", url)
    assert (0, True) == (result.code, f"member.json --node {url}" in result.stdout)
    invitation = load_bootstrap(load_config(tmp_path / "n7")).invitation
    assert (BLOCKS + 1, ["node1"]) == (invitation.index, [one.name for one in invitation.members])


def test_cluster_that_lacks_the_backups_blocks_is_not_joined(tmp_path, backup, member_chain):
    """The node would treat a diverged cluster as an attacker, and a shorter one may yet diverge."""
    other = MembershipChain(3)
    other.random.seed(9)
    for _ in range(BLOCKS):
        other.record()
    with serving(node_of(other), node_of(member_chain, blocks=BLOCKS - 1), FakeNode()) as urls:
        results = [restore(tmp_path / "n7", backup, "--join", url) for url in urls]
    assert [ExitCode.OTHER_CLUSTER, ExitCode.REFUSED, ExitCode.OTHER_CLUSTER] == [
        result.code for result in results
    ]
    assert f"block {BLOCKS} of {urls[0]} is {other.tip.hash.hex()}" in results[0].error
    assert ["b", "n2"] == sorted(entry.name for entry in tmp_path.iterdir())


def test_unexpected_cluster_is_refused(tmp_path, backup):
    """The backup of any cluster is self-consistent."""
    result = restore(tmp_path / "n7", backup, "--cluster-id", "ab" * 32)
    assert (ExitCode.OTHER_CLUSTER, False) == (result.code, (tmp_path / "n7").exists())


def test_a_name_that_is_taken_is_refused(tmp_path, backup):
    """The refusal is the same as for a join without a backup, and no files remain."""
    options = ("--name", "n1", "--peer", "127.0.0.1:7107", "--http", "127.0.0.1:8107")
    result = run("node", "init", "--data-dir", tmp_path / "n7", *options, "--from-backup", backup)
    assert ExitCode.ALREADY_THERE == result.code
    assert ["b", "n2"] == sorted(entry.name for entry in tmp_path.iterdir())


@pytest.mark.parametrize("name", ["chain/data.mdb", "genesis.json"])
def test_a_changed_file_is_named(tmp_path, backup, name):
    """The checksum is verified before the file is opened, because LMDB trusts its pages."""
    content = bytearray((backup / name).read_bytes())
    content[len(content) // 2] ^= 1
    (backup / name).write_bytes(content)
    result = restore(tmp_path / "n7", backup)
    assert ExitCode.VERIFY_FAILED == result.code
    assert f"{backup / name} has {len(content)} bytes and SHA-256" in result.error
    (backup / name).unlink()
    assert f"{backup / name} is missing" == restore(tmp_path / "n7", backup).error


@pytest.mark.parametrize(
    ("database", "change"),
    [("bodies", flip(20)), ("headers", flip(40)), ("headers", lambda _: None)],
)
def test_invalid_block_is_named(tmp_path, backup, database, change):
    """This holds even if the manifest was changed to match, and no files remain."""
    edit(backup / "chain", database, key_of(BAD), change)
    edit_manifest(backup, lambda _: None)
    result = restore(tmp_path / "n7", backup)
    assert (ExitCode.VERIFY_FAILED, True) == (result.code, f"block {BAD} is" in result.error)
    assert ["b", "n2"] == sorted(entry.name for entry in tmp_path.iterdir())


@pytest.mark.parametrize(
    ("key", "value", "words"),
    [
        ("format", 6, "backup format 6 is not supported (at most 5)"),
        ("through", BLOCKS - 1, "does not match its manifest"),
        ("hash", "00" * 32, "does not match its manifest"),
        ("cluster_id", "00" * 32, "does not match its manifest"),
        ("hash", "xyz", "non-hexadecimal"),
        ("files", [], "invalid last block index or file list"),
        ("more", 1, "unknown field"),
    ],
)
def test_a_manifest_that_is_wrong_is_refused(tmp_path, backup, key, value, words):
    edit_manifest(backup, lambda manifest: manifest.update({key: value}))
    result = restore(tmp_path / "n7", backup)
    assert (ExitCode.VERIFY_FAILED, True) == (result.code, words in result.error)
    assert not (tmp_path / "n7").exists()


@pytest.mark.parametrize(
    "number",
    [pytest.param(signal.SIGINT, marks=pytest.mark.thorough), signal.SIGTERM, signal.SIGKILL],
)
def test_interrupted_restore_leaves_no_directory(tmp_path, backup, member_chain, number):
    """A second run completes the restore."""
    arguments = ("node", "init", "--data-dir", tmp_path / "n7", *NEW_NODE, "--from-backup", backup)
    code = interrupt(number, *arguments)
    assert code == (-number if number is signal.SIGKILL else 128 + number)
    assert (tmp_path / "n7.partial" / "resumable").exists()
    assert not (tmp_path / "n7").exists()
    assert 0 == run(*arguments).code
    assert bytes_of(member_chain.blocks[:-1]) == chain_of(tmp_path / "n7")
    assert ["b", "n2", "n7"] == sorted(entry.name for entry in tmp_path.iterdir())


def test_restore_fills_an_existing_empty_directory(tmp_path, backup, member_chain):
    """It may be a mount point, or the only directory that a service's user can write."""
    folder = tmp_path / "n7"
    folder.mkdir()
    before = folder.stat().st_ino
    arguments = ("node", "init", "--data-dir", folder, *NEW_NODE, "--from-backup", backup)
    interrupt(signal.SIGKILL, *arguments)
    assert [".partial"] == [entry.name for entry in folder.iterdir()]
    assert 0 == run(*arguments).code
    assert before == folder.stat().st_ino
    assert bytes_of(member_chain.blocks[:-1]) == chain_of(folder)
    assert not (folder / ".partial").exists()
    assert ["b", "n2", "n7"] == sorted(entry.name for entry in tmp_path.iterdir())


def test_nothing_is_overwritten(tmp_path, backup):
    """This covers a node's directory, any other directory, and the output of a concurrent run."""
    assert ExitCode.ALREADY_THERE == restore(tmp_path / "n2", backup).code
    (tmp_path / "own").mkdir()
    (tmp_path / "own" / "letters").write_text("mine")
    assert ExitCode.FOLDER_FOREIGN == restore(tmp_path / "own", backup).code
    arguments = ("node", "init", "--data-dir", tmp_path / "n7", *NEW_NODE, "--from-backup", backup)
    with stopped_half_way(*arguments):
        assert ExitCode.FOLDER_IN_USE == restore(tmp_path / "n7", backup).code
