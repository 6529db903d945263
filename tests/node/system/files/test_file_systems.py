"""Detection of a data directory on a network file system."""

import os
from pathlib import Path

import pytest

from bitnexus.node.config import ConfigError
from bitnexus.node.process import run as cli_run
from bitnexus.node.system.files.file_systems import mount_of, network_file_system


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


@pytest.mark.parametrize(
    "kind", ["ext4", "xfs", "overlay", "fuseblk", "tmpfs", "9p", "fuse.fuse-overlayfs"]
)
def test_local_file_system_is_not_reported(tmp_path, kind):
    assert None is network_file_system(tmp_path, mounts=mounts_in(tmp_path, kind))


def test_this_machine_has_its_tests_on_a_local_disk(tmp_path):
    assert None is network_file_system(tmp_path)
    assert None is network_file_system(tmp_path / "absent")


def test_a_mount_is_identified_without_its_device_number(tmp_path):
    def mount(*lines):
        (tmp_path / "mounts").write_text("\n".join(["1 0 8:1 / / rw - ext4 /dev/a rw", *lines]))
        return mount_of(Path("/mnt/our backups/ledger"), mounts=tmp_path / "mounts")

    mounted = mount(r"2 1 8:2 / /mnt/our\040backups rw - ext4 /dev/b rw")
    assert mounted == mount(r"7 1 8:9 / /mnt/our\040backups rw shared:1 - ext4 /dev/c rw")
    assert mounted != mount()
    assert mount() == mount("2 1 8:2 / /mnt/our rw - ext4 /dev/b rw")
    # A container has a bind mount at the same point, also if the host has not mounted the volume.
    assert mounted != mount(r"2 1 8:1 /mnt/nas /mnt/our\040backups rw - ext4 /dev/a rw")


@pytest.mark.parametrize("name", ["chain", "index"])
def test_node_refuses_a_link_to_a_network_file_system(tmp_path, monkeypatch, name):
    (share := tmp_path / "share").mkdir()
    (tmp_path / name).symlink_to(share)
    kinds = {share: "nfs4"}
    monkeypatch.setattr(cli_run, "network_file_system", lambda path: kinds.get(path.resolve()))
    (tmp_path / "node.toml").write_text('name = "node1"\nhttp_port = 0\n')
    with pytest.raises(ConfigError, match=rf"{name}.*network file system \(nfs4\)"):
        cli_run.run_node(tmp_path)


def test_node_refuses_to_start(tmp_path, monkeypatch):
    monkeypatch.setattr(cli_run, "network_file_system", lambda _folder: "nfs4")
    (tmp_path / "node.toml").write_text('name = "node1"\nhttp_port = 0\n')
    with pytest.raises(ConfigError, match=r"network file system \(nfs4\)"):
        cli_run.run_node(tmp_path)
    assert ["node.toml"] == [file.name for file in tmp_path.iterdir()]
