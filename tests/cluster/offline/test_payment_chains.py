"""Chains that use every rule of format 3 survive backups, restores, recoveries and repairs."""

import json
import shutil
from contextlib import closing

import pytest

from bitnexus import DeclinedError, Node, NodeConfig
from bitnexus.cluster.cli.audits.verify import verify_directory
from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.offline.audit import audit_index
from bitnexus.cluster.offline.linked_chain import LinkedChain
from bitnexus.storage.chain.salvage import Salvage, known_membership
from bitnexus.storage.index.store import IndexStore
from bitnexus.storage.lmdb.environment import META
from tests.cluster.offline.bank_chains import ACCOUNTS, PAYMENTS, decide
from tests.consensus.accounts.payment_tables import build, id_of
from tests.node.archive_stage import back_up, bytes_of, chain_of, make_folder
from tests.node.cli_stage import run
from tests.node.real_nodes import free_ports
from tests.node.recovery.repository import stage
from tests.storage.bank import Bank, replaced_in, stored_chain
from tests.storage.chain_folder import MIB, rows_of

DEADLINE_S = 60
DECLINED = ["group_declined", "insufficient_funds", "account_frozen", "period_locked"]


@pytest.fixture(params=[(3,), (2, 3)], ids=["1-3", "1-2-3"])
def bank(request):
    bank = Bank()
    bank.seal_for("alice")
    bank.seal(version=request.param[0])
    assert [] == decide(bank, ACCOUNTS)
    for version in request.param[1:]:
        bank.seal(version=version)
    assert DECLINED == decide(bank, PAYMENTS)
    bank.now_us += 2_000_000
    assert bank.decide(due_holds=[id_of("lapsing")]).transactions
    return bank


@pytest.fixture
def data_dir(bank, tmp_path):
    return make_folder(tmp_path / "node", bank.chain, committed=bank.tip.index, number=7)


def format_of(data_dir):
    return dict(rows_of(data_dir / "chain")[b"meta"])[b"format"]


def test_a_switch_is_not_counted_as_an_internal_transaction(bank):
    chain = LinkedChain(bank.genesis)
    for block in bank.chain[1:]:
        chain.follow(block)
    assert 1 == chain.cluster_records


def test_a_salvage_keeps_the_switches(bank, data_dir):
    switches = [block for block in bank.chain if block.header.version > 1]
    indexes, last = [block.index for block in switches], bank.tip.index
    assert last == known_membership(bank.genesis, switches, indexes, last).commit_index
    Salvage(data_dir / "chain", bank.genesis).rebuild(map_bytes=MIB, reserve_bytes=0)
    assert b"chain/3" == format_of(data_dir)
    assert bytes_of(bank.chain) == chain_of(data_dir)


@pytest.mark.parametrize("step", [1, 4, 99])
def test_the_index_check_passes_after_every_follow_up(bank, tmp_path, step):
    with (
        closing(stored_chain(tmp_path / "chain", bank.chain)) as chain,
        closing(IndexStore.open(tmp_path / "index", cluster_id=bank.genesis.hash)) as index,
    ):
        for start in range(0, len(bank.chain), step):
            index.apply(bank.chain[start : start + step])
            assert [*audit_index(chain, index)][-1].finding is None, start
        assert [id_of("open")] == [key[-16:] for key in index.open_holds(after=b"", limit=9)]


def test_the_index_check_finds_each_wrong_deadline(bank, tmp_path):
    """Each key that a hold ever had is wrongly added to the list of open holds, or removed."""
    with (
        closing(stored_chain(tmp_path / "chain", bank.chain)) as chain,
        closing(IndexStore.open(tmp_path / "index", cluster_id=bank.genesis.hash)) as index,
    ):
        keys, meta = set(), index._databases[META]
        for block in bank.chain:
            index.apply([block])
            keys.update(index.open_holds(after=b"", limit=9))
        assert 5 == len(keys), "three holds, of which two were extended"

        def toggle(key):
            index._environment.write(
                lambda txn: txn.delete(key, db=meta) or txn.put(key, b"", db=meta),
                needed_bytes=0,
                may_use_reserve=True,
            )

        for key in keys:
            toggle(b"hold" + key)
            assert "list of open holds" in str([*audit_index(chain, index)][-1].finding)
            toggle(b"hold" + key)


