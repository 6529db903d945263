"""An unreadable repository stops a recovery, unless `--ignore-repository` accepts its loss."""

import shutil
import socket
from random import Random

import pytest

from bitnexus.node.recovery.repository.repository import segment_name
from bitnexus.node.recovery.repository.s3 import RETRIES
from tests.node.archive_stage import bytes_of, chain_of
from tests.node.recovery.repository.stage import back_up, try_backup
from tests.node.recovery.repository.survivor import (
    OWN,
    Survivor,
    branch,
    no_member_responds,
    survivor,
)
from tests.s3_fixture import s3_error

__all__ = ["no_member_responds", "survivor"]

FAULTS = {
    "empty file": lambda path: path.write_bytes(b""),
    "garbage": lambda path: path.write_bytes(b"garbage"),
    "I/O error": lambda path: path.symlink_to(path),
    "unmounted": lambda path: path.symlink_to("/nonexistent/volume"),
}


def damage(path, fault):
    shutil.rmtree(path) if path.is_dir() else path.unlink()
    FAULTS[fault](path)


def relocate(survivor, location):
    file = survivor.folder / "node.toml"
    file.write_text(file.read_text().replace("../backups", location))


def assert_stops_until_accepted(survivor, kept):
    assert 30 == survivor.recover().code
    code, error = survivor.refusal("--defer-audit", "--ignore-postgres", "--replace-production")
    assert (30, True) == (code, "pass --ignore-repository" in error)
    assert survivor.recover("--ignore-repository").stdout.endswith(" --ignore-repository\n")
    done = survivor.recover("--yes", "--json", "--ignore-repository")
    assert done.document["repository_error"] in done.stderr
    assert bytes_of(kept) == chain_of(survivor.folder)[:-1]


@pytest.mark.parametrize("fault", ["I/O error", "unmounted"])
@pytest.mark.parametrize("directory", ["", "segments", "segments/99999999999"])
def test_unreadable_directory(survivor, member_chain, directory, fault):
    survivor.back_up(member_chain.blocks)
    damage(survivor.repository / directory, fault)
    assert_stops_until_accepted(survivor, member_chain.blocks[: OWN + 1])


@pytest.mark.parametrize("fault", FAULTS)
def test_unreadable_newest_segment(survivor, member_chain, fault):
    newest = survivor.back_up(member_chain.blocks)[-1]
    damage(survivor.repository / segment_name(newest), fault)
    assert_stops_until_accepted(survivor, member_chain.blocks[:newest])


def test_damaged_newest_segment_that_starts_within_the_chain(survivor, member_chain):
    newest = survivor.back_up(member_chain.blocks[:OWN])[-1]
    damage(survivor.repository / segment_name(newest), "garbage")
    assert_stops_until_accepted(survivor, member_chain.blocks[: OWN + 1])


@pytest.mark.parametrize("location", ["../unmounted/backups", "chain", "node.toml"])
def test_wrong_location(survivor, member_chain, location):
    relocate(survivor, location)
    assert_stops_until_accepted(survivor, member_chain.blocks[: OWN + 1])


@pytest.mark.parametrize("version", [1, 2])
def test_other_cluster_or_format(survivor, member_chain, version):
    (survivor.repository / "segments").mkdir(parents=True)
    (survivor.repository / "segments/0.pack").touch()
    (survivor.repository / "manifest.json").write_text(
        f'{{"format": "bitnexus-repository/{version}", "cluster": "other", "cluster_id": "00"}}'
    )
    assert_stops_until_accepted(survivor, member_chain.blocks[: OWN + 1])


@pytest.mark.parametrize("fault", ["key", "region", "bucket", "list-type", "manifest", ".zst"])
def test_s3_failure(survivor, member_chain, node_at, s3, monkeypatch, fault):
    back_up(node_at(30), s3.location)
    relocate(survivor, "s3://mistyped/ledger" if fault == "bucket" else s3.location)
    if fault == "key":
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "stale")
    elif fault == "region":
        monkeypatch.setenv("AWS_REGION", "not a region")
    elif fault != "bucket":
        denied = s3_error(403, "AccessDenied")
        s3.respond = lambda request: denied if fault in request.path else request.forward()
    assert_stops_until_accepted(survivor, member_chain.blocks[: OWN + 1])


def test_the_option_does_not_retry_refused_connections(survivor, s3, monkeypatch):
    relocate(survivor, s3.location)
    monkeypatch.setitem(RETRIES, "max_retries", 1)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        assert 30 == survivor.refusal()[0]
        assert "accepts no connection" in survivor.recover("--ignore-repository").stderr


def test_an_empty_repository_needs_the_option(survivor):
    back_up(survivor.folder, survivor.repository)
    shutil.rmtree(survivor.repository)
    plan = survivor.recover()
    assert "IS EMPTY" in plan.stdout
    assert "has no blocks" in plan.stderr
    code, error = survivor.refusal()
    assert 30 == code
    assert "pass --ignore-repository" in error
    assert 30 == try_backup(survivor.folder, survivor.repository).code
    assert 0 == survivor.recover("--yes", "--ignore-repository").code
    assert 0 == try_backup(survivor.folder, survivor.repository).code


def test_an_empty_repository_also_stops_a_restore(survivor, tmp_path):
    back_up(survivor.folder, tmp_path / "older")
    shutil.rmtree(survivor.folder / "chain")
    assert 30 == survivor.recover("--yes", "--from-backup", tmp_path / "older").code
    assert not (survivor.folder / "chain").exists()


def test_the_option_counts_the_readable_blocks_after_a_gap(survivor, member_chain):
    *_, lost, newest = survivor.back_up(member_chain.blocks)
    (survivor.repository / segment_name(lost)).unlink()
    done = survivor.recover("--yes", "--json", "--ignore-repository").document
    assert (lost - 1, 31 - newest) == (done["last_index"], done["discarded"][0]["blocks"])


def test_a_partly_unreadable_branch_is_not_reported_as_empty(tmp_path, member_chain):
    survivor = Survivor(tmp_path, branch(member_chain, "t"))
    newest = survivor.back_up(branch(member_chain, "e" * 12 + "t"))[-1]
    assert 9 == survivor.refusal("--ignore-repository")[0]
    damage(survivor.repository / segment_name(newest), "garbage")
    assert 30 == survivor.refusal()[0]


@pytest.mark.parametrize("seed", range(20))
def test_random_damage_never_discards_a_block_silently(survivor, member_chain, seed):
    random = Random(seed)
    survivor.back_up(member_chain.blocks)
    files = sorted(path for path in survivor.repository.rglob("*") if path.is_file())
    for file in random.sample(files, random.randint(1, 3)):
        damage(file, random.choice(list(FAULTS)))
    code = survivor.recover("--yes", "--defer-audit").code
    assert code in {0, 19, 30}
    expected = member_chain.blocks[: OWN + 1] if code else member_chain.blocks
    assert bytes_of(expected) == chain_of(survivor.folder)[:31]
