"""The audit passes a valid chain, and finds each planted defect at its index."""

import gc
import tempfile
from dataclasses import replace
from pathlib import Path
from random import Random

import msgspec
import pytest

from bitnexus.cluster.offline import audit
from bitnexus.cluster.offline.audit import (
    AuditFailure,
    ChainAuditor,
    Step,
    audit_index,
    audit_store,
    check_served_block,
)
from bitnexus.cluster.offline.replay import SeenIds
from bitnexus.consensus.accounts.ranges import SLICE_TRANSACTIONS
from bitnexus.consensus.block import (
    InvalidBlockError,
    assemble_block,
    check_content,
    encode_transaction,
    tip_after,
    transaction_id,
)
from bitnexus.consensus.merkle import CompactRange
from bitnexus.consensus.ready import HardState
from bitnexus.node.api.messages.serializers import block_detail
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.errors import (
    DamagedBlockError,
    DamagedStoreError,
    IndexMismatchError,
)
from tests.storage.builders import Author, make_genesis, make_transaction


class CorruptibleChain(MemoryChain):
    """A chain whose blocks can be changed directly, as by a disk fault or an attacker."""

    def __init__(self, genesis):
        super().__init__(genesis)
        self.damaged = set()
        self.false_tip = None
        self.false_terms = None

    def plant(self, block):
        """Replace the block at the same index."""
        self._blocks[block.index] = block

    def block(self, index):
        """Return the block, or raise if it is marked as damaged."""
        if index in self.damaged:
            raise DamagedBlockError(index, "its body is not what was saved")
        block = super().block(index)
        try:
            check_content(block)
        except InvalidBlockError as error:
            raise DamagedBlockError(index, str(error)) from error
        return block

    def blocks(self, first, *, max_blocks, max_bytes):
        """Return the blocks, or raise at the first damaged block."""
        found = super().blocks(first, max_blocks=max_blocks, max_bytes=max_bytes)
        return [self.block(block.index) for block in found]

    def tip(self, index):
        """Return the tip, or the planted tip."""
        return self.false_tip or super().tip(index)

    def term_starts(self):
        """Return the term starts, or the planted term starts."""
        return super().term_starts() if self.false_terms is None else self.false_terms


class Ledger:
    """A short chain with its author, who can seal more blocks."""

    def __init__(self):
        self.author = Author()
        self.chain = CorruptibleChain(self.author.genesis)
        self.save(self.author.seal(term=1))
        for _ in range(3):
            self.save(self.author.seal_for("alice", "bob", term=1))
        self.save(self.author.seal(term=3))
        self.save(self.author.seal_for("carol", term=3))

    def save(self, block, *, commit=True):
        """Save a block, committed or not."""
        commit_index = block.index if commit else self.chain.hard_state.commit_index
        state = HardState(term=block.term, commit_index=commit_index)
        self.chain.save(hard_state=state, truncate_from=None, blocks=[block])

    def finding(self):
        """Return the audit's finding, and check that all earlier steps passed."""
        steps = list(audit_store(self.chain))
        assert all(step.finding is None for step in steps[:-1])
        return steps[-1].finding

    def broken_rule(self):
        """Return the index and the broken rule of the finding."""
        finding = self.finding()
        return finding.index, finding.what.split(":")[0]


@pytest.fixture
def ledger():
    """A valid chain of seven blocks."""
    return Ledger()


def test_valid_chain_is_audited_completely(ledger):
    """Each block is one step, which reports its number of transactions."""
    steps = list(audit_store(ledger.chain))
    assert list(enumerate([1, 0, 2, 2, 2, 0, 1])) == [(s.index, s.transactions) for s in steps]
    assert not any(step.finding for step in steps)


def test_chain_with_another_genesis_than_expected_is_refused(ledger):
    own = ledger.author.genesis.hash
    assert all(step.finding is None for step in audit_store(ledger.chain, cluster_id=own))
    other = make_genesis(name="other").hash
    (step,) = audit_store(ledger.chain, cluster_id=other)
    assert step.index == 0
    assert step.finding.what.startswith("cluster: ")


