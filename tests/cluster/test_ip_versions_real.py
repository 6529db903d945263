"""Named nodes form a cluster and pass the operator's checks with only IPv6, or with only IPv4.

Each test has a private network with only loopback, so its fixed ports cannot collide.
"""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.node.cli_stage import run
from tests.programs import require_program
from tests.support.node_process import NODE_RUN, PYTHON, NodeProcess
from tests.support.secured_cluster import NAMES, SecuredCluster
from tests.support.waiting import block_until

UNSHARE = ("unshare", "--net", "--mount")
IPV6_ONLY = ("::1", "bindv6only")
IPV6_DISABLED = ("127.0.0.1", "conf/all/disable_ipv6")
KERNEL_WITHOUT_IPV6 = """
import errno, socket
create = socket.socket.__init__
def refuse_ipv6(self, family=-1, *rest, **named):
    if family == socket.AF_INET6:
        raise OSError(errno.EAFNOSUPPORT, "Address family not supported by protocol")
    create(self, family, *rest, **named)
socket.socket.__init__ = refuse_ipv6
"""


class Network:
    """The directories of a new cluster, and a namespace in which its names resolve to `address`."""

    def __init__(self, stack, base, address, ipv6_setting, size=3):
        if subprocess.call([*UNSHARE, "true"]):
            pytest.skip("creating a network namespace needs root")
        self.stack, self.home = stack, base / "ledger"
        options = {"--nodes": "node", "--peer-port": "700", "--http-port": "800"}
        lists = (
            f"{option}={','.join(f'{prefix}{n + 1}' for n in range(size))}"
            for option, prefix in options.items()
        )
        assert 0 == run("cluster", "new", "a", *lists, "--folder", self.home).code
        (base / "hosts").write_text(f"{address} {' '.join(NAMES)}\n")
        script = (
            f"{require_program('ip')} link set lo up && mount --bind hosts /etc/hosts && "
            f"echo 1 > /proc/sys/net/ipv6/{ipv6_setting} && echo ready && exec cat"
        )
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        owner = stack.enter_context(
            subprocess.Popen([*UNSHARE, "sh", "-c", script], cwd=base, **pipes)
        )
        assert b"ready\n" == owner.stdout.readline()
        self.enter = ("nsenter", "--net", "--mount", f"--target={owner.pid}", f"--wd={self.home}")
        self.env = os.environ | SecuredCluster(self.home).env
        self.env["BITNEXUS_NODES"] = "https://node1:8001"

    def start(self, name):
        node = NodeProcess(self.home / name, program=NODE_RUN, prefix=self.enter, env=self.env)
        return self.stack.enter_context(node)

    def run(self, line):
        command = [*self.enter, *PYTHON, "-m", "bitnexus.cluster", *line.split()]
        return subprocess.run(command, env=self.env, capture_output=True, text=True, check=False)

    def until(self, line, text=""):
        block_until(lambda: (done := self.run(line)).returncode == 0 and text in done.stdout)

    def configure(self, name, old, new):
        file = self.home / name / "node.toml"
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def test_cluster_with_only_ipv6_names_forms_and_reports_a_stopped_voter(stack, tmp_path):
    network = Network(stack, tmp_path, *IPV6_ONLY)
    network.configure("node2", '"::"', '"node2"')  # as `node init` writes it
    *_, third = map(network.start, NAMES)
    assert 0 == network.run("node wait --data-dir node1").returncode
    network.until("status --strict --timeout 20")
    third.stop()
    network.until("status")
    strict = network.run("status --strict --timeout 4")
    assert (15, True) == (strict.returncode, "voter node3 is not ready" in strict.stderr)
    removals = (network.run("member remove node3 --if-needed --json") for _ in range(2))
    assert [True, False] == [json.loads(one.stdout)["changed"] for one in removals]
    assert 0 == network.run("status --strict --timeout 60").returncode


@pytest.mark.parametrize("has_ipv6_sockets", [True, False])
def test_named_node_runs_without_ipv6(stack, tmp_path, has_ipv6_sockets):
    network = Network(stack, tmp_path, *IPV6_DISABLED, size=1)
    if not has_ipv6_sockets:
        (tmp_path / "sitecustomize.py").write_text(KERNEL_WITHOUT_IPV6)
        network.env["PYTHONPATH"] = str(tmp_path)
    node = network.start("node1")
    assert 0 == network.run("node wait --data-dir node1").returncode
    connect = "import socket; socket.create_connection(('node1', 7001)).close()"
    subprocess.run([*network.enter, sys.executable, "-c", connect], check=True)
    sockets = subprocess.check_output([*network.enter, "cat", "/proc/net/tcp6"], text=True)
    assert has_ipv6_sockets == (f":{7001:X} " in sockets)
    network.env["BITNEXUS_TOKEN"] = "invalid"
    assert 28 == network.run("member list").returncode
    node.stop()
    denial = next(line for line in node.log.read_text().splitlines() if "denied" in line)
    assert (True, False) == ("127.0.0.1" in denial, "::ffff:" in denial)


@pytest.mark.thorough
def test_stopped_voter_is_silent_while_its_clone_runs(stack, tmp_path):
    network = Network(stack, tmp_path, *IPV6_DISABLED)
    *_, third = map(network.start, NAMES)
    network.until("status", "All 3 nodes in sync")
    third.stop()
    shutil.copytree(network.home / "node3", network.home / "clone")
    network.configure("clone", "7003", "7004")
    network.configure("clone", "8003", "8004")
    clone = network.start("clone")
    assert 0 == network.run("node wait --live --data-dir clone").returncode
    network.until("status", "SILENT: no response from node3")
    assert clone.is_running
