"""Checks in workers and in a deferred audit find every defect, and a restore survives crashes."""

import asyncio
import os
import shutil
from concurrent.futures import Future
from contextlib import closing
from dataclasses import replace
from functools import partial

import pytest

from bitnexus.cluster.cli.audits.verify import verify_directory
from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.offline import audit, pipeline
from bitnexus.cluster.offline.audit import ChainAuditor, audit_blocks
from bitnexus.cluster.offline.range_check import PartialBooks, confirm_range
from bitnexus.cluster.offline.replay import Replay
from bitnexus.consensus.accounts.results import decode_decision
from bitnexus.consensus.block import tip_after
from bitnexus.node.index.range_audit import RangeReport, audit_range
from bitnexus.node.index.stored import open_index
from bitnexus.node.index.workers import Workers
from bitnexus.node.runtime.disk import deferred_audit
from bitnexus.node.system.files.pending_audit import PENDING_AUDIT_FILE, load_pending, save_pending
from bitnexus.storage.index.store import IndexStore
from tests.cluster.offline.bank_chains import (
    ACCOUNTS,
    PAYMENTS,
    SAVE,
    chain_with,
    decide,
    double_spend,
    false_decline,
    pay,
    reused_id,
    run_until,
    source_of,
    wrong_balance,
    wrong_body,
    wrong_client_signature,
    wrong_history,
    wrong_signature,
)
from tests.node.archive_stage import bytes_of, chain_of, make_folder
from tests.node.cli_stage import run
from tests.node.crashing import crash
from tests.storage.bank import ANN, Bank, replaced_in, signed, stored_chain
from tests.storage.builders import make_transaction

SECRET = bytes(32)


def second_refund(bank):
    bank.decide(payment := bank.transfer("bank", "ada", "1"))
    bank.decide(bank.follow_up("reverse", payment))
    pay(bank, 3)
    bank.status_change = lambda _: None
    bank.decide(bank.follow_up("reverse", payment))


def ignored_lock(bank):
    bank.seal(version=3)
    decide(bank, "lock 2020-03-31")
    pay(bank, 3)
    bank.locked_through = lambda: None
    bank.decide(bank.transfer("bank", "ada", "1", date="2020-01-01"))


def wrong_deadline(bank, factor=1):
    """The index of this chain contradicts itself about the hold, even after a rebuild."""
    bank.decide(hold := bank.transfer("bank", "ada", "1", hold_s=600))
    (decision,) = bank.decided(bank.follow_up("void", hold))
    deadline_us = decode_decision(decision).status_change.deadline_us
    bank.seal([replaced_in(decision, deadline_us, factor * deadline_us + 1)])


DECISIONS = [
    wrong_balance,
    double_spend,
    wrong_client_signature,
    second_refund,
    ignored_lock,
    false_decline,
    wrong_deadline,
]
DEFECTS = [*DECISIONS, wrong_signature, wrong_history, reused_id]


@pytest.fixture(scope="module")
def valid_chains():
    payments, signatures = Bank(), Bank()
    payments.seal(version=3)
    record = make_transaction(payments.random, user_id="notary")
    payments.decide(signed(payments.genesis.hash, record, ANN))
    payments.decide(payments.conditional("notary", record))
    decide(payments, ACCOUNTS)
    decide(payments, PAYMENTS)
    return payments.chain, signatures.trade_signed()


@pytest.fixture(scope="module")
def pool():
    with closing(Workers(2)) as workers:
        yield workers


@pytest.fixture(params=[1, 3_000])
def workers(request, pool, monkeypatch):
    """Small ranges in real workers, which the tests share."""
    monkeypatch.setattr(pipeline, "RANGE_BYTES", request.param)
    monkeypatch.setattr(pipeline, "Workers", lambda: pool)
    monkeypatch.setattr(pool, "close", lambda: None)
    return pool


def findings(blocks, **options):
    auditor = ChainAuditor(replay=Replay(**options))
    return [step.finding for step in audit_blocks(auditor, blocks)]


@pytest.mark.usefixtures("workers")
def test_workers_confirm_most_blocks_of_valid_chains(valid_chains, monkeypatch):
    check, in_parent = Replay.check, []
    monkeypatch.setattr(Replay, "check", lambda *given: in_parent.append(check(*given)))
    for chain in valid_chains:
        for options in ({}, {"reread": chain.__getitem__, "in_memory_bytes": 0}):
            in_parent.clear()
            assert [None] * len(chain) == findings(chain, **options)
            assert len(in_parent) <= (len(chain) + 1) / 2


@pytest.mark.usefixtures("workers")
@pytest.mark.parametrize("defect", DEFECTS)
def test_workers_lead_to_the_finding_of_a_sequential_check(defect):
    chain, index = chain_with(defect)
    expected = next(filter(None, map(ChainAuditor().check, chain)))
    assert [*[None] * index, expected] == findings(chain)


