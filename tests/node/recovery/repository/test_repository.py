"""`backup --repository` in a directory and on S3: increments, races, interruptions and refusals."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Barrier

import msgspec
import pytest

from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.node.recovery.repository.errors import OtherChainError
from bitnexus.node.recovery.repository.repository import open_repository, segment_name, zstd
from bitnexus.node.recovery.repository.writer import append_blocks, newest_block
from bitnexus.storage.chain.store import ChainStore
from tests.node.archive_stage import bytes_of, make_folder, stopped_half_way
from tests.node.cli_stage import run
from tests.node.recovery.repository.damage import other_branch
from tests.node.recovery.repository.stage import back_up, contents, restored, try_backup
from tests.storage.builders import make_transaction
from tests.storage.chain_folder import edit, flip, key_of
from tests.storage.membership_chain import MembershipChain


@pytest.fixture(params=["directory", "s3"])
def location(request, tmp_path):
    if request.param == "s3":
        return request.getfixturevalue("s3").location
    return str(tmp_path / "repository")


def test_each_run_adds_only_the_new_committed_blocks(location, member_chain, node_at, tmp_path):
    first = back_up(node_at(12), location)
    before, node = contents(location), node_at(28)
    second, third = back_up(node, location), back_up(node, location)
    runs = [(one["through"], one["new_blocks"]) for one in (first, second, third)]
    assert [(12, 13), (28, 16), (28, 0)] == runs
    after = contents(location)
    assert before.items() <= after.items()
    assert second["new_bytes"] == sum(len(after[name]) for name in after.keys() - before.keys())
    assert None is second["warning"], "no node has run in this directory"
    assert bytes_of(member_chain.blocks[:29]) == restored(location, tmp_path / "new")


def test_a_lagging_node_changes_nothing(location, node_at):
    back_up(node_at(28), location)
    before = contents(location)
    result = back_up(node_at(5), location)
    assert (28, True) == (result["through"], result["unchecked_blocks"] >= 23)
    assert before == contents(location)


def test_interleaved_runs_write_each_block_once(location, member_chain, node_at, tmp_path):
    """Both runs start from an empty repository, and their segments have different ends."""
    repository = open_repository(location)
    with closing(ChainStore.open(node_at(30) / "chain", readonly=True)) as chain:
        runs = [append_blocks(repository, chain, after=None, through=end) for end in (1, 30, 19)]
        written = []
        while steps := [step for one in runs if (step := next(one, None)) is not None]:
            written += steps
            runs.reverse()
        assert member_chain.blocks[30] == newest_block(repository, chain, 30)
    assert 31 == sum(step.blocks for step in written)
    assert any(step.blocks == 0 for step in written)
    assert bytes_of(member_chain.blocks) == restored(location, tmp_path / "new")


def test_concurrent_runs_write_each_block_once(location, member_chain, node_at, tmp_path):
    ends = (7, 30, 19, 30)
    start = Barrier(len(ends))

    def back_up_through(end):
        repository = open_repository(location)
        start.wait()
        last = newest_block(repository, chain, end)
        return sum(one.blocks for one in append_blocks(repository, chain, after=last, through=end))

    with (
        closing(ChainStore.open(node_at(30) / "chain", readonly=True)) as chain,
        ThreadPoolExecutor(len(ends)) as pool,
    ):
        assert 31 == sum(pool.map(back_up_through, ends))
    assert bytes_of(member_chain.blocks) == restored(location, tmp_path / "new")


def test_a_run_that_loses_a_race_to_another_branch_stops(location, member_chain, node_at, tmp_path):
    back_up(node_at(20), location)
    repository = open_repository(location)
    other = make_folder(tmp_path / "other", other_branch(30).blocks, committed=30)
    with closing(ChainStore.open(other / "chain", readonly=True)) as chain:
        last = newest_block(repository, chain, 30)
        back_up(node_at(22), location)
        with pytest.raises(OtherChainError, match="another branch"):
            list(append_blocks(repository, chain, after=last, through=30))
    assert bytes_of(member_chain.blocks[:23]) == restored(location, tmp_path / "new")


@pytest.mark.parametrize("length", [22, 25, 30])
def test_another_branch_is_refused(location, node_at, tmp_path, length):
    back_up(node_at(25), location)
    before = contents(location)
    other = make_folder(tmp_path / "other", other_branch(length).blocks, committed=length)
    result = try_backup(other, location)
    assert (9, True) == (result.code, "another branch" in result.error)
    assert before == contents(location)


def test_another_cluster_is_refused(location, node_at, tmp_path):
    back_up(node_at(2), location)
    before = contents(location)
    result = try_backup(
        make_folder(tmp_path / "other", MembershipChain(4).blocks, committed=0), location
    )
    assert (9, True) == (result.code, "belongs to cluster" in result.error)
    assert before == contents(location)


def test_a_location_with_other_files_is_refused(location, node_at):
    open_repository(location).objects.create("notes.txt", b"mine")
    result = try_backup(node_at(2), location)
    assert (7, True) == (result.code, "contains notes.txt, but no manifest.json" in result.error)
    assert {"notes.txt": b"mine"} == contents(location)


def test_a_killed_run_leaves_a_valid_repository_and_the_next_run_continues(tmp_path, monkeypatch):
    member_chain, location = MembershipChain(3), tmp_path / "repository"
    for _ in range(90):
        member_chain.seal([make_transaction(member_chain.random, memo="x" * 60_000)])
    node = make_folder(tmp_path / "node", member_chain.blocks, committed=90)
    command = ("backup", "--data-dir", node, "--repository", location)
    monkeypatch.undo()
    second = back_up(node, tmp_path / "full-size")
    assert 2 == second["new_segments"]
    at = next(open_repository(str(tmp_path / "full-size")).starts())
    with stopped_half_way(*command, at=at) as process:
        process.kill()
    (location / segment_name(0)).with_name("0123.partial").write_bytes(b"half a segment")
    assert 0 == run("verify", "--repository", location).code
    assert 91 - at == back_up(node, location)["new_blocks"]
    assert bytes_of(member_chain.blocks) == restored(location, tmp_path / "new")


def test_a_damaged_block_is_not_backed_up(node_at, tmp_path):
    node = node_at(30)
    edit(node / "chain", "bodies", key_of(17), flip(40))
    result = try_backup(node, tmp_path / "repository")
    assert (11, True) == (result.code, "block 17" in result.error)
    verdict = run("verify", "--repository", tmp_path / "repository", "--json").document
    assert verdict["ok"]
    assert verdict["verdicts"][0]["through"] < 17


def test_a_missing_parent_directory_is_not_created(node_at, tmp_path):
    result = try_backup(node_at(2), tmp_path / "unmounted" / "repository")
    assert (30, False) == (result.code, (tmp_path / "unmounted").exists())


def test_a_newer_format_is_refused(node_at, tmp_path):
    node, manifest = node_at(2), tmp_path / "repository" / "manifest.json"
    back_up(node, manifest.parent)
    manifest.write_text(manifest.read_text().replace("repository/1", "repository/2"))
    result = try_backup(node, manifest.parent)
    assert (7, True) == (result.code, "bitnexus-repository/2" in result.error)


@pytest.mark.parametrize(
    "location",
    [
        "",
        "-",
        "host:/srv",
        "s3://",
        "s3:/b",
        "gs://bucket/x",
        "s3://key:secret@bucket",
        "s3://bucket/../x",
    ],
)
def test_an_invalid_location_is_refused(node_at, location):
    result = try_backup(node_at(2), location)
    assert (2, False) == (result.code, "secret" in result.error)


def test_a_full_backup_converts_to_a_repository(member_chain, node_at, tmp_path):
    run("backup", "--data-dir", node_at(9), "--output", tmp_path / "full")
    assert None is back_up(tmp_path / "full", tmp_path / "repository")["warning"]
    assert bytes_of(member_chain.blocks[:10]) == restored(tmp_path / "repository", tmp_path / "new")


def test_the_two_kinds_of_backup_are_not_confused(node_at, tmp_path):
    node = node_at(2)
    run("backup", "--data-dir", node, "--output", tmp_path / "full")
    back_up(node, tmp_path / "repository")
    assert "is a full backup" in try_backup(node, tmp_path / "full").error
    assert "with --repository" in run("verify", "--data-dir", tmp_path / "repository").error


def test_the_files_have_the_documented_format(member_chain, tmp_path):
    member_chain.change(ChangeKind.ADD, 4)
    location = tmp_path / "repository"
    back_up(make_folder(tmp_path / "node", member_chain.blocks, committed=31), location)
    manifest = {"format": "bitnexus-repository/1", "cluster": "society"}
    manifest["cluster_id"] = member_chain.genesis.hash.hex()
    assert manifest == json.loads((location / "manifest.json").read_text())
    files = sorted(location.glob("segments/*/*"), reverse=True)
    assert Path("segments/99999999999/9999-block-0.zst") == files[0].relative_to(location)
    assert "segments/99999999998/7654-block-12345.zst" == segment_name(12_345)
    arrays = [msgspec.msgpack.decode(zstd.decompress(file.read_bytes())) for file in files]
    assert bytes_of(member_chain.blocks) == [frame for array in arrays for frame in array]
