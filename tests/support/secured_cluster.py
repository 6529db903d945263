"""A cluster that `cluster new` creates, with a process for each node."""

import socket
import ssl
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.node.cli_stage import run
from tests.node.real_nodes import free_ports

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


class Site:
    def __init__(self, folder, *options):
        self.folder = folder
        ports = [str(port) for port in free_ports(6)]
        hosts = ",".join(["127.0.0.1"] * 3)
        places = ("--peer-port", ",".join(ports[:3]), "--http-port", ",".join(ports[3:]))
        places += ("--tls-san", "ledger.example", *options)
        made = run(
            "cluster", "new", "shop", "--nodes", hosts, *places, "--folder", folder, "--json"
        )
        assert (0, "") == (made.code, made.stderr)
        self.nodes = made.document["nodes"]
        self.urls = [f"https://{node['http']}" for node in self.nodes]
        self.token = (folder / "administrator.token").read_text().strip()

    @property
    def env(self):
        """Return the environment variables that client.sh sets."""
        script = ". ./client.sh && env"
        done = subprocess.run(
            ["sh", "-c", script], cwd=self.folder, capture_output=True, text=True, check=True
        )
        lines = (line.partition("=") for line in done.stdout.splitlines())
        return {name: value for name, _, value in lines if name.startswith(("BITNEXUS", "SSL"))}

    def run(self, *arguments):
        result = run(*arguments, env=self.env)
        assert 0 == result.code, result.stderr
        return result

    def served_certificate(self, url):
        """Return the certificate that a node serves to a client that trusts only ca.crt."""
        parts = urlsplit(url)
        address = (parts.hostname, parts.port)
        with (
            socket.create_connection(address, timeout=TIMEOUT_S) as plain,
            strict_context(self.folder / "ca.crt").wrap_socket(
                plain, server_hostname=parts.hostname
            ) as encrypted,
        ):
            return encrypted.getpeercert(binary_form=True)


def strict_context(ca_file):
    context = ssl.create_default_context(cafile=ca_file)
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


@contextmanager
def running(folder, *, prefix=()):
    """Run the node in `folder`, under the command `prefix` if given."""
    command = (*prefix, sys.executable, "-m", "bitnexus.node", "--data-dir", str(folder))
    with subprocess.Popen(command, cwd="/") as process:
        try:
            yield process
        finally:
            process.terminate()
