"""Detection of a data directory on a network file system."""

import asyncio
import os
from unittest.mock import AsyncMock

import pytest
from structlog.testing import capture_logs

from bitnexus.node.config import NodeConfig
from bitnexus.node.process import run as cli_run
from bitnexus.node.system.files.file_systems import network_file_system


def mounts_in(folder, kind):
    """Return Linux's mount list with the directory on a file system of this type."""
    device = folder.stat().st_dev
    place = f"{os.major(device)}:{os.minor(device)}"
    file = folder / "mountinfo"
    file.write_text(
        "22 28 0:20 / /sys rw,nosuid shared:7 - sysfs sysfs rw\n"
        f"41 28 {place} / /mnt/a\\040b rw,relatime shared:9 - {kind} nas:/volume rw,vers=4.2\n"
    )
    return file


@pytest.mark.parametrize("kind", ["nfs4", "cifs", "fuse.sshfs", "ceph"])
def test_network_file_system_is_found(tmp_path, kind):
    assert kind == network_file_system(tmp_path, mounts=mounts_in(tmp_path, kind))


@pytest.mark.parametrize("kind", ["ext4", "xfs", "overlay", "fuseblk", "tmpfs"])
def test_local_file_system_is_not_reported(tmp_path, kind):
    assert None is network_file_system(tmp_path, mounts=mounts_in(tmp_path, kind))


def test_this_machine_has_its_tests_on_a_local_disk(tmp_path):
    assert None is network_file_system(tmp_path)
    assert None is network_file_system(tmp_path / "absent")


def test_node_warns_at_its_start(tmp_path, monkeypatch):
    monkeypatch.setattr(cli_run, "_serve_once", AsyncMock(return_value=None))
    monkeypatch.setattr(cli_run, "network_file_system", lambda _folder: "nfs4")
    config = NodeConfig(data_dir=tmp_path, name="node1", http_port=0)
    with capture_logs() as lines:
        asyncio.run(cli_run._serve(config, None))
    assert [("data_dir_on_network", "nfs4")] == [
        (one["event"], one["file_system"]) for one in lines
    ]
