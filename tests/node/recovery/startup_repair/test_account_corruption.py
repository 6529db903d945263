"""Three real nodes with accounts: damaged decisions are repaired, and the index is rebuilt."""

import shutil
from contextlib import closing
from decimal import Decimal

import pytest

from bitnexus.cluster.cli.audits.verify import verify_directory
from bitnexus.consensus.decisions import decode_stored
from tests.node.real_nodes import cluster_folders, started_nodes
from tests.node.recovery.startup_repair.stage import DEADLINE_S, quiet
from tests.storage.chain_folder import edit, flip, key_of, open_store
from tests.support.waiting import until

BALANCES = {"ada": ("80.01", "7.00"), "bank": ("-100.00", "0.00"), "shop": ("19.99", "0.00")}


async def balances_at(node):
    accounts = [await node.account(name, timeout_s=DEADLINE_S) for name in BALANCES]
    return {one.account: (str(one.balance), str(one.held)) for one in accounts}


@pytest.mark.asyncio
async def test_damaged_decisions_and_deleted_indexes_leave_the_same_balances(tmp_path):
    configs = [quiet(config) for config in cluster_folders(tmp_path, 3, initial_chain_format=2)]
    patient = {"timeout_s": DEADLINE_S}
    async with started_nodes(configs) as nodes:
        await nodes[0].open_account("bank", currency="EUR", floor=None, **patient)
        for name in ("ada", "shop"):
            await nodes[0].open_account(name, currency="EUR", **patient)
        await nodes[0].transfer("bank", "ada", "100", "EUR", **patient)
        payment = await nodes[0].transfer("ada", "shop", "19.99", "EUR", **patient)
        hold = await nodes[0].transfer("ada", "shop", "5", "EUR", hold_s=600, **patient)
        await nodes[0].administration.upgrade(to=3, **patient)
        await nodes[0].increase(hold.id, amount="2", hold_s=900, **patient)
        for _ in range(2):  # the commit index on every disk passes the hold
            await nodes[0].record_transaction(user_id="ada", kind="note", payload=0, **patient)
        assert [BALANCES] * 3 == [await balances_at(node) for node in nodes]
        paid = await nodes[0].block(payment.index)

    # The first node loses a salt and its index. The second loses the headers of both switches.
    salt = decode_stored(paid.transactions[0]).parts[-1][:16]
    edit(
        configs[0].chain_dir, "bodies", key_of(paid.index), lambda row: row.replace(salt, bytes(16))
    )
    shutil.rmtree(configs[0].index_dir)
    with closing(open_store(configs[1].chain_dir)) as chain:
        first, second = chain.change_indexes()
    for switch in (first, second):
        edit(configs[1].chain_dir, "headers", key_of(switch), flip(40))
    shutil.rmtree(configs[2].index_dir)
    assert paid.index == verify_directory(configs[0].data_dir)[0].finding.index

    async with started_nodes([configs[2], configs[0], configs[1]]) as nodes:
        await until(lambda: all(node.applied_index > second + 1 for node in nodes))
        assert [BALANCES] * 3 == [await balances_at(node) for node in nodes]
        assert paid == await nodes[1].block(paid.index)
        await nodes[1].capture(hold.id, **patient)
        assert Decimal("26.99") == (await nodes[2].account("shop", **patient)).balance
    for config in configs:
        assert [None, None] == [result.finding for result in verify_directory(config.data_dir)]