def test_a_block_zero_that_is_no_genesis_is_found(ledger):
    """Genesis is recomputed from its own document."""
    genesis = ledger.author.genesis
    header = msgspec.structs.replace(genesis.header, timestamp_us=1)
    ledger.chain.plant(assemble_block(header, genesis.signature, genesis.transactions))
    assert (0, "encoding") == ledger.broken_rule()


def resigned(ledger, place, /, **fields):
    """Return the block at an index with changed header fields, validly signed by the member."""
    block = ledger.chain.block(place)
    header = msgspec.structs.replace(block.header, **fields)
    unsigned = assemble_block(header, block.signature, block.transactions)
    signature = ledger.author._sealer._signing_key.sign(unsigned.hash).signature
    return assemble_block(header, signature, block.transactions)


@pytest.mark.parametrize(
    ("rule", "fields"),
    [
        ("version", {"version": 2}),
        ("cluster", {"cluster_id": bytes(32)}),
        ("index", {"index": 4}),
        ("previous_hash", {"previous_hash": bytes(32)}),
        ("term", {"term": 0}),
        ("timestamp", {"timestamp_us": 0}),
        ("count", {"transaction_count": 3}),
        ("transactions_root", {"transactions_root": bytes(32)}),
        ("history_root", {"history_root": bytes(32)}),
        ("sealer", {"sealer": bytes(32)}),
    ],
)
def test_each_broken_rule_is_found_though_a_member_signed_it(ledger, rule, fields):
    block = resigned(ledger, 3, **fields)
    ledger.chain._blocks[3] = block
    assert (3, rule) == ledger.broken_rule()


def test_a_changed_signature_is_found(ledger):
    """One flipped bit is enough."""
    block = ledger.chain.block(3)
    signature = bytes([block.signature[0] ^ 1]) + block.signature[1:]
    ledger.chain.plant(replace(block, signature=signature))
    assert (3, "signature") == ledger.broken_rule()


def test_a_block_resealed_whole_breaks_the_next_link(ledger):
    ledger.chain.plant(resigned(ledger, 3, nonce=1))
    assert (4, "previous_hash") == ledger.broken_rule()


def test_a_broken_page_behind_a_damaged_block_does_not_hide_it(ledger, monkeypatch):
    """Blocks are read in groups, and the first unreadable block is reported."""

    def fail(_first, **_limits):
        raise DamagedStoreError(Path("chain"), "a page of the wrong type")

    monkeypatch.setattr(ledger.chain, "blocks", fail)
    ledger.chain.damaged.add(4)
    assert ledger.finding() == AuditFailure(4, "its body is not what was saved")


def test_a_page_that_cannot_be_read_does_not_hide_a_fault_before_it(ledger, monkeypatch):
    """Pages are read ahead of the blocks that are being checked."""
    read = ledger.chain.block

    def fail(index):
        if index == 5:
            raise DamagedStoreError(Path("chain"), "a page of the wrong type")
        return read(index)

    monkeypatch.setattr(audit, "_READ_BLOCKS", 1)
    monkeypatch.setattr(ledger.chain, "block", fail)
    ledger.chain.damaged.add(4)
    assert ledger.finding() == AuditFailure(4, "its body is not what was saved")
    ledger.chain.damaged.clear()
    with pytest.raises(DamagedStoreError):
        ledger.finding()


def test_a_damaged_block_is_found(ledger):
    ledger.chain.damaged.add(4)
    expected = AuditFailure(4, "its body is not what was saved")
    assert ledger.finding() == expected
    assert str(expected) == "block 4: its body is not what was saved"


def test_an_id_that_is_there_twice_is_found(ledger):
    """Ids are unique across the chain, and the finding names the second occurrence."""
    again = ledger.chain.block(2).transactions[0]
    fresh = make_transaction(ledger.author.random)
    ledger.save(ledger.author.seal([fresh, again], term=3))
    expected = f"transaction 1: id: {transaction_id(again).hex()} is already in the chain"
    assert ledger.finding() == AuditFailure(7, expected)


