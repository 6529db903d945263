"""Nodes addressed by host name, as in containers, while one host's address changes."""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cluster.test_new_cluster import may_mount
from tests.node.cli_stage import run

pytestmark = [
    pytest.mark.skipif(
        not may_mount() or shutil.which("ip") is None, reason="needs root, namespaces and iproute2"
    ),
]

NAMES = ("node1", "node2", "node3")
TIMEOUT_S = 60.0
OF_HOSTS = Path("/etc/netns")
"""The per-namespace files that `ip netns exec` mounts over /etc."""


class Hosts:
    """A network namespace for each name, and one for clients that joins them."""

    def __init__(self, stack, base):
        self.file = base / "hosts"
        self.places = {name: f"bnx{os.getpid()}-{name[-1]}" for name in (*NAMES, "client0")}
        self.addresses = {name: f"10.77.0.{number}" for number, name in enumerate(NAMES, 1)}
        self.write()
        for place in self.places.values():
            self.ip("netns", "add", place)
            stack.callback(self.ip, "netns", "del", place)
            (OF_HOSTS / place).mkdir(parents=True)
            stack.callback(shutil.rmtree, OF_HOSTS / place)
            (OF_HOSTS / place / "hosts").symlink_to(self.file)
            self.ip("-n", place, "link", "set", "lo", "up")
        hub = ("-n", self.places["client0"])
        self.ip(*hub, "link", "add", "hub", "type", "bridge")
        self.ip(*hub, "addr", "add", "10.77.0.99/24", "dev", "hub")
        self.ip(*hub, "link", "set", "hub", "up")
        for name, address in self.addresses.items():
            ends = ("type", "veth", "peer", "name", "eth0", "netns", self.places[name])
            self.ip(*hub, "link", "add", name, *ends)
            self.ip(*hub, "link", "set", name, "master", "hub", "up")
            self.ip("-n", self.places[name], "addr", "add", f"{address}/24", "dev", "eth0")
            self.ip("-n", self.places[name], "link", "set", "eth0", "up")

    def ip(self, *arguments):
        subprocess.run(["ip", *arguments], check=True)

    def write(self):
        lines = (f"{address} {name}\n" for name, address in self.addresses.items())
        self.file.write_text("127.0.0.1 localhost\n" + "".join(lines))

    def move(self, name, address):
        own = ("-n", self.places[name], "addr")
        self.ip(*own, "del", f"{self.addresses[name]}/24", "dev", "eth0")
        self.ip(*own, "add", f"{address}/24", "dev", "eth0")
        self.addresses[name] = address
        self.write()

    def command(self, name, *arguments):
        return ["ip", "netns", "exec", self.places[name], sys.executable, "-m", *arguments]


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
