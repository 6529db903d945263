"""A cluster with TLS and tokens, with a process for each node, and its operator's commands."""

import signal
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from bitnexus import Ledger
from tests.node.cli_stage import run
from tests.node.real_nodes import free_ports
from tests.support.node_process import NodeProcess

NAMES = ("node1", "node2", "node3")
SUBMIT = ("submit", "--user", "alice", "--kind", "deposit", "--payload", "1")
TIMEOUT_S = 30.0
NOBODY = 65_534
AS_NOBODY = (
    *("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"),
    # Allows reading a Python in root's home. Writing still requires ownership.
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),
)


@pytest.fixture
def base():
    """Yield a directory that other users can enter, unlike pytest's `tmp_path`."""
    with tempfile.TemporaryDirectory(prefix="bitnexus-") as name:
        Path(name).chmod(0o755)
        yield Path(name)


class SecuredCluster(ExitStack):
    """A directory of `cluster new` or `cluster restore`. Leaving `with` stops its nodes."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self.nodes = Path(folder), {}
        self.urls = self.env["BITNEXUS_NODES"].split(",")

    @classmethod
    def new(cls, folder, *options, size=3):
        """Create the directory of a new cluster on free ports. No node runs yet."""
        peer, http = (",".join(map(str, free_ports(size))) for _ in range(2))
        hosts = ("--nodes", ",".join(["127.0.0.1"] * size), "--tls-san", "ledger.example")
        options = (*hosts, "--peer-port", peer, "--http-port", http, *options)
        assert "" == expect("cluster", "new", "shop", *options, "--folder", folder, "--json").stderr
        return cls(folder)

    @property
    def env(self):
        """Return the environment variables that client.sh sets."""
        script = ". ./client.sh && env"
        done = subprocess.run(
            ["sh", "-c", script], cwd=self.folder, capture_output=True, text=True, check=True
        )
        lines = (line.partition("=") for line in done.stdout.splitlines())
        return {name: value for name, _, value in lines if name.startswith(("BITNEXUS", "SSL"))}

    def start(self, *names, prefix=()):
        """Start nodes, and wait until they listen."""
        for name in names:
            self.nodes[name] = self.enter_context(NodeProcess(self.folder / name, prefix=prefix))
        for name in names:
            self.nodes[name].wait_listening()

    def kill(self, *names):
        """Kill these nodes, or all nodes. They freeze first, so that none starts an election."""
        for number in signal.SIGSTOP, signal.SIGKILL:
            for name in names or self.nodes:
                self.nodes[name].signal(number)

    def run(self, *arguments):
        """Run a command as the administrator, and assert that it succeeds."""
        return expect(*arguments, env=self.env)

    def add(self, *options):
        """Create the directory of another node on free ports."""
        return self.run("cluster", "add", self.folder, *free_address(), *options)

    def ledger(self, urls=None):
        env = self.env
        trust = {"token": env["BITNEXUS_TOKEN"], "ca_file": env["SSL_CERT_FILE"]}
        return Ledger(urls or env["BITNEXUS_NODES"], timeout_s=TIMEOUT_S, **trust)


def free_address():
    """Return the options of `cluster add` or `cluster restore` for a node on free ports."""
    peer, http = map(str, free_ports(2))
    return "--node", "127.0.0.1", "--peer-port", peer, "--http-port", http


def expect(*arguments, code=0, env=None):
    """Run `bitnexus` in this process, assert its exit code, and return the result."""
    result = run(*arguments, env=env)
    assert code == result.code, result.stderr
    return result


def command(line, code=0, token=None):
    """Run a command line like `expect`. `token` replaces the token of the environment."""
    return expect(*line.split(), code=code, env={} if token is None else {"BITNEXUS_TOKEN": token})
