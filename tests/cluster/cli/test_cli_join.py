"""`node init --join` and `node rejoin`: the files that they write, and their refusals."""

from dataclasses import replace

import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.membership.changes import Membership
from bitnexus.consensus.membership.members import Member, dump_genesis, genesis_of
from bitnexus.node.config import load_config
from bitnexus.node.protocol.outcomes import BackupStatus, MemberHealth, MemberState, MemberStatus
from bitnexus.node.recovery.bootstrap import Invitation, load_bootstrap, load_invitation
from tests.cluster.shared_settings import SHARED, reported
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.storage.builders import make_genesis


@pytest.fixture
def url(node):
    with serving(node) as (url,):
        yield url


def join(folder, url, *options, **changes):
    """Run `node init --join` with valid defaults and the given overrides."""
    values = {"name": "n4", "peer": "127.0.0.1:7004", "http": "127.0.0.1:8004"} | changes
    pairs = [part for key, value in values.items() for part in (f"--{key}", value)]
    return run("node", "init", "--data-dir", folder, "--join", url, *pairs, *options)


def test_the_folder_of_a_node_that_joins_is_complete(tmp_path, node, url):
    """The directory has the genesis, the members to contact and the incarnation."""
    node.incarnation = bytes(range(32))
    result = join(tmp_path / "n4", url)
    assert 0 == result.code
    bootstrap = load_bootstrap(load_config(tmp_path / "n4"))
    assert genesis_of(node.blocks[0]) == bootstrap.genesis
    assert Invitation(node.incarnation, node.commit_index, (node.member,)) == bootstrap.invitation
    assert ("n4", "127.0.0.1:7004") == (bootstrap.own.name, bootstrap.own.peer)


def test_joining_a_cluster_with_backups_warns_of_the_missing_setting(tmp_path, node, url):
    backup = BackupStatus(index=0, age_s=0, lag_blocks=0, lag_s=0, last_error=None)
    status = replace(node.status(), backup=backup)
    node.status = lambda: status
    assert "n4 lacks the cluster's backup_repository" in join(tmp_path / "n4", url).stderr


def test_joining_node_inherits_the_shared_settings_or_warns(tmp_path, node, url):
    assert "n4 may lack shared settings" in join(tmp_path / "unreported", url).stderr
    health = MemberHealth(MemberState.IN_STEP, settings=reported(**SHARED, postgres_dsn="env:A"))
    node._member_status = lambda member: MemberStatus(member, "leader", None, health)
    assert "" == join(tmp_path / "n4", url, "--postgres", "env:B").stderr
    config = load_config(tmp_path / "n4")
    assert (SHARED, "env:B") == ({key: getattr(config, key) for key in SHARED}, config.postgres_dsn)


def test_join_prints_the_cluster_id_and_the_next_commands(tmp_path, node, url):
    folder = tmp_path / "n4"
    lines = [line.removeprefix("next:").strip() for line in join(folder, url).stdout.splitlines()]
    assert node.cluster_id.hex() in lines
    assert [
        f"bitnexus node run --data-dir {folder}",
        f"bitnexus member add --file {folder / 'member.json'} --node {url}",
    ] == lines[-2:]


