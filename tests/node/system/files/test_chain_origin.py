"""A directory is a copy after an overwrite with older files, and never after ordinary events."""

import os
import shutil

import pytest

from bitnexus.node.runtime.node import Node
from bitnexus.node.system.files.chain_origin import is_copy, mark_run, save_origin
from tests.node.probes import record
from tests.node.real_nodes import cluster_folders


def overwrite(old, directory):
    """Copy like `cp -a OLD/. DIR`, which keeps each inode and deletes nothing."""
    shutil.copytree(old, directory, dirs_exist_ok=True)


@pytest.fixture
def directories(tmp_path):
    (chain_dir := tmp_path / "node/chain").mkdir(parents=True)
    (chain_dir / "data.mdb").touch()
    save_origin(chain_dir.parent, chain_dir)
    return chain_dir.parent, chain_dir


def test_a_kubelet_makes_no_copy(directories):
    data_dir, chain_dir = directories
    for _ in range(2):
        mark_run(chain_dir)
        for path in (data_dir, *data_dir.rglob("*")):
            os.chown(path, -1, os.getgid())
            path.chmod(path.stat().st_mode | 0o660)
        assert not is_copy(*directories)


def test_a_move_within_the_file_system_makes_no_copy(directories, tmp_path):
    moved = directories[0].rename(tmp_path / "moved")
    assert not is_copy(moved, moved / "chain")


@pytest.mark.parametrize("part", [".", "chain"])
def test_an_overwritten_directory_stays_a_copy_until_its_origin_is_saved(
    directories, tmp_path, part
):
    data_dir, chain_dir = directories
    old = shutil.copytree(data_dir / part, tmp_path / "old")
    overwrite(old, data_dir / part)
    assert not is_copy(*directories), "the node has not run since the copy"
    mark_run(chain_dir)
    for _ in range(8):  # the names are random, and so is the file that remains
        overwrite(old, data_dir / part)
        mark_run(chain_dir)
        assert is_copy(*directories)
        save_origin(*directories)
        assert not is_copy(*directories)


@pytest.mark.asyncio
async def test_a_node_outdates_the_copies_from_before_and_during_its_run(tmp_path):
    (config,) = cluster_folders(tmp_path, 1)
    async with Node(config) as node:
        await record(node)
        during = shutil.copytree(config.chain_dir, tmp_path / "during")
    before = shutil.copytree(config.chain_dir, tmp_path / "before")
    async with Node(config):
        assert not is_copy(config.data_dir, config.chain_dir)
        names = [{file.name for file in path.glob("run-*")} for path in (during, before)]
        names.append({file.name for file in config.chain_dir.glob("run-*")})
    assert 3 == len(set.union(*names))
    overwrite(before, config.chain_dir)
    assert is_copy(config.data_dir, config.chain_dir)
