"""Describes the environment of a benchmark run: machine, library versions and git commit."""

import importlib.metadata
import os
import platform
import subprocess
from pathlib import Path
from typing import Final

import lmdb
import zmq

from bitnexus.cluster.bench.figures import Machine
from bitnexus.node import VERSION

UNKNOWN: Final = "unknown"
_ROOT: Final = Path(__file__).resolve().parents[2]
_PACKAGES: Final = (
    "httptools",
    "lmdb",
    "msgspec",
    "psycopg",
    "PyNaCl",
    "pyzmq",
    "uvloop",
)


def describe_machine(directory: Path) -> Machine:
    cpu_info = Path("/proc/cpuinfo").read_text(encoding="utf-8")
    mounts = Path("/proc/mounts").read_text(encoding="utf-8")
    memory = _value_of(Path("/proc/meminfo").read_text(encoding="ascii"), "MemTotal")
    return Machine(
        cpu=_value_of(cpu_info, "model name"),
        cores=len(os.sched_getaffinity(0)),
        memory_mib=int(memory.split()[0]) // 1024,
        kernel=platform.release(),
        disk=find_file_system(mounts, directory.resolve()),
    )


def describe_versions() -> dict[str, str]:
    versions = {"bitnexus": VERSION, "python": platform.python_version()}
    versions |= {name: importlib.metadata.version(name) for name in _PACKAGES}
    versions["liblmdb"] = ".".join(map(str, lmdb.version()))
    versions["libzmq"] = zmq.zmq_version()
    return versions


def describe_commit() -> str:
    """Return the checked-out commit, followed by "+" if the working tree is dirty."""
    command = ("git", "-C", str(_ROOT), "describe", "--always", "--abbrev=40", "--dirty=+")
    try:
        found = subprocess.run(
            (*command, "--exclude=*"), capture_output=True, text=True, check=True
        )
    except OSError, subprocess.CalledProcessError:
        return UNKNOWN
    return found.stdout.strip()


def find_file_system(mounts: str, directory: Path) -> str:
    """Return the type and device of the mount that contains a directory, given /proc/mounts."""
    best = ("", UNKNOWN)
    for line in mounts.splitlines():
        device, point, kind = line.split()[:3]
        if directory.is_relative_to(point) and len(point) >= len(best[0]):
            best = point, f"{kind} on {device}"
    return best[1]


def _value_of(text: str, name: str) -> str:
    for line in text.splitlines():
        key, _, value = line.partition(":")
        if key.strip() == name:
            return value.strip()
    return UNKNOWN
