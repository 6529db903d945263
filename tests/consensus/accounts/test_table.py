"""An account table behaves like a dictionary, for any names and sizes of states."""

from random import Random

import pytest

from bitnexus.consensus.accounts import table as table_module
from bitnexus.consensus.accounts.operations import Signers
from bitnexus.consensus.accounts.results import AccountState, encode_result, states_in
from bitnexus.consensus.accounts.table import _ENTRY_BYTES, AccountTable
from tests.consensus.accounts.random_books import (
    KEYS,
    NAMES,
    SEEDS,
    decided,
    make_books,
    make_requests,
)


def state_of(name, balance=0, signers=None):
    return encode_result(AccountState(name, "EUR", 2, 1, 0, balance, 0, 0, 0, False, signers))


@pytest.mark.parametrize("seed", SEEDS)
def test_puts_and_merges_give_the_states_of_a_dictionary(seed):
    random = Random(seed)
    names = [*NAMES, *("n" * size for size in range(1, 40)), *map(str, range(150))]
    pairs = [(AccountTable(), {}) for _ in range(3)]
    for _ in range(600):
        (table, model), (_, other_model) = random.sample(pairs, 2)
        name, choice = random.choice(names), random.random()
        if choice < 0.02:
            table.merge(other_model)
            model |= other_model
        elif choice < 0.04:
            table.merge(other_model, replaces=False)
            model |= other_model | model
        else:
            signers = random.choice([None, None, Signers(1, KEYS[: random.randrange(1, 11)])])
            model[name] = state_of(name, 10 ** random.randrange(38), signers)
            table.put(name, model[name])
        assert (len(table), table.get(name)) == (len(model), model.get(name))
    for table, model in pairs:
        assert list(map(table.get, names)) == list(map(model.get, names))
        assert table.size_bytes == sum(len(state) + _ENTRY_BYTES for state in model.values())
        assert table.get("") is table.get("\udcff") is None


@pytest.mark.parametrize("seed", SEEDS)
def test_a_blocks_results_give_its_final_states(seed):
    random, table = Random(seed), AccountTable()
    transactions, _ = decided(make_requests(random), make_books(random))
    table.put_results(transactions)
    assert {name: state for name in NAMES if (state := table.get(name))} == states_in(transactions)


def test_chunks_carry_every_account_that_does_not_change_meanwhile(monkeypatch):
    monkeypatch.setattr(table_module, "CHUNK_BYTES", 4_000)
    table, copy, random = AccountTable(), AccountTable(), Random(1)
    model = {name: state_of(name, 5) for name in [*NAMES, *map(str, range(1_000))]}
    for name, state in model.items():
        table.put(name, state_of(name))
        table.put(name, state)
    model["7"] = state_of("7", 10**30)
    table.put("7", model["7"])
    for chunk in table.chunks():
        assert len(chunk) <= 4_000
        assert copy.put_chunk(chunk)
        for name in map(str, random.sample(range(500, 5_000), 200)):
            table.put(name, state_of(name, 10**30, Signers(1, KEYS[:3])))
            model.pop(name, None)
    assert list(map(copy.get, model)) == list(model.values())


def test_a_chunk_with_an_unknown_encoding_is_rejected():
    assert not AccountTable().put_chunk(b"\xc6\0\0\0\4\x92\x07\xa1a")
