"""Real nodes run on loopback from the directories that `cluster new` creates."""

import os
import socket
import ssl
import threading
from urllib.parse import urlsplit

import httpx
import pytest

from bitnexus.cluster.files import read_genesis
from bitnexus.cluster.new.authority import certified_hosts
from bitnexus.node.config import load_config
from tests.node.cli_stage import run
from tests.support.node_process import NodeProcess, configure
from tests.support.secured_cluster import (
    AS_NOBODY,
    NAMES,
    NOBODY,
    SUBMIT,
    TIMEOUT_S,
    SecuredCluster,
)
from tests.support.waiting import block_until


def strict_context(site):
    context = ssl.create_default_context(cafile=site.folder / "ca.crt")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    return context


def served_certificate(site, url):
    with (
        socket.create_connection(("127.0.0.1", urlsplit(url).port), timeout=TIMEOUT_S) as plain,
        strict_context(site).wrap_socket(plain, server_hostname="127.0.0.1") as encrypted,
    ):
        return encrypted.getpeercert(binary_form=True)


def test_renewal_under_load_fails_no_request(base):
    site = SecuredCluster.new(base / "shop")
    headers = {"authorization": f"Bearer {site.env['BITNEXUS_TOKEN']}"}
    outcomes = []
    is_over = threading.Event()

    def ask(url):
        context = strict_context(site)
        while not is_over.is_set():  # each client makes a new handshake
            with httpx.Client(verify=context, timeout=TIMEOUT_S, trust_env=False) as client:
                outcomes.append(client.get(f"{url}/api/v1/cluster", headers=headers).status_code)

    with site:
        site.start(*NAMES)
        site.run(*SUBMIT, "--timeout", TIMEOUT_S)
        for url in site.urls:  # two are enough to record, and the third may lag
            site.run("transactions", "alice", "--node", url, "--timeout", TIMEOUT_S)
        before = [served_certificate(site, url) for url in site.urls]
        threads = [threading.Thread(target=ask, args=[url]) for url in site.urls]
        for one in threads:
            one.start()
        try:
            renewed = site.run("cluster", "renew", site.folder, "--json").document
            for url, old in zip(site.urls, before, strict=True):
                block_until(lambda url=url, old=old: served_certificate(site, url) != old)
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
    site = SecuredCluster.new(base / "shop")
    lost = read_genesis(site.folder / "genesis.json").members[2]
    peer, http = (address.rpartition(":")[2] for address in (lost.peer, lost.http))
    with site:
        site.start(*NAMES)
        site.run(*SUBMIT, "--timeout", TIMEOUT_S)
        site.kill("node3")
        place = ("--node", "127.0.0.1", "--peer-port", peer, "--http-port", http)
        added = run("cluster", "add", site.folder, *place, "--json")  # needs no environment
        assert (0, "node4") == (added.code, added.document["name"]), added.stderr
        site.start("node4")
        member = site.folder / "node4" / "member.json"
        site.run("member", "replace", "node3", "--file", member, "--wait")
        assert ["127.0.0.1", "ledger.example"] == certified_hosts(member.with_name("tls.pem"))
        assert f"https://127.0.0.1:{http}" in site.env["BITNEXUS_NODES"]
        site.run("transactions", "alice", "--node", f"https://127.0.0.1:{http}")


def test_running_member_is_replaced_through_its_own_url(base):
    """The removed node keeps responding, with a view that never includes its replacement."""
    site = SecuredCluster.new(base / "shop")
    configure(site.folder / "node2", backup_repository=str(base / "backups"))
    with site:
        for name in NAMES:
            site.enter_context(NodeProcess((site.folder / name).rename(base / name)))
        site.run(*SUBMIT, "--timeout", TIMEOUT_S)
        site.run("node", "wait", "--data-dir", base / "node1")  # the others can commit without it

        def findings():
            found = run("doctor", base / "node1", env=site.env).stdout
            return None if "were not compared" in found else found

        assert "backup_repository is not set on node1, node3 but" in block_until(findings)
        assert "node4" == site.add("--json").document["name"]
        assert str(base / "backups") == load_config(site.folder / "node4").backup_repository
        site.start("node4")
        member = site.folder / "node4" / "member.json"
        site.run("member", "replace", "node1", "--file", member, "--wait", "--wait-timeout", 30)


def test_folders_move_to_another_path_and_user(base):
    with SecuredCluster.new(base / "shop") as site:
        site.start(*NAMES)
        site.run(*SUBMIT, "--timeout", TIMEOUT_S)
    moved = site.folder.rename(base / "elsewhere")
    is_root = os.geteuid() == 0
    if is_root:  # only root can change a file's owner
        for file in (moved, *moved.rglob("*")):
            os.chown(file, NOBODY, NOBODY)
    with SecuredCluster(moved) as site:
        site.start(*NAMES, prefix=AS_NOBODY if is_root else ())
        site.run(*SUBMIT, "--timeout", TIMEOUT_S)
        rows = site.run("transactions", "alice", "--json").document["transactions"]
    assert 2 == len(rows)