def test_next_command_names_the_member_file_and_not_a_copied_key(tmp_path, url, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tls.pem").write_text("secret key")
    last = join("n4", url, "--tls-certificate", "tls.pem").stdout.splitlines()[-1]
    assert f"bitnexus member add --file n4/member.json --node {url}" == last.strip()


def test_join_json_describes_the_cluster(tmp_path, node, url):
    document = join(tmp_path / "n4", url, "--json").document
    assert {
        "cluster_id": node.cluster_id.hex(),
        "incarnation": node.cluster_id.hex(),
        "cluster": "test",
        "members": ["node1"],
    } == {key: document[key] for key in ("cluster_id", "incarnation", "cluster", "members")}


def test_the_cluster_that_was_meant_is_joined(tmp_path, node, url):
    """A mismatch with --cluster-id is refused before anything is created."""
    assert 0 == join(tmp_path / "own", url, "--cluster-id", node.cluster_id.hex()).code
    result = join(tmp_path / "other", url, "--cluster-id", "ab" * 32)
    assert ExitCode.OTHER_CLUSTER == result.code
    assert not (tmp_path / "other").exists()


def test_a_node_that_serves_another_genesis_is_refused(tmp_path, node, url):
    """The cluster id must be the hash of block 0."""
    node.blocks[0] = make_genesis(name="other")
    result = join(tmp_path / "n4", url)
    assert ExitCode.VERIFY_FAILED == result.code
    assert f"its block 0 hashes to {node.blocks[0].hash.hex()}" in result.error
    assert not (tmp_path / "n4").exists()


@pytest.mark.parametrize(
    ("key", "value", "words"),
    [
        ("name", "node1", "--name: node1 is already a member"),
        ("peer", "127.0.0.1:7001", "--peer: a member already uses 127.0.0.1:7001"),
        ("http", "127.0.0.1:8001", "--http: a member already uses 127.0.0.1:8001"),
    ],
)
def test_join_refuses_values_a_member_already_uses(tmp_path, url, key, value, words):
    """The cluster would refuse to add it."""
    result = join(tmp_path / "n4", url, **{key: value})
    assert ExitCode.ALREADY_THERE == result.code
    assert words in result.error
    assert not (tmp_path / "n4").exists()


def test_a_genesis_that_is_there_is_not_overwritten(tmp_path, url):
    """It may be another cluster's."""
    genesis = dump_genesis(genesis_of(make_genesis()))
    (tmp_path / "genesis.json").write_text(genesis)
    assert ExitCode.ALREADY_THERE == join(tmp_path, url).code
    assert genesis == (tmp_path / "genesis.json").read_text()
    assert ["genesis.json"] == [file.name for file in tmp_path.iterdir()]


def test_cluster_id_requires_join(tmp_path):
    """Without --join, there is no cluster to compare the id with."""
    options = ("--name", "n", "--peer", "h:1", "--http", "127.0.0.1:2", "--cluster-id", "ab" * 32)
    assert ExitCode.USAGE == run("node", "init", "--data-dir", tmp_path / "n", *options).code


def test_rejoin_updates_the_members_of_a_node(tmp_path, node, url):
    """`node rejoin` stores the current members and commit index in a member's directory."""
    join(tmp_path / "n1", url)
    own = load_bootstrap(load_config(tmp_path / "n1"))
    moved = Member("n1", own.identity.public_key, "127.0.0.1:7009", "127.0.0.1:8009")
    node.membership = Membership((moved,))
    node.commit_ahead = 7
    result = run("node", "rejoin", "--data-dir", tmp_path / "n1", "--node", url)
    assert (0, "") == (result.code, result.stderr)
    expected = Invitation(node.incarnation, node.commit_index, (moved,))
    assert expected == load_invitation(tmp_path / "n1" / "join.json")


def test_rejoin_warns_about_the_nodes_own_url(tmp_path, node, url):
    join(tmp_path / "n1", url)
    own = load_bootstrap(load_config(tmp_path / "n1"))
    node.membership = Membership((Member("n1", own.identity.public_key, "h:7009", "h:8009"),))
    status = replace(node.status(), node=load_config(tmp_path / "n1").name)
    node.status = lambda: status
    result = run("node", "rejoin", "--data-dir", tmp_path / "n1", "--node", url)
    assert "this node's own URL" in result.stderr


def test_rejoin_refuses_a_non_member(tmp_path, url):
    """Nothing is changed, and the error suggests a remedy."""
    join(tmp_path / "n1", url)
    before = (tmp_path / "n1" / "join.json").read_bytes()
    result = run("node", "rejoin", "--data-dir", tmp_path / "n1", "--node", url)
    assert ExitCode.REFUSED == result.code
    assert "is not a member of this cluster" in result.stderr
    assert "`bitnexus cluster add` or `bitnexus node init --join" in result.stderr
    assert before == (tmp_path / "n1" / "join.json").read_bytes()


def test_rejoin_refuses_another_cluster(tmp_path, url):
    """The node's genesis identifies its cluster."""
    join(tmp_path / "n1", url)
    with serving(FakeNode("other")) as (other,):
        result = run("node", "rejoin", "--data-dir", tmp_path / "n1", "--node", other)
    assert ExitCode.OTHER_CLUSTER == result.code


@pytest.mark.parametrize("name", ["node.toml", "genesis.json", "identity.key", "join.json"])
@pytest.mark.parametrize("text", ["{", None])
def test_rejoin_refuses_an_invalid_data_directory(tmp_path, url, name, text):
    """The error names the missing or invalid file, and nothing is written."""
    join(tmp_path / "n1", url)
    file = tmp_path / "n1" / name
    file.unlink()
    if text is not None:
        file.write_text(text)
        file.chmod(0o600)
    result = run("node", "rejoin", "--data-dir", tmp_path / "n1", "--node", url)
    expected = ExitCode.REFUSED if (name, text) == ("join.json", None) else ExitCode.CONFIG
    assert (expected, "") == (result.code, result.stdout)
    assert 1 == len(result.stderr.splitlines())
    if expected is ExitCode.CONFIG:
        assert name in result.error
