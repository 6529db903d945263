"""A real cluster backs up to S3 across a failover, and its repository restores every receipt."""

import shutil

from bitnexus.node.config import load_config
from bitnexus.node.recovery.repository.repository import segment_name
from tests.node.archive_stage import chain_of
from tests.node.cli_stage import run
from tests.s3_fixture import delete
from tests.support.node_process import NodeProcess, configure
from tests.support.secured_cluster import NAMES, SUBMIT, SecuredCluster
from tests.support.waiting import block_until

TIMEOUT_S = 60


def submit_and_await_backup(site):
    """Record a transaction. Return its receipt and the leader's name once both are backed up."""
    receipt = site.run(*SUBMIT, "--json", "--timeout", TIMEOUT_S).document

    def leader_after_backup():
        status = run("status", "--json", env=site.env).document
        backups = [node["backup"] for node in status["nodes"] if node["reachable"]]
        is_done = status["leader"] and all(one["index"] >= receipt["index"] for one in backups)
        return status["leader"] if is_done else None

    return receipt, block_until(leader_after_backup)


def test_backups_survive_a_failover_and_restore_a_member_and_the_cluster(s3, tmp_path):
    site = SecuredCluster.new(tmp_path / "shop", "--backup-repository", s3.location)
    for name in NAMES:
        configure(site.folder / name, backup_interval_s=1)
    with site:
        site.start(*NAMES)
        first, leader = submit_and_await_backup(site)
        assert "backup: ends at block" in site.run("status").stdout
        site.kill(leader)
        delete(s3, segment_name(0))
        second, _ = submit_and_await_backup(site)
        block_until(lambda: run("verify", "--repository", s3.location).code == 0)  # no gap is left

        site.add("--from-backup", s3.location)
        added = site.folder / "node4"
        assert len(chain_of(added)) > second["index"]
        assert s3.location == load_config(added).backup_repository
        site.start("node4")
        site.run("member", "replace", leader, "--file", added / "member.json", "--wait")
        third, _ = submit_and_await_backup(site)

    shutil.rmtree(added / "chain")
    site.run(
        "node", "recover", "--unsafe", "--yes", "--data-dir", added, "--from-backup", s3.location
    )
    with NodeProcess(added):
        submit_and_await_backup(site)
        for receipt in (first, second, third):
            found = site.run("receipt", receipt["id"], "--json").document
            assert receipt["block_hash"] in str(found)
    assert "forced a recovery" in site.run("verify", "--backup-of", added).stdout
