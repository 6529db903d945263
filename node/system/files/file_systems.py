"""Reads the mount table, to detect an unmounted volume and network file systems.

LMDB depends on mmap and file locks. A network file system may serve stale pages or lose locks,
which can damage the chain or let two nodes use one directory. Only Linux has the mount table.
"""

import os
import re
from pathlib import Path
from typing import Final

_MOUNTS: Final = Path("/proc/self/mountinfo")
_NETWORK_TYPES: Final = frozenset(
    {"afs", "beegfs", "ceph", "cifs", "lustre", "nfs", "nfs4", "smb3", "smbfs"}
    | {f"fuse.{name}" for name in ("ceph-fuse", "glusterfs", "juicefs", "sshfs")}
    | {f"fuse.{name}" for name in ("gcsfuse", "rclone", "s3fs")}
)
"""File systems that several machines can mount. A virtual machine's shared folder is local."""


def network_file_system(directory: Path, *, mounts: Path = _MOUNTS) -> str | None:
    """Return the file system type if the directory is on a network file system, else None."""
    try:
        device = directory.stat().st_dev
        lines = mounts.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return None
    place = f"{os.major(device)}:{os.minor(device)}"
    for line in lines:
        # Format: "36 35 98:0 /root /mount/point rw [optional fields] - type source options".
        mount, _, kind = line.partition(" - ")
        if mount.split()[2:3] == [place]:
            name = kind.partition(" ")[0]
            return name if name in _NETWORK_TYPES else None
    return None


def mount_of(path: Path, *, mounts: Path = _MOUNTS) -> str:
    """Describe the mount that contains a path, without the device numbers, which a reboot changes.

    The text has the mount point, the directory of the volume that is mounted there, and its type.
    """
    try:
        lines = mounts.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return ""
    found = {}
    for line in lines:  # a later mount hides an earlier mount at the same point
        mount, _, kind = line.partition(" - ")
        root, point = mount.split(" ")[3:5]
        unescaped = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), point)
        found[Path(unescaped)] = f"{point} {root} {kind.partition(' ')[0]}"
    resolved = path.resolve()
    return next((found[place] for place in (resolved, *resolved.parents) if place in found), "")
