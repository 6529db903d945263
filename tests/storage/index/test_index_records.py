"""The index's records and outlines agree with the fully decoded transactions."""

from random import Random

import pytest
from msgspec.structs import astuple

from bitnexus.consensus.accounts.operations import Movement, RecordTerms
from bitnexus.consensus.accounts.results import AccountState, decode_decision
from bitnexus.consensus.decisions import is_decision
from bitnexus.storage.index import outlines
from bitnexus.storage.index.records import records_of
from tests.consensus.accounts.random_books import decided, make_books, make_requests
from tests.storage.builders import Author, make_transaction


def test_places_follow_the_blocks():
    author = Author()
    records = [make_transaction(author.random)] * 3
    found = records_of([author.genesis, author.seal(records), author.seal(), author.seal(records)])
    expected = [0, *(index << 16 | position for index in (1, 3) for position in range(3))]
    assert expected == found.id_records[2].tolist()
    assert expected == (found.user_records[2] >> 8).tolist()


@pytest.mark.parametrize("seed", range(10))
def test_each_field_of_an_outline_equals_the_field_of_the_decision(seed):
    random = Random(seed)
    body = list(filter(is_decision, decided(make_requests(random), make_books(random))[0]))
    assert body
    found = outlines.decision_outlines(body, with_units=True)
    for raw, (operation, is_accepted, parts) in zip(body, found, strict=True):
        decision = decode_decision(raw)
        terms = decision.operation.terms
        assert astuple(decision.operation)[:4] == astuple(operation)[:4]
        assert (decision.reason is None) == is_accepted
        assert isinstance(terms, RecordTerms) == (operation.terms.tag in outlines.RECORD_TAGS)
        assert isinstance(terms, Movement) == (operation.terms.tag in outlines.MOVEMENT_TAGS)
        if isinstance(terms, Movement):
            assert terms.date == operation.terms.date
            assert terms.reference == operation.terms.reference
        results = [part for part in parts if part != decision.author]
        for result, part in zip(decision.results, results, strict=True):
            assert isinstance(result, AccountState) == isinstance(part, outlines.AccountOutline)
            assert all(
                getattr(result, name) == getattr(part, name) for name in part.__struct_fields__
            )
