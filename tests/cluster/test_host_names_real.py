"""Nodes addressed by host name, as in containers, while one host's address changes."""

import os
import subprocess

import pytest

from tests.cluster.hosts import NAMES, NEEDS_NAMESPACES, Hosts
from tests.node.cli_stage import run
from tests.support.node_process import PYTHON, NodeProcess
from tests.support.secured_cluster import SUBMIT, SecuredCluster

pytestmark = NEEDS_NAMESPACES

TIMEOUT_S = 60.0


@pytest.mark.thorough
def test_host_gets_another_address_while_its_node_runs(tmp_path):
    ledger = tmp_path / "ledger"
    assert 0 == run("cluster", "new", "a", "--nodes", ",".join(NAMES), "--folder", ledger).code
    with SecuredCluster(ledger) as site:
        hosts, env = Hosts(site, tmp_path), os.environ | site.env

        def submit():
            ask = (*SUBMIT, "--timeout", str(TIMEOUT_S), "--node", "https://node3:8001")
            command = [*hosts.prefix("client0"), *PYTHON, "-m", "bitnexus.cluster", *ask]
            done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
            assert 0 == done.returncode, done.stderr

        for name in NAMES:
            node = NodeProcess(ledger / name, prefix=hosts.prefix(name))
            site.nodes[name] = site.enter_context(node)
        submit()
        hosts.move("node3", "10.77.0.33")
        site.kill("node2")  # commits now need the node that moved
        submit()
