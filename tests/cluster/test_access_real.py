"""A cluster with access control, set up manually as the documentation describes."""

import shutil
from contextlib import ExitStack

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.offline import force_recovery
from tests.node.access_stage import CERTIFICATE, RIGHTS, write_clients
from tests.node.cli_stage import run as run_plain
from tests.node.real_nodes import free_ports
from tests.support.node_process import NodeProcess
from tests.support.secured_cluster import NAMES, SUBMIT, expect
from tests.support.waiting import block_until

TIMEOUT_S = 120
"""By default, `status` waits only 0.5 s for the other members, including their TLS handshakes."""


class Site:
    """Three data directories and an operator with a token."""

    def __init__(self, base):
        """Create the data directories without starting the nodes."""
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
        return expect(*arguments, *timeout, code=code, env=self.env | env)


def test_a_cluster_admits_only_its_listed_clients(tmp_path, monkeypatch):
    """Forwarded calls keep their token, and a client removed from the file loses access."""
    monkeypatch.setattr(force_recovery, "PROBE_TIMEOUT_S", TIMEOUT_S)
    site = Site(tmp_path)
    with ExitStack() as stack:
        nodes = [stack.enter_context(NodeProcess(tmp_path / name)) for name in NAMES]
        site.run(*SUBMIT)
        # With several nodes, a slow node would make the outcome of a hedged request unknown.
        site.run(*SUBMIT, "--node", site.urls[0], code=ExitCode.NOT_ALLOWED, BITNEXUS_TOKEN="")
        site.run("status", code=ExitCode.NOT_ALLOWED, BITNEXUS_TOKEN="wrong")
        for url in site.urls:  # two of them forward the call
            site.run("transfer-leadership", "--node", url)
            site.run(*SUBMIT)  # the new leader has no successor until a follower has responded
        status = site.run("status", "--json", "--node", site.urls[0]).document
        assert set(NAMES) == {one["name"] for one in status["nodes"] if one["reachable"]}
        nodes[0].stop()
        recover = ("node", "recover", "--unsafe", "--json", "--data-dir", tmp_path / "node1")
        assert ["node2", "node3"] == site.run(*recover).document["answering"]

        write_clients(tmp_path / "new.toml")
        (tmp_path / "new.toml").replace(site.access)  # nodes must not read a partial file
        ask = ("transactions", "alice", "--node", site.urls[1])
        assert ExitCode.NOT_ALLOWED == block_until(lambda: run_plain(*ask, env=site.env).code)

    # Logs are written asynchronously, so they are complete only after the nodes have stopped.
    logs = "".join(node.log.read_text() for node in nodes)
    assert "event=change_made client=ops change=transfer-leadership leader=node" in logs
    assert f"credentials_renewed clients={len(RIGHTS)}" in logs
    assert site.env["BITNEXUS_TOKEN"] not in logs
