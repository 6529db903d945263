"""A restore verifies blocks of one transfer in bulk, with the results of verifying them singly."""

import threading
from contextlib import closing
from dataclasses import replace

import pytest
from msgspec import structs

from bitnexus.cluster.cli.start.restore import restore_chain
from bitnexus.cluster.offline import replay
from bitnexus.cluster.offline.audit import ChainAuditor, audit_blocks, audit_store
from bitnexus.cluster.offline.chain_builder import ChainEnd, ChainRefusedError
from bitnexus.cluster.offline.repository_source import RepositorySource
from bitnexus.consensus.accounts import ranges
from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.compiled import LIBRARY
from bitnexus.node.recovery.repository.repository import open_repository, segment_name
from bitnexus.storage.chain.store import ChainStore
from tests.storage.bank import ANN, Bank, replaced_in, signed


@pytest.fixture
def bank():
    bank = Bank()
    bank.trade()
    pay(bank)
    return bank


def pay(bank, count=20):
    for _ in range(count):
        bank.decide(bank.transfer("bank", "ada", "1"))


def source_of(blocks, path):
    repository, starts = open_repository(str(path / "repository")), range(0, len(blocks), 7)
    for first in starts:
        repository.add(blocks[first : first + 7])
    head = ChainEnd(blocks[0].hash, len(blocks) - 1, blocks[-1].hash)
    return RepositorySource(repository, head, starts)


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


@pytest.mark.skipif(LIBRARY is None, reason="needs the C library")
def test_simple_transfers_are_decided_without_the_rules_in_python(bank, monkeypatch):
    auditor = ChainAuditor()
    assert not any(map(auditor.check, bank.chain[:-20]))
    monkeypatch.setattr(ranges, "check_decisions", None)
    monkeypatch.setattr(replay, "check_decisions", None)
    assert not any(step.finding for step in audit_blocks(auditor, bank.chain[-20:]))
    assert bank.account("ada") == auditor.replay.account("ada")


def wrong_signature(bank):
    pay(bank, 1)
    bank.chain[-1] = replace(bank.chain[-1], signature=bank.chain[-2].signature)


def wrong_body(bank):
    pay(bank, 1)
    bank.chain[-1] = replace(bank.chain[-1], body=bank.chain[-2].body)


def wrong_balance(bank):
    (decision,) = bank.decided(bank.transfer("ada", "shop", "1"))
    bank.seal([replaced_in(decision, "4299", "9299")])


def double_spend(bank):
    first, second = (bank.decided(bank.transfer("ada", "shop", "70")) for _ in range(2))
    bank.seal(first)
    bank.seal(second)


def reused_id(bank):
    old = transaction_id(bank.chain[-3].transactions[0])
    request = bank.transfer("bank", "ada", "1")
    bank.decide(request.replace(transaction_id(request), old))


def wrong_client_signature(bank):
    bank.decide(bank.open("vault", keys=[ANN], floor="-5"))
    pay(bank)
    bank.decide(signed(bytes(32), bank.transfer("vault", "bank", "5"), ANN))


def wrong_history(bank):
    history = bank.tip.history
    bank.tip = structs.replace(
        bank.tip, history=structs.replace(history, peaks=history.peaks[::-1])
    )
    pay(bank, 1)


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
