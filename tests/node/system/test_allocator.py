"""A node process retains freed memory unless the operator has tuned the allocator."""

import os
import platform
import subprocess
import sys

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
