"""A cluster with access control, set up manually as the documentation describes."""

import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager

from bitnexus.cluster.offline import force_recovery
from bitnexus.node.process.errors import ExitCode
from tests.node.access_stage import CERTIFICATE, write_clients
from tests.node.cli_stage import run as run_plain
from tests.node.real_nodes import free_ports

NAMES = ("node1", "node2", "node3")
TIMEOUT_S = 120
"""By default, `status` waits only 0.5 s for the other members, including their TLS handshakes."""


class Site:
    """Three node processes and an operator with a token."""

    def __init__(self, base):
        """Create the data directories without starting the nodes."""
        self.base = base
        self.access = base / "access.toml"
        ports = free_ports(6)
        self.urls = [f"https://127.0.0.1:{port}" for port in ports[3:]]
        self.env = {"SSL_CERT_FILE": str(CERTIFICATE), "BITNEXUS_NODES": ",".join(self.urls)}
        self.env["BITNEXUS_TOKEN"] = self.new_client("ops", "record", "read", "administer")
        for name, peer, http in zip(NAMES, ports[:3], ports[3:], strict=True):
            where = ("--peer", f"127.0.0.1:{peer}", "--http", f"127.0.0.1:{http}")
            files = ("--access", self.access, "--tls-certificate", CERTIFICATE)
            self.run("node", "init", "--data-dir", base / name, "--name", name, *where, *files)
        members = [base / name / "member.json" for name in NAMES]
        genesis = base / "genesis.json"
        self.run("node", "genesis", "--cluster", "shop", *members, "--output", genesis)
        for name in NAMES:
            shutil.copy(genesis, base / name)

    def new_client(self, name, *rights):
        """Create a client with the given rights and return its token."""
        may = [word for right in rights for word in ("--may", right)]
        made = run_plain("token", "new", name, *may, "--file", self.access, "--json")
        return made.document["token"]

    def run(self, *arguments, code=0, **env):
        """Run a command and assert its exit code."""
        timeout = () if arguments[0] == "node" else ("--timeout", TIMEOUT_S)
        result = run_plain(*arguments, *timeout, env=self.env | env)
        assert code == result.code, result.stderr
        return result

    @contextmanager
    def running(self, name):
        """Run a node for the duration of the `with` block."""
        command = (sys.executable, "-m", "bitnexus.node", "--data-dir", str(self.base / name))
        with (
            (self.base / f"{name}.log").open("wb") as log,
            subprocess.Popen(command, stderr=log) as process,
        ):
            try:
                yield
            finally:
                process.terminate()


def test_a_cluster_admits_only_its_listed_clients(tmp_path, monkeypatch):
    """Forwarded calls keep their token, and a client removed from the file loses access."""
    monkeypatch.setattr(force_recovery, "PROBE_TIMEOUT_S", TIMEOUT_S)
    site = Site(tmp_path)
    with ExitStack() as stack:
        running = {name: ExitStack() for name in NAMES}
        for name, one in running.items():
            stack.enter_context(one)
            one.enter_context(site.running(name))
        submit = ("submit", "--user", "alice", "--kind", "deposit", "--payload", "1")
        site.run(*submit)
        # With several nodes, a slow node would make the outcome of a hedged request unknown.
        site.run(*submit, "--node", site.urls[0], code=ExitCode.NOT_ALLOWED, BITNEXUS_TOKEN="")
        site.run("status", code=ExitCode.NOT_ALLOWED, BITNEXUS_TOKEN="wrong")
        for url in site.urls:  # two of them forward the call
            site.run("transfer-leadership", "--node", url)
            site.run(*submit)  # the new leader has no successor until a follower has responded
        status = site.run("status", "--json", "--node", site.urls[0]).document
        assert set(NAMES) == {one["name"] for one in status["nodes"] if one["reachable"]}
        running["node1"].close()
        recover = ("node", "recover", "--unsafe", "--json", "--data-dir", tmp_path / "node1")
        assert ["node2", "node3"] == site.run(*recover).document["answering"]

        write_clients(tmp_path / "new.toml")
        (tmp_path / "new.toml").replace(site.access)  # nodes must not read a partial file
        ask = ("transactions", "alice", "--node", site.urls[1])
        while ExitCode.OK == (refused := run_plain(*ask, env=site.env)).code:
            pass
        assert ExitCode.NOT_ALLOWED == refused.code

    # Logs are written asynchronously, so they are complete only after the nodes have stopped.
    logs = "".join((tmp_path / f"{name}.log").read_text() for name in NAMES)
    assert "event=change_made client=ops change=transfer-leadership leader=node" in logs
    assert "credentials_renewed clients=6" in logs
    assert site.env["BITNEXUS_TOKEN"] not in logs
