"""Chains with accounts: the replay of the rules, the index check, backups and restores."""

import tracemalloc
from contextlib import closing

import pytest

from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.offline.audit import (
    ChainAuditor,
    audit_index,
    audit_store,
)
from bitnexus.cluster.offline.backup import head_at, make_backup
from bitnexus.cluster.offline.replay import Replay
from bitnexus.cluster.offline.restore import open_backup, restore_chain, restore_errors
from bitnexus.consensus.accounts.amounts import format_units
from bitnexus.consensus.block import transaction_id
from bitnexus.consensus.membership.members import dump_genesis, genesis_of
from bitnexus.storage.chain.salvage import known_membership
from bitnexus.storage.chain.store import ChainStore
from bitnexus.storage.errors import IndexMismatchError
from bitnexus.storage.index.store import IndexStore
from bitnexus.storage.index.subjects import HOLD_KEY
from bitnexus.storage.lmdb.environment import META
from tests.node.cli_stage import run
from tests.storage.bank import BALANCES, Bank, replaced_in, stored_chain
from tests.storage.builders import make_transaction

REPLAYS = {
    "in memory": lambda _: Replay(),
    "on disk": lambda _: Replay(in_memory_bytes=0),
    "rereading": lambda bank: Replay(reread=bank.chain.__getitem__, in_memory_bytes=0),
}


@pytest.fixture
def bank():
    bank = Bank()
    bank.trade()
    return bank


def first_finding(blocks, replay=None):
    auditor = ChainAuditor(replay=replay)
    return next((str(found) for found in map(auditor.check, blocks) if found), None)


@pytest.mark.parametrize("kind", REPLAYS)
def test_a_valid_chain_replays_to_its_balances(bank, kind):
    late = make_transaction(bank.random, user_id="order")
    bank.decide(late)
    accepted = bank.conditional("order", late)
    bank.decide(accepted)
    bank.decide(bank.conditional("order", accepted), bank.conditional("nobody", None))
    replay = REPLAYS[kind](bank)
    assert first_finding(bank.chain, replay) is None
    states = [replay.account(name) for name in BALANCES]
    assert list(map(str, BALANCES.values())) == [
        format_units(one.balance, one.decimals) for one in states
    ]


def wrong_balance(bank):
    (decision,) = bank.decided(bank.transfer("ada", "shop", "1"))
    return [replaced_in(decision, "4299", "9299")]


def double_spend(bank):
    """Two transfers, each decided as if the other did not exist."""
    return [bank.decided(bank.transfer("ada", "shop", "50"))[0] for _ in range(2)]


def stale_condition(bank):
    (decision,) = bank.decided(bank.conditional("bob", None))
    return [make_transaction(bank.random, user_id="bob"), decision]


def repeated_decline(bank):
    request = bank.transfer("ada", "nobody", "1")
    bank.decide(request)
    return bank.decided(request)


@pytest.mark.parametrize("kind", REPLAYS)
@pytest.mark.parametrize(
    ("defect", "expected"),
    [
        (wrong_balance, "decision: transaction 0: results: differ"),
        (double_spend, "transaction 1: verdict: is 'accepted', but the rules give 'insufficient"),
        (stale_condition, "transaction 1: verdict: is 'accepted', but the rules give 'condition"),
        (repeated_decline, "is already in the chain"),
    ],
)
def test_a_signed_block_that_breaks_the_rules_is_reported(bank, kind, defect, expected):
    block = bank.seal(defect(bank))
    finding = first_finding(bank.chain, REPLAYS[kind](bank))
    assert finding.startswith(f"block {block.index}: ")
    assert expected in finding


def test_a_decision_before_the_switch_is_reported():
    bank = Bank()
    bank.decide(bank.open("ada"))
    assert "block 1: decision: chain format 1 has no decisions" == first_finding(bank.chain)


def test_the_books_do_not_stay_in_memory():
    bank = Bank()
    bank.switch()
    for block in range(12):
        bank.decide(*(bank.open(f"account-{block}-{number}") for number in range(100)))

    def retained_bytes(replay):
        tracemalloc.start()
        try:
            for block in bank.chain:
                replay.check(block)
            assert replay.account("account-0-0").version == 1
            return tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()

    assert retained_bytes(Replay(in_memory_bytes=10_000)) < 0.5 * retained_bytes(Replay())


