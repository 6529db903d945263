"""Real nodes run on loopback from the directories that `cluster new` creates."""

import os
import threading
from contextlib import ExitStack

import httpx
import pytest

from bitnexus.cluster.new.authority import certified_hosts
from bitnexus.node.config import load_config
from tests.node.cli_stage import run
from tests.node.real_nodes import free_ports
from tests.support.secured_cluster import (
    AS_NOBODY,
    NAMES,
    NOBODY,
    SUBMIT,
    TIMEOUT_S,
    Site,
    base,
    running,
    strict_context,
)

__all__ = ["base"]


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
