"""Real nodes run on loopback from the directories that `cluster new` creates."""

import os
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest

from bitnexus.cluster.new.authority import certified_hosts
from bitnexus.node.config import load_config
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


def test_renewal_under_load_fails_no_request(base):
    site = Site(base / "shop")
    outcomes = []
    is_over = threading.Event()

    def ask(url):
        context = strict_context(site.folder / "ca.crt")
        while not is_over.is_set():  # each client makes a new handshake
            with httpx.Client(verify=context, timeout=TIMEOUT_S, trust_env=False) as client:
                answer = client.get(
                    f"{url}/api/v1/cluster", headers={"authorization": f"Bearer {site.token}"}
                )
                outcomes.append(answer.status_code)

    with ExitStack() as stack:
        for name in NAMES:
            stack.enter_context(running(site.folder / name))
        site.run(*SUBMIT, "--timeout", TIMEOUT_S)
        for url in site.urls:  # two are enough to record, and the third may still start
            site.run("transactions", "alice", "--node", url, "--timeout", TIMEOUT_S)
        before = [site.served_certificate(url) for url in site.urls]
        threads = [threading.Thread(target=ask, args=[url]) for url in site.urls]
        for one in threads:
            one.start()
        try:
            renewed = site.run("cluster", "renew", site.folder, "--json").document
            for url, old in zip(site.urls, before, strict=True):
                while site.served_certificate(url) == old:
                    pass
        finally:
            is_over.set()
            for one in threads:
                one.join()
        site.run(*SUBMIT)
    assert {"renewed": list(NAMES), "of_another_authority": []} == renewed
    assert {200} == set(outcomes)


@pytest.mark.thorough
def test_member_is_replaced_by_a_new_folder(base):
    """The new member has the lost member's addresses, and may have its name."""
    site = Site(base / "shop")
    peer, http = (site.nodes[2][use].rpartition(":")[2] for use in ("peer", "http"))
    with ExitStack() as stack:
        nodes = {name: stack.enter_context(running(site.folder / name)) for name in NAMES}
        site.run(*SUBMIT, "--timeout", TIMEOUT_S)
        nodes["node3"].kill()
        nodes["node3"].wait()
        place = ("--node", "127.0.0.1", "--peer-port", peer, "--http-port", http)
        added = run("cluster", "add", site.folder, *place, "--json")  # needs no environment
        assert (0, "node4") == (added.code, added.document["name"]), added.stderr
        stack.enter_context(running(site.folder / "node4"))
        member = site.folder / "node4" / "member.json"
        site.run("member", "replace", "node3", "--file", member, "--wait")
        assert ["127.0.0.1", "ledger.example"] == certified_hosts(member.with_name("tls.pem"))
        assert f"https://127.0.0.1:{http}" in site.env["BITNEXUS_NODES"]
        site.run("transactions", "alice", "--node", f"https://127.0.0.1:{http}")


def test_running_member_is_replaced_through_its_own_url(base):
    """The removed node keeps responding, with a view that never includes its replacement."""
    site = Site(base / "shop")
    with (site.folder / "node2/node.toml").open("a") as file:
        file.write(f'backup_repository = "{base / "backups"}"\n')
    with ExitStack() as stack:
        for name in NAMES:
            stack.enter_context(running((site.folder / name).rename(base / name)))
        site.run(*SUBMIT, "--timeout", TIMEOUT_S)
        site.run("node", "wait", "--data-dir", base / "node1")  # the others can commit without it
        while "were not compared" in (found := run("doctor", base / "node1", env=site.env).stdout):
            pass
        assert "backup_repository is not set on node1, node3 but" in found
        peer, http = free_ports(2)
        place = ("--node", "127.0.0.1", "--peer-port", peer, "--http-port", http)
        assert "node4" == site.run("cluster", "add", site.folder, *place, "--json").document["name"]
        assert str(base / "backups") == load_config(site.folder / "node4").backup_repository
        stack.enter_context(running(site.folder / "node4"))
        member = site.folder / "node4" / "member.json"
        site.run("member", "replace", "node1", "--file", member, "--wait", "--wait-timeout", 30)


def test_folders_move_to_another_path_and_user(base):
    site = Site(base / "shop")
    with ExitStack() as stack:
        for name in NAMES:
            stack.enter_context(running(site.folder / name))
        site.run(*SUBMIT, "--timeout", TIMEOUT_S)
    moved = base / "elsewhere"
    site.folder = site.folder.rename(moved)
    is_root = os.geteuid() == 0
    if is_root:  # only root can change a file's owner
        for file in (moved, *moved.rglob("*")):
            os.chown(file, NOBODY, NOBODY)
    with ExitStack() as stack:
        for name in NAMES:
            stack.enter_context(running(moved / name, prefix=AS_NOBODY if is_root else ()))
        site.run(*SUBMIT, "--timeout", TIMEOUT_S)
        rows = site.run("transactions", "alice", "--json").document["transactions"]
    assert 2 == len(rows)
