"""The cache of accounts after a restart or an eviction, and the limits on a pump's work."""

from itertools import count
from types import SimpleNamespace

from nacl.signing import SigningKey

from bitnexus.consensus import append_entries
from bitnexus.consensus.accounts import tail
from bitnexus.consensus.accounts.blocks import BlockChanges
from bitnexus.node.member import books
from bitnexus.node.protocol.input.operations import open_operation, update_operation
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.index.store import IndexStore
from tests.node.member.replica_bank import pay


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


def test_balance_queries_alone_fill_the_cache_after_a_restart(bank):
    bank.restart_all()
    applied = bank.leader.books.applied
    assert applied.queried_account("ada") is None
    bank.run_for(200_000)
    assert applied.queried_account("ada").version == 1


def test_an_evicted_account_is_read_again_and_never_scanned_from_an_older_block(bank):
    bank.restart_all()
    for replica in bank.running:
        replica.books.applied.max_cached = 1
    bank.decide(pay("bank", "ada", "1"), pay("bank", "shop", "1"))
    for replica in bank.running:
        replica.books.applied.max_cached = 100
    assert bank.decide(pay("ada", "shop", "1"), pay("shop", "bank", "2")) == ["ok", "ok"]
    assert bank.balances("bank") == {(0, 0)}


def test_a_block_ends_after_the_limit_of_decisions(bank, monkeypatch):
    monkeypatch.setattr(books, "DECISIONS_PER_BLOCK", 2)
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


def test_the_cache_counts_the_growth_of_an_account_against_its_capacity(bank, monkeypatch):
    cache = bank.leader.books.applied.cache
    monkeypatch.setattr(books, "_CACHED_BYTES", cache[0].size_bytes + 300)
    bank.decide(pay("bank", "ada", "1"))
    assert bank.leader.books.applied.cache is cache
    keys = [bytes(SigningKey(bytes([number]) * 32).verify_key) for number in range(10)]
    assert bank.decide(update_operation("shop", keys=keys, threshold=1)) == ["ok"]
    assert bank.leader.books.applied.cache[1] is cache[0]


def test_only_the_second_overflow_evicts_and_reads_find_the_newest_states(bank, monkeypatch):
    for replica in bank.running:
        replica.books.applied.max_cached = 1
    with monkeypatch.context() as patch:
        patch.setattr(IndexStore, "history", None)
        assert bank.decide(pay("bank", "shop", "3")) == ["ok"]
        assert bank.decide(pay("bank", "nobody", "1")) == ["unknown_account"]
    for _ in range(2):
        assert bank.decide(pay("bank", "ada", "1")) == ["ok"]
        assert bank.leader.books.applied.cached_account("shop") is None
        assert bank.decide(pay("shop", "bank", "1")) == ["ok"]
    assert bank.balances("shop") == {(100, 0)}


def test_a_read_that_waits_for_the_disk_spends_the_budget_of_its_pump(bank, monkeypatch):
    monkeypatch.setattr(books, "SCANNED_PER_READ", 0)
    bank.restart_all()
    applied = bank.leader.books.applied
    monkeypatch.setattr(applied, "_clock_us", count(step=20_000).__next__)
    assert applied.account("ada").name == "ada"
    assert bank.leader.books.is_out_of_budget
    assert bank.decide(pay("bank", "shop", "1")) == ["ok"]


def test_a_follower_without_budget_does_not_hash_a_block_that_it_would_postpone(bank, monkeypatch):
    follower = next(one for one in bank.running if one is not bank.leader)
    receive = follower.receive

    def receive_without_budget(*given):
        follower.books.budget.left_us = 0
        receive(*given)

    monkeypatch.setattr(follower, "receive", receive_without_budget)
    hashed, verify = [], append_entries.verify_block
    monkeypatch.setattr(
        append_entries, "verify_block", lambda *a, **k: hashed.append(1) or verify(*a, **k)
    )
    bank.submit(bank.leader, pay("bank", "ada", "1"))
    bank.run_for(200_000)
    assert follower.applied_index == bank.leader.applied_index
    assert len(hashed) == 2


def test_the_tail_drops_applied_accounts_and_keeps_unapplied_states(bank, monkeypatch):
    monkeypatch.setattr(tail, "_SPARE_ACCOUNTS", -1_000)
    log, first = bank.leader.raft.log, bank.leader.applied_index + 1
    for payment in (pay("bank", "ada", "1"), pay("bank", "shop", "2"), pay("bank", "shop", "3")):
        bank.decide(payment)
    own = tail.Tail(SimpleNamespace(applied_index=first - 1), SimpleNamespace(account={}.get))
    for block in map(log.block, range(first, first + 3)):
        own.append(block, BlockChanges.of(block))
    own.take_applied(log.block(first))
    assert own.account("ada") is None
    assert (own.account("bank").balance, own.account("shop").balance) == (-600, 500)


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
