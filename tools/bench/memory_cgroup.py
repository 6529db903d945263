"""Limits the memory of a benchmark's processes, including their page cache, with a Linux cgroup."""

from __future__ import annotations

import os
import re
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bitnexus.cluster.bench.figures import BenchError
from bitnexus.cluster.bench.processes import find_in

if TYPE_CHECKING:
    from collections.abc import Iterator

_ROOT: Final = "/sys/fs/cgroup"


@contextmanager
def memory_limit(mib: int, parent: Path | None) -> Iterator[tuple[str, ...]]:
    """Yield the prefix that runs a command in a new cgroup without swap. 0 means no cgroup.

    The default `parent` is this process's cgroup. Raises BenchError if the kernel kills a process.
    """
    if not mib:
        yield ()
        return
    group = (parent or _own_cgroup()) / f"bitnexus-bench-{os.getpid()}"
    group.mkdir()
    try:
        events = _set_limit(group, mib << 20)
        yield "sh", "-c", 'echo $$ > "$0" && exec "$@"', str(group / "cgroup.procs")
        if kills := int(find_in(events.read_text(), r"oom_kill (\d+)")[0]):
            raise BenchError(f"the kernel killed {kills} processes at the limit of {mib} MiB")
    finally:
        while (group / "cgroup.procs").read_text():  # a node's children exit after the node
            time.sleep(0.1)
        group.rmdir()


def _own_cgroup() -> Path:
    text = Path("/proc/self/cgroup").read_text(encoding="utf-8")
    if version_1 := re.search(r":memory:/(.*)", text):
        return Path(_ROOT, "memory", version_1[1])
    return Path(_ROOT, *find_in(text, r"0::/(.*)"))


def _set_limit(group: Path, limit_bytes: int) -> Path:
    """Set the limit in either version of cgroups, and return the file that counts the kills."""
    for limit, swap, events in (
        ("memory.max", "memory.swap.max", "memory.events"),
        ("memory.limit_in_bytes", "memory.swappiness", "memory.oom_control"),
    ):
        if (group / limit).exists():
            (group / limit).write_text(str(limit_bytes))
            (group / swap).write_text("0")
            return group / events
    raise BenchError(f"{group.parent} does not delegate the memory controller. Pass --cgroup")