def test_the_parent_takes_over_from_a_worker_that_dies(monkeypatch):
    submit = Workers.submit
    monkeypatch.setattr(Workers, "submit", lambda self, _: submit(self, partial(os._exit, 1)))
    monkeypatch.setattr(pipeline, "RANGE_BYTES", 12_000)
    chain, index = chain_with(wrong_balance)
    assert index == findings(chain)[-1].index


def test_a_worker_frees_the_stores_of_each_call(tmp_path):
    assert [] == reports(tmp_path, chain_with()[0], 99)
    check = partial(audit_range, tmp_path / "chain", tmp_path / "index", SECRET, range(1, 3))
    types = "{type(one).__name__ for one in gc.unfreeze() or gc.get_objects()}"
    with closing(Workers(1)) as worker:
        assert RangeReport(3, []) == worker.submit(check).result()
        assert worker.submit(partial(eval, types)).result().isdisjoint({"ChainStore", "IndexStore"})


def test_a_worker_confirms_nothing_after_a_malformed_result():
    block = chain_with()[0][-1]
    before = PartialBooks(dict.fromkeys(("bank", "ada", "shop"), b"\x90"), {}, {}, None)
    assert [False] == confirm_range([(block.header_bytes, block.signature, block.body)], before, 2)


def reports(path, chain, size):
    stored_chain(path / "chain", chain).close()
    with closing(IndexStore.open(path / "index", cluster_id=chain[0].hash, secret=SECRET)) as index:
        index.apply(chain)
    ranges = [range(first, len(chain))[:size] for first in range(1, len(chain), size)]
    found = [(one, audit_range(path / "chain", path / "index", SECRET, one)) for one in ranges]
    return [report for one, report in found if report != RangeReport(one.stop, [])]


@pytest.mark.parametrize("size", [1, 7])
@pytest.mark.parametrize("number", [0, 1])
def test_the_audit_accepts_a_valid_chain_from_any_block(tmp_path, valid_chains, number, size):
    assert [] == reports(tmp_path, valid_chains[number], size)


@pytest.mark.parametrize("size", [1, 99])
@pytest.mark.parametrize("defect", DECISIONS)
def test_the_audit_finds_a_wrong_decision(tmp_path, defect, size):
    chain, index = chain_with(defect)
    assert reports(tmp_path, chain, size)[0].violation.startswith(f"block {index}: decision: ")


def recovery_of(path, chain):
    """Create a repository and the node `n` without a chain. Return the recovery's arguments."""
    folder = make_folder(path / "n", chain[:2], committed=1, number=7)
    shutil.rmtree(folder / "chain")
    (folder / "node.toml").write_text('name = "node-1"\nhttp_port = 0\nscrub_mb_per_s = 0\n')
    repository = source_of(chain, path).repository
    manifest = (
        f'"format":"bitnexus-repository/1","cluster":"test","cluster_id":"{chain[0].hash.hex()}"'
    )
    repository.objects.create("manifest.json", f"{{{manifest}}}".encode())
    command = "node", "recover", "--unsafe", "--yes"
    return *command, "--data-dir", folder, "--from-backup", repository.location


def undecodable_result(bank, old="4299"):
    (decision,) = bank.decided(bank.transfer("ada", "shop", "1"))
    forged = replaced_in(decision, old, [])
    block = bank._sealer.seal(bank.tip, term=bank.tip.term, transactions=[forged], wall_us=0)
    bank.chain.append(block)
    bank.tip = tip_after(bank.tip, block)


UNREADABLE = [
    undecodable_result,  # the index does not read balances
    partial(undecodable_result, old="ada"),
    partial(wrong_deadline, factor=-1),
]


@pytest.mark.parametrize("defect", [wrong_body, wrong_history, *UNREADABLE])
def test_a_forged_or_unreadable_block_is_never_deferred(tmp_path, defect):
    chain, index = chain_with(defect)
    result = run(*recovery_of(tmp_path, chain), "--defer-audit")
    assert (ExitCode.VERIFY_FAILED, True) == (result.code, f"block {index}: " in result.stderr)
    assert not (tmp_path / "n" / "chain").exists()


@pytest.mark.parametrize("defect", [wrong_signature, lambda bank: bank.seal(version=3)])
def test_the_signatures_of_the_head_and_of_a_switch_are_never_deferred(tmp_path, defect):
    chain, index = chain_with(defect)
    chain[index] = replace(chain[index], signature=bytes(64))
    chain = chain[: index + 1] if defect is wrong_signature else chain
    assert f"block {index}: signature" in run(*recovery_of(tmp_path, chain), "--defer-audit").stderr


