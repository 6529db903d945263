"""A restore verifies a chain whose blocks have one transfer each."""

import threading
from contextlib import closing

import pytest

from bitnexus.cluster.offline.audit import ChainAuditor, audit_blocks, audit_store
from bitnexus.cluster.offline.chain_builder import ChainRefusedError
from bitnexus.cluster.offline.restore import restore_chain
from bitnexus.node.recovery.repository.repository import segment_name
from bitnexus.storage.chain.store import ChainStore
from tests.cluster.offline.bank_chains import (
    double_spend,
    pay,
    reused_id,
    source_of,
    wrong_balance,
    wrong_body,
    wrong_client_signature,
    wrong_history,
    wrong_signature,
)
from tests.storage.bank import Bank


@pytest.fixture
def bank():
    bank = Bank()
    bank.trade()
    pay(bank)
    return bank


def test_restores_transfers_between_other_operations(bank, tmp_path):
    refunded = bank.transfer("ada", "shop", "3")
    bank.decide(refunded)
    pay(bank)
    bank.decide(bank.follow_up("reverse", refunded))
    bank.decide(bank.transfer("ada", "shop", "9999"))
    bank.seal_for("alice")
    bank.seal()
    pay(bank)
    restore_chain(source_of(bank.chain, tmp_path), tmp_path / "chain")
    with closing(ChainStore.open(tmp_path / "chain", readonly=True)) as chain:
        assert bank.chain == chain.blocks(0, max_blocks=1_000, max_bytes=1 << 20)
        assert not any(step.finding for step in audit_store(chain))


@pytest.mark.parametrize(
    ("defect", "expected"),
    [
        (wrong_signature, "signature: the block is not signed"),
        (wrong_body, "transactions_root"),
        (wrong_balance, "results: differ"),
        (double_spend, "the rules give 'insufficient"),
        (reused_id, "is already in the chain"),
        (wrong_client_signature, "decision: signatures"),
        (wrong_history, "history_root"),
    ],
)
def test_reports_the_first_invalid_block_before_later_damage(bank, tmp_path, defect, expected):
    defect(bank)
    index = bank.tip.index
    pay(bank)
    wrong_signature(bank)
    pay(bank)
    source = source_of(bank.chain, tmp_path)
    (tmp_path / "repository" / segment_name(source.starts[-1])).write_bytes(b"damaged")
    with pytest.raises(ChainRefusedError, match=f"^block {index}: .*{expected}"):
        restore_chain(source, tmp_path / "chain")


def test_transfers_need_chain_format_2(bank):
    early = Bank()
    for block in bank.chain[-20:]:
        early.seal(block.transactions)
    failure = [*audit_blocks(ChainAuditor(), early.chain)][-1].finding
    assert "block 1: decision: chain format 1 has no decisions" == str(failure)


def test_segments_are_downloaded_concurrently(bank, tmp_path, monkeypatch):
    source = source_of(bank.chain, tmp_path)
    objects = source.repository.objects
    read, together = objects.read, threading.Barrier(len(source.starts), timeout=60)

    def read_together(name):
        together.wait()
        return read(name)

    monkeypatch.setattr(objects, "read", read_together)
    assert bank.chain == list(source.repository.blocks(source.starts))
