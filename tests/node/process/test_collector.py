"""Growth of the memory starts a garbage collection."""

import subprocess
import sys

import pytest

from bitnexus.node.process import collector

LEAKING = """
import asyncio, gc, os
from bitnexus.cluster.bench.processes import own_memory_mib
from bitnexus.node.process import collector
from bitnexus.node.system import allocator

async def leak():
    collector.CHECK_INTERVAL_S, collector.MAX_TIME_SHARE = 0, float("inf")
    collector.collect_on_growth()
    used, kept = [], []
    for number in range(400):
        cycle = [b"x" * (1 << 20)]
        cycle.append(cycle)
        if number % 60 == 0:
            kept.append(b"x" * (1 << 20))  # keeps the heap from shrinking
        used.append(own_memory_mib([os.getpid()]))
        await asyncio.sleep(0)
    print(max(used) - used[0])

gc.disable()
allocator.keep_freed_memory()
asyncio.run(leak())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_cycles_of_400_mib_add_less_than_100_mib():
    assert 50 < float(subprocess.check_output([sys.executable, "-c", LEAKING]).split()[-1]) < 100


def test_growth_counts_from_the_minimum_since_the_last_collection(monkeypatch):
    used_mib, collected_at = [100], []
    monkeypatch.setattr(collector.gc, "collect", lambda: collected_at.append(used_mib[-1]))
    checked = collector.GrowthCollector(lambda: used_mib[-1] << 20)
    for mib in (163, 164, 165, 227, 50, 113, 114):
        used_mib.append(mib)
        checked.check()
    assert [164, 114] == collected_at