def test_bytes_that_are_no_transaction_are_found(ledger):
    """A member can seal arbitrary bytes, so the audit decodes all of them."""
    raw = make_transaction(ledger.author.random)
    ledger.save(ledger.author.seal([raw + b"\x00"], term=3))
    assert (7, "transaction 0") == ledger.broken_rule()


@pytest.mark.parametrize("place", [0, SLICE_TRANSACTIONS - 1, SLICE_TRANSACTIONS, 300])
def test_invalid_transaction_is_found_in_any_slice(ledger, place):
    """The finding gives the position in the block, even after a valid deeply nested payload."""
    news = [make_transaction(ledger.author.random) for _ in range(301)]
    deep = encode_transaction(
        transaction_id=bytes(16), user_id="x", kind="k", payload=[[[[[[1]]]]]]
    )
    ledger.save(ledger.author.seal([deep, *news], term=3))
    assert ledger.finding() is None
    news[place] += b"\x00"
    ledger.save(ledger.author.seal(news, term=3))
    assert (8, f"transaction {place}") == ledger.broken_rule()


def test_a_second_genesis_is_found(ledger):
    """The kind of the genesis document is allowed only in block 0."""
    raw = encode_transaction(transaction_id=bytes(16), user_id="x", kind="genesis", payload={})
    ledger.save(ledger.author.seal([raw], term=3))
    expected = "transaction 0: kind: genesis is allowed only in block 0"
    assert ledger.finding() == AuditFailure(7, expected)


def test_a_false_history_tree_is_found(ledger):
    """The stored tree nodes, which proofs use, must match the blocks."""
    tip = ledger.chain.tip(6)
    history = CompactRange.EMPTY
    for number in range(tip.index + 1):
        history = history.append(bytes([number]) * 32)
    ledger.chain.false_tip = msgspec.structs.replace(tip, history=history)
    expected = AuditFailure(6, "history: the stored history tree does not match the blocks")
    assert ledger.finding() == expected


def test_false_term_starts_are_found(ledger):
    """Replication after an election depends on them, so they must match the blocks."""
    ledger.chain.false_terms = [(0, 0), (1, 1), (6, 3)]
    expected = AuditFailure(6, "terms: the stored term boundaries do not match the blocks")
    assert ledger.finding() == expected


def test_a_hard_state_behind_the_chain_is_found(ledger):
    """A member whose term is below its own block's has lost durable state."""
    ledger.chain.hard_state = HardState(term=2, commit_index=6)
    expected = AuditFailure(6, "term: the node's term 2 is lower than this block's term")
    assert ledger.finding() == expected


def test_a_tail_replaced_during_the_walk_is_left_out(ledger):
    """A new leader may replace uncommitted blocks, which is not a defect."""
    fork_tip = ledger.author.tip
    ledger.save(ledger.author.seal_for("dora", term=3), commit=False)
    ledger.save(ledger.author.seal_for("dora", term=3), commit=False)
    walk = audit_store(ledger.chain)
    steps = [next(walk) for _ in range(8)]
    ledger.author.tip = fork_tip
    others = [ledger.author.seal(term=4), ledger.author.seal(term=4)]
    ledger.chain.save(hard_state=HardState(4, None, 6), truncate_from=7, blocks=others)
    steps += walk
    assert [step.index for step in steps] == list(range(8))
    assert all(step.finding is None for step in steps)


@pytest.mark.parametrize("truncate_from", [7, 8])
def test_a_tail_cut_off_during_the_walk_is_left_out(ledger, truncate_from):
    """A new leader may shorten the tail, even removing the next block to be audited."""
    for _ in range(2):
        ledger.save(ledger.author.seal_for("dora", term=3), commit=False)
    walk = audit_store(ledger.chain)
    steps = [next(walk) for _ in range(8)]
    ledger.chain.save(hard_state=HardState(4, None, 6), truncate_from=truncate_from, blocks=[])
    assert list(walk) == []
    assert all(step.finding is None for step in steps)


