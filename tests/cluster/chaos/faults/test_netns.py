"""Nodes in network namespaces: separate addresses, partitions with nft, and cleanup.

The tests are skipped without root or without the programs that `netns` needs.
"""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from bitnexus.cluster.chaos.faults import netns
from tests.house_rules import ROOT
from tests.support.subprocesses import run_captured

SCENARIO = """
name = "cables"
story = "The leader's cable is pulled."
duration_s = 2.5
quiet_s = 1
postgres = false
[[fault]]
kind = "isolate"
at_s = 0.2
for_s = 1.5
target = "leader"
[[fault]]
kind = "member-change"
at_s = 2
for_s = 0.2
"""

needs_root = pytest.mark.skipif(netns.missing() is not None, reason=str(netns.missing()))


def command(folder, scenario, *arguments):
    """Returns the command that runs a scenario in namespaces."""
    file = folder / "scenario.toml"
    file.write_text(scenario)
    run = (
        sys.executable,
        "-m",
        "bitnexus.cluster.cli.app",
        "chaos",
        "run",
        str(file),
        "--network",
        "netns",
    )
    return [*run, "--out", str(folder / "out"), *arguments]


def namespaces(mark=""):
    """Returns the network namespaces of the processes whose environment contains `mark`."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if mark.encode() in (process / "environ").read_bytes():
                found.add(str((process / "ns/net").readlink()))
        except OSError:
            continue  # the process has just exited
    return found


CUTS = """
import subprocess, sys
from bitnexus.cluster.chaos.faults import netns
from bitnexus.cluster.chaos.history import CLIENTS
from bitnexus.cluster.chaos.sites.proxy import Condition, Links

LISTEN = "import socket; s = socket.create_server(('0.0.0.0', 5000)); print(flush=True); s.accept()"
LISTEN += "\\nwhile True: s.accept()"
CALL = "import socket, sys; socket.create_connection((sys.argv[1], 5000), float(sys.argv[2]))"
BRIEFLY, LONG = "0.2", "60"

def hears(inside, host, timeout_s):
    command = [*inside, sys.executable, "-c", CALL, host, timeout_s]
    return subprocess.run(command, stderr=subprocess.DEVNULL).returncode == 0

netns.enter()
cables = netns.NamespaceLinks(Links(None))
for name in ("a", "b", "c"):
    cables.plug(name)
a, c, b = cables.inside("a"), cables.inside("c"), cables.host("b")
listener = subprocess.Popen(
    [*cables.inside("b"), sys.executable, "-c", LISTEN], stdout=subprocess.PIPE
)
listener.stdout.readline()
try:
    assert hears(a, b, LONG)
    cables.put(1, [("a", "b"), (CLIENTS, "b")], Condition(cut=True))
    cables.put(2, [("a", "b")], Condition(swallow=True))
    assert not hears(a, b, BRIEFLY)
    assert not hears((), b, BRIEFLY)
    assert hears(c, b, LONG)
    assert hears((), cables.watched_host("b"), LONG)
    assert cables.effect_of(1)["packets_dropped"] > cables.effect_of(2)["packets_dropped"] > 0
    cables.lift(1)
    assert not hears(a, b, BRIEFLY)
    assert hears((), b, LONG)
    cables.lift(2)
    assert hears(a, b, LONG)
finally:
    listener.kill()
"""


@needs_root
def test_cut_link_carries_nothing():
    """Other links and the harness's access still work, and overlapping cuts must both end."""
    done = run_captured([sys.executable, "-c", CUTS], cwd=ROOT)
    assert 0 == done.returncode, done.stderr


@needs_root
@pytest.mark.thorough
def test_cluster_survives_faults_in_namespaces(tmp_path):
    """The leader is isolated, a node joins and leaves, and no rule is violated."""
    done = subprocess.run(
        command(tmp_path, SCENARIO, "--json"),
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=150,
        check=False,
    )
    assert 0 == done.returncode, done.stdout + done.stderr
    assert {"isolate": 1, "member-change": 1} == json.loads(done.stdout)["verdict"]["faults"]


@needs_root
def test_a_killed_run_leaves_no_network(tmp_path):
    mark = str(tmp_path)  # other processes may create and delete namespaces too
    # The run reports progress every few seconds, and must last until the first report.
    long = SCENARIO.partition("[[fault]]")[0].replace("duration_s = 2.5", "duration_s = 60")
    environment = os.environ | {"RUN_OF_A_TEST": mark}
    with subprocess.Popen(
        command(tmp_path, long), cwd=ROOT, env=environment, stderr=subprocess.PIPE, text=True
    ) as process:
        for line in process.stderr:
            if "under faults" in line:
                break
        made = namespaces(mark)
        assert 4 == len(made), "three nodes, and the harness"
        process.send_signal(signal.SIGKILL)
    deadline = time.monotonic() + 60
    while (left := namespaces() & made) and time.monotonic() < deadline:
        time.sleep(0.05)  # there is no event for the exit of the children
    assert not left


@needs_root
def test_link_delays_are_refused_with_namespaces(tmp_path):
    slow = SCENARIO.replace("isolate", "slow-links")
    done = run_captured(command(tmp_path, slow), cwd=ROOT)
    assert 2 == done.returncode
    assert "slow-links is not supported with --network netns" in done.stderr