def test_a_backup_has_format_3_and_is_restored(bank, data_dir, tmp_path):
    assert 0 == back_up(data_dir, tmp_path / "backup").code
    assert 3 == json.loads((tmp_path / "backup/manifest.json").read_text())["format"]
    assert 0 == run("verify", "--data-dir", tmp_path / "backup").code
    assert bytes_of(bank.chain) == stage.restored(tmp_path / "backup", tmp_path / "new")
    assert b"chain/3" == format_of(tmp_path / "new")


def test_a_repository_is_restored_with_the_format_of_its_last_block(bank, data_dir, tmp_path):
    location = tmp_path / "repository"
    switch = next(block.index for block in bank.chain if block.header.version == 3)
    before = bank.chain[:switch]
    stage.back_up(make_folder(tmp_path / "before", before, committed=switch - 1), location)
    stage.back_up(data_dir, location)
    (verdict,) = run("verify", "--repository", location, "--json").document["verdicts"]
    assert (bank.tip.index, None) == (verdict["through"], verdict["finding"])
    assert bytes_of(bank.chain) == stage.restored(location, tmp_path / "new")
    assert b"chain/3" == format_of(tmp_path / "new")
    assert bytes_of(before) == stage.restored(location, tmp_path / "old", "--until", switch - 1)
    assert b"chain/%d" % max(one.header.version for one in before) == format_of(tmp_path / "old")


def test_verify_rejects_a_wrong_remainder(bank, tmp_path):
    (decision,) = bank.decided(build("void open amount=1", "void")[0])
    forged = bank.seal([replaced_in(decision, "6", "7")])
    data_dir = make_folder(tmp_path / "node", bank.chain, committed=forged.index)
    result = run("verify", "--data-dir", data_dir)
    assert ExitCode.VERIFY_FAILED == result.code
    assert f"block {forged.index}: decision" in result.error


def test_verify_rejects_a_new_rule_before_its_switch(tmp_path):
    bank = Bank()
    bank.switch()
    decide(bank, ACCOUNTS + "capture old amount=1 final=no")
    early = bank.tip.index
    bank.seal(version=3)
    data_dir = make_folder(tmp_path / "node", bank.chain, committed=bank.tip.index)
    assert f"block {early}: decision" in run("verify", "--data-dir", data_dir).error


@pytest.mark.asyncio
async def test_a_recovered_node_rebuilds_its_index_and_applies_the_rules(data_dir, tmp_path):
    assert 0 == back_up(data_dir, tmp_path / "backup").code
    shutil.rmtree(data_dir / "chain")
    options = ("--from-backup", tmp_path / "backup", "--unsafe", "--yes")
    assert 0 == run("node", "recover", "--data-dir", data_dir, *options).code
    (port,) = free_ports(1)
    config = NodeConfig(
        data_dir=data_dir, name="node-1", http_port=0, peer_bind=f"127.0.0.1:{port}"
    )
    async with Node(config) as node:
        refund = await node.reverse(id_of("order").hex(), amount="15", timeout_s=DEADLINE_S)
        assert {"ada": 15, "shop": -15} == {one.account: one.amount for one in refund.postings}
        for request, reason in (
            (node.reverse(id_of("order").hex()), "account_frozen"),
            (node.transfer("ada", "loan", "1", "EUR"), "ceiling_exceeded"),
            (node.transfer("ada", "shop", "1", "EUR", date="2020-01-01"), "period_locked"),
        ):
            with pytest.raises(DeclinedError) as caught:
                await request
            assert reason == caught.value.reason
    assert [None, None] == [result.finding for result in verify_directory(data_dir)]