@pytest.mark.parametrize("walked", [8, 9])
def test_a_tail_replaced_and_committed_during_the_walk_is_left_out(ledger, walked):
    """Only the commit index at the start of the audit counts, even after the last block."""
    fork_tip = ledger.author.tip
    for _ in range(2):
        ledger.save(ledger.author.seal_for("dora", term=3), commit=False)
    walk = audit_store(ledger.chain)
    steps = [next(walk) for _ in range(walked)]
    ledger.author.tip = fork_tip
    others = [ledger.author.seal(term=4), ledger.author.seal(term=4)]
    ledger.chain.save(hard_state=HardState(4, None, 8), truncate_from=7, blocks=others)
    assert list(walk) == []
    assert all(step.finding is None for step in steps)


def test_chain_that_grows_during_the_last_comparison_passes(ledger, monkeypatch):
    """The new block is a new leader's first, with a term that the audit has not reached."""
    tip_of = ledger.chain.tip

    def grow(index):
        ledger.save(ledger.author.seal(term=4))
        return tip_of(index)

    monkeypatch.setattr(ledger.chain, "tip", grow)
    assert ledger.finding() is None


def test_derived_data_is_checked_while_the_chain_grows(ledger):
    ledger.chain.false_terms = [(0, 0), (1, 1), (6, 3), (7, 4)]
    walk = audit_store(ledger.chain)
    for _ in range(7):
        next(walk)
    ledger.save(ledger.author.seal(term=4))
    (step,) = walk
    assert step.finding == AuditFailure(
        6, "terms: the stored term boundaries do not match the blocks"
    )


def test_a_committed_block_that_is_gone_is_found(ledger, monkeypatch):
    monkeypatch.setattr(audit, "_READ_BLOCKS", 1)
    walk = audit_store(ledger.chain)
    for _ in range(5):
        next(walk)
    del ledger.chain._blocks[6:]  # block 5 may already have been read
    *_, step = walk
    assert step.finding == AuditFailure(6, "is missing from the store")


class Index:
    """A fake index with wrong rows for some blocks."""

    def __init__(self, ledger):
        self.applied_index = ledger.chain.last_index
        self.mistaken = set()

    def check(self, blocks, **_):
        """Report the first of these blocks that has wrong rows."""
        for block in blocks:
            if block.index in self.mistaken:
                raise IndexMismatchError("a row is wrong")
        return ()

    def open_holds(self, **_):
        return []


def test_valid_index_is_audited_as_far_as_it_reaches(ledger):
    """An index may lag behind its chain, but the part that it covers must be correct."""
    index = Index(ledger)
    index.applied_index = 4
    expected = [Step(number, count) for number, count in enumerate([1, 0, 2, 2, 2])]
    assert list(audit_index(ledger.chain, index)) == expected


def test_an_index_that_is_wrong_about_a_block_is_found(ledger):
    """The audit names the first such block and its defect, and then stops."""
    index = Index(ledger)
    index.mistaken = {3, 5}
    steps = list(audit_index(ledger.chain, index))
    assert steps == [
        Step(0, 1),
        Step(1, 0),
        Step(2, 2),
        Step(3, 2, AuditFailure(3, "a row is wrong")),
    ]


def test_an_index_beyond_its_chain_is_found(ledger):
    index = Index(ledger)
    index.applied_index = 9
    (step,) = audit_index(ledger.chain, index)
    assert step.finding == AuditFailure(
        6, "the index covers blocks up to 9, beyond the end of the chain"
    )


PAYLOADS = [
    None,
    True,
    -(1 << 63),
    (1 << 64) - 1,
    1.0,
    -0.0,
    1e300,
    0.1,
    "ä😀\u2028",
    {"z": [], "a": {"b": [1, 2.5, None]}, "": "empty"},
]


def as_served(ledger, index):
    return block_detail(ledger.chain.block(index))


def finding_in(auditor, detail):
    return check_served_block(auditor, msgspec.json.encode(detail)).finding


