"""Restores from a repository, up to a block or a time, and its verification as a stream."""

import os
import shutil

import pytest

from bitnexus.node.api.messages.serializers import time_text
from bitnexus.node.recovery.repository.repository import open_repository, segment_name
from bitnexus.storage.chain.store import ChainStore
from tests.node.archive_stage import bytes_of, chain_of
from tests.node.cli_stage import run
from tests.node.recovery.repository.damage import DAMAGE
from tests.node.recovery.repository.stage import back_up, restored, try_backup, try_restore
from tests.storage.membership_chain import MembershipChain


@pytest.fixture
def node(node_at):
    return node_at(30)


@pytest.fixture
def location(node, node_at, tmp_path):
    """A repository with blocks 0 to 30. One segment starts with block 11."""
    location = tmp_path / "repository"
    back_up(node_at(10), location)
    back_up(node, location)
    return location


@pytest.fixture
def lost(node, location, monkeypatch):
    """A voter's directory without its chain. No other member responds."""
    monkeypatch.setattr("bitnexus.cluster.recovery.procedure.responding_members", lambda *_: ())
    shutil.rmtree(node / "chain")
    return node


def recover(node, location, *options):
    return run(
        "node", "recover", "--unsafe", "--data-dir", node, "--from-backup", location, *options
    )


@pytest.mark.parametrize("index", [0, 10, 11, 12, 30])
def test_until_includes_that_block_or_time(location, member_chain, tmp_path, index):
    expected, time = (
        bytes_of(member_chain.blocks[: index + 1]),
        member_chain.blocks[index].timestamp_us,
    )
    assert expected == restored(location, tmp_path / "by-block", "--until", index)
    assert expected == restored(location, tmp_path / "by-time", "--until", time_text(time))


@pytest.mark.parametrize(
    ("until", "code"),
    [("31", 17), ("1999-01-01T00:00:00+02:00", 17), ("2030-01-01T00:00", 2), ("-1", 2), ("x", 2)],
)
def test_an_invalid_until_creates_nothing(location, tmp_path, until, code):
    assert code == try_restore(location, tmp_path / "new", f"--until={until}").code
    assert not (tmp_path / "new").exists()


def test_a_cut_chain_cannot_be_recovered_without_its_later_revocations(location, tmp_path):
    def refusal(name, *options):
        restored(location, tmp_path / name, *options)
        return run("node", "recover", "--unsafe", "--data-dir", tmp_path / name).stderr

    assert "were revoked later" in refusal("earlier", "--until", 10)
    assert "were revoked later" not in refusal("whole")


@pytest.mark.parametrize(("until", "is_resumed"), [(15, False), (25, True)])
def test_a_restore_that_was_killed_before_a_meta_page_resumes_with_an_earlier_until(
    location, member_chain, tmp_path, monkeypatch, until, is_resumed
):
    """The killed restore has committed block 10, and has written the other pages of block 20."""
    save = ChainStore.save

    def save_until_killed(chain, **arguments):
        with (chain.path / "data.mdb").open("r+b") as file:
            metas = file.read(2 * 4096)
            save(chain, **arguments)
            if chain.last_index == 20:
                os.pwrite(file.fileno(), metas, 0)
                raise KeyboardInterrupt

    with monkeypatch.context() as killed:
        killed.setattr("bitnexus.cluster.offline.chain_builder._SAVE_BLOCKS", 10)
        killed.setattr(ChainStore, "save", save_until_killed)
        assert "to resume" in try_restore(location, tmp_path / "new").stderr
    result = try_restore(location, tmp_path / "new", "--until", until)
    assert result.code == 0, result.stderr
    assert ("at block 21" in result.stderr) == is_resumed
    assert chain_of(tmp_path / "new") == bytes_of(member_chain.blocks[: until + 1])


def test_until_a_time_in_a_lost_segment_fails(location, member_chain, tmp_path):
    (location / segment_name(11)).unlink()
    until = time_text(member_chain.blocks[11].timestamp_us)
    assert 19 == try_restore(location, tmp_path / "new", "--until", until).code


def test_the_recovered_cluster_continues_its_repository(lost, location, member_chain, tmp_path):
    before = {path.name for path in lost.iterdir()}
    assert 30 == recover(lost, location, "--json").document["last_index"]
    assert before | {"lock"} == {path.name for path in lost.iterdir()}
    assert 0 == recover(lost, location, "--yes").code
    assert bytes_of(member_chain.blocks) == chain_of(lost)[:-1]
    assert 1 == back_up(lost, location)["new_blocks"]
    assert "BREAK AT BLOCK 31" in run("verify", "--repository", location).stdout


def test_a_recovery_to_an_earlier_time_needs_a_new_repository(
    lost, location, member_chain, tmp_path
):
    plan = recover(
        lost, location, "--until", time_text(member_chain.blocks[12].timestamp_us)
    ).stdout
    assert f"--from-backup {location} --until 12" in plan
    assert 0 == recover(lost, location, "--until", 12, "--yes").code
    assert bytes_of(member_chain.blocks[:13]) == chain_of(lost)[:-1]
    assert 9 == try_backup(lost, location).code
    assert 9 == run("verify", "--repository", location, "--backup-of", lost).code
    assert 14 == back_up(lost, tmp_path / "second")["new_blocks"]


def test_until_does_not_let_postgres_restore_the_later_blocks(lost, location, tmp_path):
    with (lost / "node.toml").open("a") as file:
        file.write(f'postgres_dsn = "host={tmp_path}"\n')
    result = recover(lost, location, "--until", 12, "--yes")
    assert (2, True) == (result.code, "--ignore-postgres" in result.error)


def test_verify_reports_the_blocks_and_checks_the_cluster(location, member_chain):
    result = run(
        "verify",
        "--repository",
        location,
        "--json",
        "--cluster-id",
        member_chain.genesis.hash.hex(),
    )
    (verdict,) = result.document["verdicts"]
    assert (0, 30, 31) == (result.code, verdict["through"], verdict["transactions"])
    assert 19 == run("verify", "--repository", location, "--cluster-id", "0" * 64).code
    assert 7 == run("verify", "--repository", location / "nothing").code


def test_a_manifest_cannot_claim_another_cluster(location, member_chain, tmp_path):
    claimed, manifest = MembershipChain(4).genesis.hash.hex(), location / "manifest.json"
    manifest.write_text(manifest.read_text().replace(member_chain.genesis.hash.hex(), claimed))
    assert 19 == run("verify", "--repository", location, "--cluster-id", claimed).code
    assert 19 == try_restore(location, tmp_path / "new", "--cluster-id", claimed).code


@pytest.mark.parametrize("damage", DAMAGE)
def test_damage_is_located_and_earlier_blocks_stay_usable(location, member_chain, tmp_path, damage):
    file = location / segment_name(11)
    blocks = member_chain.blocks[11 : open_repository(str(location)).last_of(11).index + 1]
    content = DAMAGE[damage](file.read_bytes(), blocks)
    file.unlink()
    if content is not None:
        file.write_bytes(content)
    for result in (
        run("verify", "--repository", location),
        try_restore(location, tmp_path / "new"),
    ):
        assert (19, True) == (result.code, "block 11: " in result.error), result
    assert not (tmp_path / "new").exists()
    assert bytes_of(member_chain.blocks[:11]) == restored(location, tmp_path / "new", "--until", 10)
