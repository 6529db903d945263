"""The index's records and outlines agree with the fully decoded transactions."""

from random import Random

import pytest
from msgspec.structs import astuple

from bitnexus.consensus.accounts.operations import Movement, RecordTerms
from bitnexus.consensus.accounts.results import AccountState, decode_decision
from bitnexus.consensus.decisions import is_decision
from bitnexus.storage.index import outlines, records
from bitnexus.storage.index.records import records_of
from bitnexus.storage.index.subjects import listings_of
from bitnexus.storage.sorted_runs.columns import columns_of_keys
from tests.consensus.accounts.random_books import decided, make_books, make_requests
from tests.storage.builders import Author, make_transaction


def test_places_follow_the_blocks():
    author = Author()
    body = [make_transaction(author.random)] * 3
    found = records_of([author.genesis, author.seal(body), author.seal(), author.seal(body)])
    expected = [0, *(index << 16 | position for index in (1, 3) for position in range(3))]
    assert expected == found.id_records[2].tolist()
    assert expected == (found.user_records[2] >> 8).tolist()


@pytest.mark.parametrize("seed", range(10))
def test_each_field_of_an_outline_equals_the_field_of_the_decision(monkeypatch, seed):
    random = Random(seed)
    body = list(filter(is_decision, decided(make_requests(random), make_books(random))[0]))
    assert body
    monkeypatch.setattr(outlines, "_SLICE_DECISIONS", len(body))
    (found,) = outlines.decision_outlines([b"a plain record", *body], 1, outlines.AccountOutline)
    states = list(zip(found.state_positions, found.states, strict=True))
    for position, (raw, operation) in enumerate(
        zip(body, found.decode_operations(), strict=True), 1
    ):
        decision = decode_decision(raw)
        terms = decision.operation.terms
        assert astuple(decision.operation)[:4] == astuple(operation)[:4]
        assert (decision.reason is not None) == (position in found.declined)
        assert isinstance(terms, RecordTerms) == (operation.terms.tag in outlines.RECORD_TAGS)
        assert isinstance(terms, Movement) == (operation.terms.tag in outlines.MOVEMENT_TAGS)
        if isinstance(terms, Movement):
            assert terms.date == operation.terms.date
            assert terms.reference == operation.terms.reference
        parts = [part for at, part in states + found.others if at == position]
        results = sorted(decision.results, key=lambda result: type(result) is not AccountState)
        for result, part in zip(results, parts, strict=True):
            assert isinstance(result, AccountState) == isinstance(part, outlines.AccountOutline)
            assert all(
                getattr(result, name) == getattr(part, name) for name in part.__struct_fields__
            )


@pytest.mark.parametrize("seed", range(10))
def test_the_size_of_a_slice_changes_no_listing(monkeypatch, seed):
    random = Random(seed)
    body = decided(make_requests(random), make_books(random))[0]

    def listed(slice_decisions):
        monkeypatch.setattr(outlines, "_SLICE_DECISIONS", slice_decisions)
        found = listings_of(body)
        entries = zip(found.subjects, found.positions, found.tags, strict=True)
        return sorted(entries, key=lambda entry: entry[0]), set(found.names), found.holds

    assert listed(len(body)) == listed(random.randint(1, 3))


def test_the_cache_of_keys_is_bounded_and_changes_no_record(monkeypatch):
    author = Author()
    users = ["ada", "bob", "ada", "eve", "bob", "joe"]
    blocks = [author.seal([make_transaction(author.random, user_id=user) for user in users])]
    monkeypatch.setattr(records, "CACHED_KEYS", 2)
    records._KEYS.clear()
    found = records_of(blocks).user_records[:2]
    assert columns_of_keys(list(map(records.user_key, users))).tolist() == found.tolist()
    assert len(records._KEYS) <= 2
