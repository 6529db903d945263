"""A node process retains freed memory and uses huge pages, unless the operator has tuned them."""

import os
import platform
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="another C library")

PAGES = 2_000
PROGRAM = f"""
from resource import RUSAGE_SELF, getrusage
from bitnexus.node.system.allocator import keep_freed_memory

keep_freed_memory()
for _ in range(3):
    before = getrusage(RUSAGE_SELF).ru_minflt
    batch = [b"x" * 100 * 4096 for _ in range({PAGES} // 100)]
    del batch
print(getrusage(RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.parametrize(
    ("tuned", "is_kept"),
    [
        ({}, True),
        ({"MALLOC_TRIM_THRESHOLD_": "0"}, False),
        ({"GLIBC_TUNABLES": "glibc.malloc.trim_threshold=0"}, False),
    ],
)
def test_a_batch_reuses_the_pages_of_the_previous_batch(tuned, is_kept):
    faults = subprocess.check_output([sys.executable, "-c", PROGRAM], env=os.environ | tuned)
    assert is_kept == (int(faults) < PAGES // 100)


HUGE_PAGES = """
import re, sys
from pathlib import Path
from bitnexus.node.system import allocator

def huge_kib():
    return int(re.search(r"AnonHugePages: +(\\d+)", Path("/proc/self/smaps_rollup").read_text())[1])

heap = [str(number) for number in range(300_000)]
allocator._HUGE_PAGE_MODE = Path(sys.argv[1])
before = huge_kib()
allocator.use_huge_pages()
assert heap == [str(number) for number in range(300_000)]
print(huge_kib() - before)
"""


@pytest.mark.parametrize("mode", ["always [madvise] never", "always madvise [never]", None])
def test_the_heap_gets_huge_pages_unless_they_are_disabled_or_unavailable(tmp_path, mode):
    setting = Path("/sys/kernel/mm/transparent_hugepage/enabled")
    version = tuple(map(int, re.findall(r"\d+", platform.release())[:2]))
    if version < (6, 1) or not setting.exists() or "[madvise]" not in setting.read_text():
        pytest.skip("needs Linux 6.1 with transparent huge pages on request")
    if mode is not None:
        (tmp_path / "mode").write_text(mode)
    added_kib = subprocess.check_output([sys.executable, "-c", HUGE_PAGES, tmp_path / "mode"])
    assert ("[madvise]" in (mode or "")) == (int(added_kib) > 0)
