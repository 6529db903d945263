"""Nodes load the same C library as the tests, and none under `tools.c_library absent`."""

import re
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from bitnexus.consensus.compiled import LIBRARY
from bitnexus.node.client.ledger import LedgerClient
from tests.support.local_cluster import local_cluster

pytestmark = [
    pytest.mark.asyncio,
    pytest.mark.skipif(sys.platform != "linux", reason="reads the mapped files in /proc"),
]
EXPECTED = set() if LIBRARY is None else {str(Path(LIBRARY._name).resolve())}


def mapped_libraries(directory):
    """Yield the C libraries of each process that has mapped a file in the directory."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has exited, or belongs to another user
            maps = (process / "maps").read_text(errors="replace")
            if f"{directory}/" in maps:
                yield set(re.findall(r"/.*/_compiled\..*", maps))


async def test_nodes_load_the_same_library_as_the_tests(tmp_path):
    async with local_cluster(tmp_path, nodes=1) as cluster, LedgerClient(cluster.urls) as ledger:
        await ledger.record_transaction(user_id="ada", kind="order", payload=1)
        found = list(mapped_libraries(tmp_path))
    assert found
    assert [EXPECTED] * len(found) == found
