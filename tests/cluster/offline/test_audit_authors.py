"""The audit of a chain of format 4 detects changed, malformed and misplaced authors."""

import msgspec
import pytest

from bitnexus.cluster.offline.audit import ChainAuditor, check_served_block
from bitnexus.consensus.payload import ENCODER
from bitnexus.node.api.messages.serializers import verifiable_block
from bitnexus.node.protocol.shapes import BlockDetail
from tests.node.proofs.authors_bank import AUTHORS, MALFORMED, authors_bank, with_parts
from tests.node.proofs.bank import pay

PART = bytes(16) + ENCODER.encode("mallory")


def served(bank):
    return [msgspec.json.encode(verifiable_block(block)) for block in bank.blocks]


def first_finding(items, check=ChainAuditor.check):
    auditor = ChainAuditor()
    return next(filter(None, (check(auditor, one) for one in items)), None)


def check_json(auditor, text):
    return check_served_block(auditor, text).finding


@pytest.mark.parametrize("switches", [(4,), (2, 3, 4)])
def test_honest_chain_passes(switches):
    assert first_finding(served(authors_bank(switches)), check_json) is None


@pytest.mark.parametrize("shown", ["mallory", None])
@pytest.mark.parametrize("field", ["transfers", "accounts", "locks", "transactions"])
def test_node_that_serves_another_author_is_reported(field, shown):
    *texts, last = served(AUTHORS)
    block = msgspec.json.decode(last)
    assert block[field][0].pop("author")
    block[field][0] |= {"author": shown} if shown else {}
    finding = first_finding([*texts, msgspec.json.encode(block)], check_json)
    assert f"the field '$.{field}.0.author' does not match the block" in str(finding)


def test_author_that_is_changed_in_the_stored_decision_too_is_reported():
    *texts, last = served(AUTHORS)
    block = msgspec.json.decode(last, type=BlockDetail)
    first, *rest = block.stored_decisions
    block = msgspec.structs.replace(
        block,
        stored_decisions=(with_parts(first, lambda parts: [*parts[:-1], PART]), *rest),
        transfers=[msgspec.structs.replace(block.transfers[0], author="mallory")],
    )
    assert "root" in str(first_finding([*texts, msgspec.json.encode(block)], check_json))


@pytest.mark.parametrize(
    "ending", [*([bytes(16) + data] for data in MALFORMED), [PART, PART]], ids=repr
)
def test_signed_block_with_a_malformed_author_is_reported(ending):
    bank = authors_bank()
    (raw,) = bank.decided(None, [pay("late", "ada", "shop", "1")]).decisions.values()
    bank.seal([with_parts(raw, lambda parts: [*parts, *ending])])
    assert bank.blocks[-1].index == first_finding(bank.blocks).index


def test_expiry_with_an_author_is_reported():
    honest, forged = authors_bank(), authors_bank()
    (raw,) = honest.decided(None, [], [honest.ids["hold"]]).decisions.values()
    honest.seal([raw])
    forged.seal([with_parts(raw, lambda parts: [*parts, PART])])
    assert first_finding(honest.blocks) is None
    assert "author" in str(first_finding(forged.blocks))


def test_author_before_the_switch_is_reported():
    finding = first_finding(authors_bank((3,)).blocks)
    assert (2, True) == (finding.index, "author" in str(finding))
