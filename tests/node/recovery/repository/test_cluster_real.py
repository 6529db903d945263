"""A real cluster backs up to S3 across a failover, and its repository restores every receipt."""

import shutil
import time
from contextlib import ExitStack

from bitnexus.node.config import load_config
from bitnexus.node.recovery.repository.repository import segment_name
from tests.node.archive_stage import chain_of
from tests.node.cli_stage import run
from tests.node.real_nodes import free_ports
from tests.s3_fixture import delete
from tests.support.secured_cluster import NAMES, SUBMIT, Site, running

TIMEOUT_S = 60


def submit_and_await_backup(site):
    """Record a transaction. Return its receipt and the leader's name once both are backed up."""
    receipt = site.run(*SUBMIT, "--json", "--timeout", TIMEOUT_S).document
    deadline_s = time.monotonic() + TIMEOUT_S
    while True:
        status = run("status", "--json", env=site.env).document
        backups = [node["backup"] for node in status["nodes"] if node["reachable"]]
        if status["leader"] and all(one["index"] >= receipt["index"] for one in backups):
            return receipt, status["leader"]
        assert time.monotonic() < deadline_s, status
        time.sleep(0.1)


def test_backups_survive_a_failover_and_restore_a_member_and_the_cluster(s3, tmp_path):
    site = Site(tmp_path / "shop", "--backup-repository", s3.location)
    for name in NAMES:
        with (site.folder / name / "node.toml").open("a") as file:
            file.write("backup_interval_s = 1\n")
    with ExitStack() as stack:
        nodes = {name: stack.enter_context(running(site.folder / name)) for name in NAMES}
        first, leader = submit_and_await_backup(site)
        assert "backup: ends at block" in site.run("status").stdout
        nodes[leader].kill()
        delete(s3, segment_name(0))
        second, _ = submit_and_await_backup(site)
        deadline_s = time.monotonic() + TIMEOUT_S
        while run("verify", "--repository", s3.location).code != 0:  # until the gap is filled
            assert time.monotonic() < deadline_s
            time.sleep(0.1)

        peer, http = free_ports(2)
        place = ("--node", "127.0.0.1", "--peer-port", peer, "--http-port", http)
        site.run("cluster", "add", site.folder, *place, "--from-backup", s3.location)
        added = site.folder / "node4"
        assert len(chain_of(added)) > second["index"]
        assert s3.location == load_config(added).backup_repository
        stack.enter_context(running(added))
        site.run("member", "replace", leader, "--file", added / "member.json", "--wait")
        third, _ = submit_and_await_backup(site)

    shutil.rmtree(added / "chain")
    site.run(
        "node", "recover", "--unsafe", "--yes", "--data-dir", added, "--from-backup", s3.location
    )
    with running(added):
        submit_and_await_backup(site)
        for receipt in (first, second, third):
            found = site.run("receipt", receipt["id"], "--json").document
            assert receipt["block_hash"] in str(found)
    assert "forced a recovery" in site.run("verify", "--backup-of", added).stdout