def test_a_node_reports_the_defects_that_its_restore_has_deferred(tmp_path, monkeypatch):
    """A signature that nothing can repair does not hide the wrong decision after it."""
    monkeypatch.setattr(deferred_audit, "RANGE_BLOCKS", 10)
    monkeypatch.setattr(deferred_audit, "RETRY_S", 0)
    chain, index = chain_with(wrong_signature, pay, wrong_balance)
    arguments = recovery_of(tmp_path, chain)
    assert ExitCode.VERIFY_FAILED == run(*arguments).code
    assert 0 == run(*arguments, "--defer-audit").code
    status = asyncio.run(run_until(tmp_path / "n", lambda node: node.obstacle))
    cause = f"the deferred verification failed: block {index}: decision"
    assert status.alarms[0].startswith(f"CORRUPT: {cause}")
    assert f"block {index - 21} " in status.alarms[1]
    assert status.audit.index < index


def test_a_reused_id_stops_the_node_of_a_deferred_restore(tmp_path):
    assert 0 == run(*recovery_of(tmp_path, chain_with(reused_id)[0]), "--defer-audit").code
    status = asyncio.run(run_until(tmp_path / "n", lambda node: node.obstacle))
    assert status.alarms[0].startswith("CORRUPT")


@pytest.mark.parametrize("cause", ["exited", "does not respond"])
def test_an_audit_without_progress_raises_an_alarm(tmp_path, monkeypatch, cause):
    assert 0 == run(*recovery_of(tmp_path, chain_with()[0]), "--defer-audit").code
    result, seen = Future(), []
    if cause == "exited":
        result.set_result(None)
    monkeypatch.setattr(deferred_audit, "STALLED_S", 0)
    monkeypatch.setattr(deferred_audit, "RETRY_S", 0.01)
    submit = Workers.submit
    monkeypatch.setattr(Workers, "submit", lambda *given: submit(*given) if seen else result)

    def is_audited(node):
        seen.extend(alarm for alarm in node.alarms if cause in alarm and node.ready)
        if seen and not result.done():
            result.set_result(None)
        return node.status().audit is None

    assert () == asyncio.run(run_until(tmp_path / "n", is_audited)).alarms
    assert seen[0].startswith("STALLED: the deferred verification")
    assert f"(its worker process {cause}), so blocks 1 to " in seen[0]


@pytest.mark.parametrize("options", [(), ("--defer-audit",)])
def test_a_restore_is_killed_at_every_stage(tmp_path, monkeypatch, options):
    chain, folder = chain_with()[0], tmp_path / "n"
    arguments = *recovery_of(tmp_path, chain), *options
    if options:  # the later stages are the same in both modes
        crash("cluster.recovery.procedure.recover", 1, *arguments)
        crash("cluster.recovery.procedure.remove_index", 1, *arguments)
    crash("storage.chain.store.create_chain", 1, *arguments)
    assert "restore at block 1\n" in crash(SAVE, 2, *arguments)
    assert "at block 21\n" in crash(
        "cluster.offline.chain_builder.ChainBuilder.finish", 1, *arguments
    )
    assert not (folder / "chain").exists()
    result = run(*arguments)
    assert (0, True) == (result.code, f"restore at block {len(chain)}\n" in result.stderr)
    assert bytes_of(chain) == chain_of(folder)[:-1]
    assert range(1, len(chain) if options else 0) == load_pending(folder, len(chain))
    status = asyncio.run(run_until(folder, lambda node: node.status().audit is None))
    assert ((), False) == (status.alarms, (folder / PENDING_AUDIT_FILE).exists())
    monkeypatch.setattr(audit, "_INDEXED_BLOCKS", 20)
    of_chain, of_index = verify_directory(folder)
    assert (None, None) == (of_chain.finding, of_index.finding)
    assert of_index.through >= len(chain)


def test_a_restore_with_all_checks_does_not_resume_a_deferred_restore(tmp_path):
    chain, index = chain_with(wrong_balance)
    arguments = recovery_of(tmp_path, chain)
    crash(SAVE, 4, *arguments, "--defer-audit")
    assert f"block {index}: decision" in run(*arguments).stderr


def test_workers_do_not_confirm_a_wrong_index(tmp_path, monkeypatch):
    monkeypatch.setattr(audit, "_INDEXED_BLOCKS", 20)
    chain, index = chain_with()
    folder = make_folder(tmp_path / "n", chain, committed=len(chain) - 1, number=7)
    wrong = replace(chain[index], transactions=(), body=b"\x90")
    with closing(open_index(folder, cluster_id=chain[0].hash, readonly=False)) as store:
        store.apply([*chain[:index], wrong, *chain[index + 1 :]])
    assert index == verify_directory(folder)[1].finding.index


def test_a_damaged_position_repeats_the_whole_audit(tmp_path):
    save_pending(tmp_path, range(40, 71))
    assert (range(40, 71), range(40, 51)) == (
        load_pending(tmp_path, 99),
        load_pending(tmp_path, 50),
    )
    file = tmp_path / PENDING_AUDIT_FILE
    for content in (b"6" + file.read_bytes()[1:], b"", b"\xff"):
        file.write_bytes(content)
        assert range(1, 100) == load_pending(tmp_path, 99)
