"""Node processes under the supervisor of `bitnexus up`, without TLS or tokens, for async tests."""

import re

from bitnexus import LedgerClient
from bitnexus.cluster.local.directory import Shape
from bitnexus.cluster.local.supervisor import ClusterOptions, LocalCluster, node_command
from tests.support.http_servers import http_client
from tests.support.node_process import PYTHON
from tests.support.waiting import TIMEOUT_S


def local_cluster(data_dir, *, nodes=3, node1=None, report=print, **options):
    """Return a cluster on free ports. `node1` is a script that replaces the first node."""

    def command(directory):
        if node1 and directory.name == "node1":
            return *PYTHON, str(node1), "--data-dir", str(directory)
        return node_command(directory)

    options.setdefault("new_chain_format", 1)  # no switch block competes with a test's blocks
    options = {"shape": Shape(nodes=nodes, http_port=0), "command": command} | options
    return LocalCluster(ClusterOptions(data_dir=data_dir, **options), report=report)


async def metric(url, name):
    async with http_client(timeout=TIMEOUT_S) as http:
        text = (await http.get(f"{url}/metrics")).text
    return float(re.search(rf"(?m)^bitnexus_{name}(?:{{.*}})? (\S+)", text)[1])


async def alarms(url, code):
    async with LedgerClient(url) as ledger:
        return [one for one in (await ledger.cluster()).alarms if one.startswith(code)]
