"""Nodes addressed by host name, as in containers, while one host's address changes."""

import os
import subprocess
from contextlib import ExitStack

import pytest

from tests.cluster.hosts import NAMES, NEEDS_NAMESPACES, Hosts
from tests.node.cli_stage import run

pytestmark = NEEDS_NAMESPACES

TIMEOUT_S = 60.0


@pytest.mark.thorough
def test_host_gets_another_address_while_its_node_runs(tmp_path):
    ledger = tmp_path / "ledger"
    assert 0 == run("cluster", "new", "a", "--nodes", ",".join(NAMES), "--folder", ledger).code
    token = (ledger / "administrator.token").read_text().strip()
    env = os.environ | {"SSL_CERT_FILE": str(ledger / "ca.crt"), "BITNEXUS_TOKEN": token}
    with ExitStack() as stack:
        hosts = Hosts(stack, tmp_path)

        def submit():
            what = ("--user", "ada", "--kind", "a", "--payload", "1", "--timeout", str(TIMEOUT_S))
            ask = ("bitnexus.cluster", "submit", *what, "--node", "https://node3:8001")
            command = hosts.command("client0", *ask)
            done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
            assert 0 == done.returncode, done.stderr

        nodes = {}
        for name in NAMES:
            command = hosts.command(name, "bitnexus.node", "--data-dir", str(ledger / name))
            nodes[name] = stack.enter_context(subprocess.Popen(command))
            stack.callback(nodes[name].kill)
        submit()
        hosts.move("node3", "10.77.0.33")
        nodes["node2"].kill()  # commits now need the node that moved
        submit()