def test_a_store_with_the_switch_passes_and_is_restored_from_its_backup(bank, tmp_path):
    with closing(stored_chain(tmp_path / "chain", bank.chain)) as chain:
        assert [None] * len(bank.chain) == [step.finding for step in audit_store(chain)]
        head = head_at(chain, chain.last_index)
        options = {"created": "", "on_block": lambda _: None}
        assert 1 == make_backup(chain, head_at(chain, 1), tmp_path / "plain", **options).format
        assert 2 == make_backup(chain, head, tmp_path / "backup", **options).format
    restore_chain(open_backup(tmp_path / "backup"), tmp_path / "restored")
    with closing(ChainStore.open(tmp_path / "restored", readonly=True)) as restored:
        assert bank.chain == [restored.block(block.index) for block in bank.chain]


def test_a_chain_with_a_duplicate_id_is_backed_up_but_not_restored(tmp_path):
    bank, data_dir = Bank(), tmp_path / "node"
    twice = make_transaction(bank.random)
    for _ in range(3):
        bank.seal([make_transaction(bank.random), twice])
    expected = f"block 2: transaction 1: id: {transaction_id(twice).hex()} is already in the chain"
    data_dir.mkdir()
    (data_dir / "genesis.json").write_text(dump_genesis(genesis_of(bank.genesis)))
    stored_chain(data_dir / "chain", bank.chain).close()
    for command in ("backup", "export"):
        result = run(command, "--data-dir", data_dir, "--output", tmp_path / command)
        assert (0, True) == (result.code, f"warning: {expected}" in result.stderr)
    for copy in (data_dir, tmp_path / "backup"):
        result = run("verify", "--data-dir", copy)
        assert (ExitCode.VERIFY_FAILED, True) == (result.code, expected in result.stderr)
    source = open_backup(tmp_path / "backup")
    with pytest.raises(CommandError, match=expected), restore_errors(source):
        restore_chain(source, tmp_path / "restored")


def test_the_switch_does_not_count_as_a_lost_membership_change(bank):
    assert 7 == known_membership(bank.genesis, [bank.chain[2]], [2], 7).commit_index
    assert 0 == known_membership(bank.genesis, [bank.chain[2]], [2, 5], 7).commit_index


@pytest.mark.parametrize(
    ("damage", "expected"),
    [
        (None, None),
        ("lost", "block 6: the list of open holds lacks "),
        ("ended", "block 4: the list of open holds wrongly contains "),
        ("invented", "block 7: the list of open holds contains 00000000-"),
    ],
)
def test_the_list_of_open_holds_is_checked(bank, tmp_path, damage, expected):
    with (
        closing(stored_chain(tmp_path / "chain", bank.chain)) as chain,
        closing(IndexStore.open(tmp_path / "index", cluster_id=bank.genesis.hash)) as index,
    ):
        index.apply(bank.chain[:5])
        ended = index.open_holds(after=b"", limit=1)[0]
        index.apply(bank.chain[5:])
        (still_open,) = index.open_holds(after=b"", limit=9)

        def work(txn):
            meta = index._databases[META]
            if damage == "lost":
                txn.delete(b"hold" + still_open, db=meta)
            elif damage is not None:
                txn.put(
                    b"hold" + (ended if damage == "ended" else bytes(HOLD_KEY.size)), b"", db=meta
                )

        index._environment.write(work, needed_bytes=0, may_use_reserve=True)
        finding = [*audit_index(chain, index)][-1].finding
    assert (finding is None) if expected is None else str(finding).startswith(expected)


@pytest.mark.parametrize("field", ["id", "user"])
@pytest.mark.parametrize("position", [0, 777, 1999])
def test_one_wrong_row_among_many_is_found(tmp_path, field, position):
    """Large batches are compared in bulk. The index is built from a chain that differs once."""
    bank, other = Bank(), Bank()
    for number in range(2):
        records = [make_transaction(bank.random, user_id=f"user{n % 50}") for n in range(2000)]
        bank.seal(records)
        if number == 1:
            raw = records[position]
            changed = (
                raw[:3] + bytes(16) + raw[19:] if field == "id" else raw.replace(b"user", b"USER")
            )
            records = [*records[:position], changed, *records[position + 1 :]]
        other.seal(records)
    with closing(IndexStore.open(tmp_path / "index", cluster_id=bank.genesis.hash)) as index:
        index.apply(other.chain)
        index.check(other.chain, has_unique_ids=True)
        with pytest.raises(
            IndexMismatchError, match=f"entry for .*{field}.* in block 2 is missing"
        ):
            index.check(bank.chain, has_unique_ids=True)