def test_chain_served_as_json_is_the_same_chain(ledger):
    """Every kind of payload is re-encoded from JSON to the bytes that were hashed."""
    raws = [
        encode_transaction(
            transaction_id=bytes([number]) * 16, user_id="ü", kind="k", payload=payload
        )
        for number, payload in enumerate(PAYLOADS)
    ]
    ledger.save(ledger.author.seal(raws, term=3))
    auditor = ChainAuditor()
    findings = [finding_in(auditor, as_served(ledger, index)) for index in range(8)]
    assert findings == [None] * 8
    assert auditor.tip == tip_after(ledger.chain.tip(6), ledger.chain.block(7))


@pytest.mark.parametrize(
    ("field", "value", "what"),
    [
        ("hash", "00" * 32, "hash: the node reports 0000"),
        ("nonce", 1, "hash: the node reports"),
        ("term", 2, "hash: the node reports"),
        ("transactions", [], "count: 0 transactions, not 2"),
        ("transaction_count", 1 << 64, "encoding: "),
        ("signature", "00", "encoding: "),
        ("previous_hash", "00", "encoding: "),
        ("sealer", "zz", "encoding: "),
    ],
)
def test_node_that_serves_a_changed_block_is_found(ledger, field, value, what):
    """The re-encoded fields must match the hash and pass the rules."""
    auditor = ChainAuditor()
    for index in range(3):
        assert finding_in(auditor, as_served(ledger, index)) is None
    spoilt = msgspec.structs.replace(as_served(ledger, 3), **{field: value})
    finding = finding_in(auditor, spoilt)
    assert finding.index == 3
    assert finding.what.startswith(what)


@pytest.mark.parametrize(
    ("field", "value", "what"),
    [
        ("payload", {"amount": 1}, "transactions_root: does not match the transactions"),
        ("user_id", "eve", "transactions_root: does not match the transactions"),
        ("kind", "gift", "transactions_root: does not match the transactions"),
        ("id", "7", "encoding: "),
    ],
)
def test_node_that_serves_a_changed_transaction_is_found(ledger, field, value, what):
    """The transactions root is recomputed, and JSON that cannot be encoded is a finding too."""
    auditor = ChainAuditor()
    for index in range(3):
        finding_in(auditor, as_served(ledger, index))
    detail = as_served(ledger, 3)
    first, *rest = detail.transactions
    changed = msgspec.structs.replace(first, **{field: value})
    finding = finding_in(auditor, msgspec.structs.replace(detail, transactions=[changed, *rest]))
    assert (3, True) == (finding.index, finding.what.startswith(what))


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The parent of temporary directories."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


def test_duplicate_id_is_found_in_memory_on_disk_and_within_one_addition(folder):
    random = Random(1)
    seen = SeenIds(in_memory=500)
    blocks = [[random.randbytes(16) for _ in range(100)] for _ in range(60)]
    for ids in blocks:
        assert seen.first_known(ids) is None
    assert len(list(folder.iterdir())) == 1
    for ids in (blocks[0], blocks[31], blocks[59]):
        fresh = [random.randbytes(16) for _ in range(5)]
        assert 5 == seen.first_known([*fresh, ids[7]])
    one = random.randbytes(16)
    assert 2 == seen.first_known([one, random.randbytes(16), one])


def test_ids_above_the_memory_limit_are_spilled_to_disk(folder):
    random = Random(2)
    seen = SeenIds(in_memory=500)
    for _ in range(20):
        seen.first_known([random.randbytes(16) for _ in range(100)])
        assert len(seen._latest) < 500
    assert len(list(folder.iterdir())) == 1


def test_temporary_directory_is_removed_with_its_owner(folder):
    """This holds for an unfinished audit too, and a short audit creates no directory."""
    seen = SeenIds(in_memory=2)
    assert [] == list(folder.iterdir())
    seen.first_known([bytes(16), b"1" * 16])
    assert len(list(folder.iterdir())) == 1
    del seen
    gc.collect()
    assert [] == list(folder.iterdir())
