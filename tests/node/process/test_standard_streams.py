"""Each entry point treats a standard stream that it starts without as the null device."""

import os
import subprocess
import sys

import pytest

from tests.node.real_nodes import cluster_folders
from tests.support.node_process import configure

ALL = "<&- >&- 2>&-"
COMMAND = ("-m", "bitnexus.cluster")
RUN_NODE = """
import os, runpy, signal, sys
from bitnexus.node.runtime.node import Node

async def start_then_stop(node, start=Node.start):
    assert None not in (sys.stdin, sys.stdout, sys.stderr), "the entry point opens the streams"
    await start(node)
    os.kill(os.getpid(), signal.SIGTERM)

Node.start = start_then_stop
runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
"""
EMBEDDED = """
import sys, uvloop
from pathlib import Path
from bitnexus import Node, load_config

async def main():
    async with Node(load_config(Path(sys.argv[1]))):
        pass

uvloop.run(main())
assert sys.stdout is None, "a library leaves the streams of its host alone"
"""


def python(closed, *arguments, env=None):
    """Run Python after the shell's redirections `closed`."""
    command = ["sh", "-c", f'exec "$@" {closed}', "sh", sys.executable, *map(str, arguments)]
    return subprocess.run(
        command, capture_output=True, text=True, env=env, timeout=120, check=False
    )


def test_missing_streams_are_null_in_the_process_and_in_its_children():
    child = "from os import *; assert all(path.samestat(fstat(n), stat(devnull)) for n in range(3))"
    program = f"""
import subprocess, sys
from bitnexus.node.system.standard_streams import open_missing_streams
open_missing_streams()
assert sys.stdin.buffer.read() == b""
for stream in (sys.stdout, sys.stderr):
    stream.write("\\udc80")
    stream.buffer.write(b"text")
subprocess.run([sys.executable, "-c", {child!r}], check=True)
"""
    assert 0 == python(ALL, "-c", program).returncode


def test_open_streams_need_no_null_device(tmp_path):
    program = f"""
import os
from bitnexus.node.system.standard_streams import open_missing_streams
os.devnull = {str(tmp_path / "missing")!r}
open_missing_streams()
"""
    assert "" == python("</dev/null", "-c", program).stderr


@pytest.mark.parametrize("closed", [">&-", ALL])
def test_transfer_pays_and_succeeds(closed, served):
    source, target = (f"streams-{len(closed)}:{name}" for name in ("a", "b"))
    with served.ledger() as ledger:
        for name in (source, target):
            ledger.open_account(name, currency="EUR", floor=None)
        words = ("transfer", source, target, "5", "EUR", "--node", served.url)
        ended = python(
            closed, *COMMAND, *words, env=os.environ | {"BITNEXUS_TOKEN": served.tokens["admin"]}
        )
        assert 0 == ended.returncode, ended.stderr
        assert 5 == ledger.account(target).balance


def test_error_keeps_its_exit_code_and_stays_out_of_standard_output():
    arguments = (*COMMAND, "import", "-", "--account", "a", "--counter-account", "b")
    expected = python("</dev/null 2>/dev/null", *arguments)
    ended = python("<&- 2>&-", *arguments)
    assert (expected.returncode, expected.stdout) == (ended.returncode, ended.stdout)


@pytest.mark.parametrize("closed", ["<&-", ALL])
@pytest.mark.parametrize(
    "entry", ["bitnexus.node", "bitnexus.cluster node run", "bitnexus.cluster.cli.app node run"]
)
def test_node_starts_and_stops_cleanly(entry, closed, tmp_path):
    (config,) = cluster_folders(tmp_path, 1)
    configure(config.data_dir, http_port=0)
    ended = python(closed, "-c", RUN_NODE, *entry.split(), "--data-dir", config.data_dir)
    assert 0 == ended.returncode, ended.stderr


def test_embedded_node_starts_and_stops_cleanly(tmp_path):
    (config,) = cluster_folders(tmp_path, 1)
    configure(config.data_dir, http_port=0)
    assert 0 == python(ALL, "-c", EMBEDDED, config.data_dir).returncode


def test_init_container_reads_an_empty_request():
    ended = python("<&-", "-m", "bitnexus.cluster.kubernetes", "request")
    expected = python("</dev/null", "-m", "bitnexus.cluster.kubernetes", "request")
    assert expected.stderr == ended.stderr
