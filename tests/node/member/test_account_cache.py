"""The cache of accounts after a restart or an eviction, and the limit on slow decisions."""

from contextlib import ExitStack

import pytest
from nacl.signing import SigningKey

from bitnexus.node.input.operations import open_operation, update_operation
from bitnexus.node.member import books
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.index.store import IndexStore
from tests.node.member.test_replica_accounts import Bank, pay


@pytest.fixture
def bank(tmp_path):
    with ExitStack() as stack:
        yield Bank().begin(tmp_path, stack)


def test_a_restarted_member_scans_the_newest_states_and_then_stops_reading(bank, monkeypatch):
    for _ in range(2):
        bank.decide(pay("bank", "ada", "1"), pay("bank", "ada", "2"))
    bank.restart_all()
    assert bank.decide(pay("bank", "shop", "1")) == ["ok"]
    for replica in bank.running:
        assert replica.books.applied.cached_account("ada").balance == 600
        assert replica.books.applied.cached_account("bank").balance == -700
    monkeypatch.setattr(IndexStore, "history", None)
    assert bank.decide(pay("bank", "nobody", "1")) == ["unknown_account"]


def test_an_evicted_account_is_read_again_and_never_scanned_from_an_older_block(bank):
    bank.restart_all()
    for replica in bank.running:
        replica.books.applied.max_cached = 1
    bank.decide(pay("bank", "ada", "1"), pay("bank", "shop", "1"))
    for replica in bank.running:
        replica.books.applied.max_cached = 100
    assert bank.decide(pay("ada", "shop", "1"), pay("shop", "bank", "2")) == ["ok", "ok"]
    assert bank.balances("bank") == {(0, 0)}


def test_a_block_ends_after_the_limit_of_slow_decisions(bank, monkeypatch):
    monkeypatch.setattr(books, "SLOW_DECISIONS_PER_BLOCK", 2)
    before = bank.leader.applied_index
    assert bank.decide(*(open_operation(name, currency="EUR") for name in "abcde")) == ["ok"] * 5
    assert bank.leader.applied_index == before + 3


def test_a_member_with_a_long_chain_fills_its_cache_without_a_request(bank, monkeypatch):
    monkeypatch.setattr(books, "LONG_CHAIN_BLOCKS", 1)
    monkeypatch.setattr(books, "SCANNED_PER_PUMP", 1)
    monkeypatch.setattr(IndexStore, "history", None)
    leaders, scan = [], books.IndexedBooks.scan

    def noting_the_leader(self):
        leaders.extend(one.raft.leader for one in bank.running if one.books.applied is self)
        scan(self)

    monkeypatch.setattr(books.IndexedBooks, "scan", noting_the_leader)
    bank.restart_all()
    assert leaders
    assert all(leaders), "a scan must not delay an election"
    for replica in bank.running:
        assert replica.books.applied.cached_account("shop").version == 1
        assert not replica.books.has_work


def test_the_cache_counts_the_growth_of_an_account_against_its_capacity(bank):
    names = ("bank", "ada", "shop")
    for replica in bank.running:
        replica.books.applied.max_cached = 3
    bank.decide(pay("bank", "ada", "1"))
    assert all(bank.leader.books.applied.cached_states(names))
    keys = [bytes(SigningKey(bytes([number]) * 32).verify_key) for number in range(10)]
    assert bank.decide(update_operation("shop", keys=keys, threshold=1)) == ["ok"]
    assert not all(bank.leader.books.applied.cached_states(names))


def test_a_damaged_block_ends_the_scan_and_hides_no_account(bank, monkeypatch):
    def damaged(index):
        raise DamagedBlockError(index, "bit rot")

    bank.restart_all()
    leader = bank.leader
    monkeypatch.setattr(leader.books.applied, "_read_block", damaged)
    assert bank.decide(pay("bank", "ada", "1")) == ["ok"]
    assert leader.block_repair.found == 1
    assert not leader.books.has_work
    assert bank.decide(pay("ada", "shop", "1")) == ["ok"]
