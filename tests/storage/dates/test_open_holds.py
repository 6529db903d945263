"""The structures of open holds equal a dictionary, and a change costs little among many holds."""

from contextlib import closing
from random import Random

import pytest

from bitnexus.storage.dates import id_tree
from bitnexus.storage.dates.incoming import IncomingHolds
from bitnexus.storage.dates.records import RecordStore


@pytest.fixture
def store(tmp_path):
    made = RecordStore(tmp_path / "dates", secret=b"secret", reserve_bytes=0)
    with closing(made.environment):
        yield made


def unsaved_bytes(store):
    return sum(map(len, store._unsaved.values()))


def test_the_id_tree_equals_a_dictionary_and_leaves_no_node_behind(store, monkeypatch):
    monkeypatch.setattr(id_tree, "NODE_ITEMS", 3)
    chance, model, root = Random(1), {}, b""

    def change(key, value):
        assert model.pop(key, b"") == value
        if chance.random() < kept_share:
            model[key] = chance.randbytes(4)
        return model.get(key, b"")

    for kept_share in [0.9] * 40 + [0.1] * 80 + [0.9] * 20 + [0]:
        ids = {chance.randbytes(1) for _ in range(chance.choice([1, 5, 60]))}
        root = id_tree.update(store, root, sorted(ids if kept_share else model), change)
        for after in (b"", chance.randbytes(1)):
            expected = sorted(item for item in model.items() if item[0] > after)
            assert expected == list(id_tree.items_after(store, root, after))
        wanted = sorted({chance.randbytes(1) for _ in range(30)})
        assert sorted(model.keys() & wanted) == list(id_tree.find(store, root, wanted))
    assert (b"", 0) == (root, unsaved_bytes(store))


def test_a_lookup_or_a_change_of_one_id_touches_one_path(store):
    chance = Random(2)
    ids = sorted(chance.randbytes(16) for _ in range(20_000))
    root = id_tree.update(store, b"", ids, lambda *_: b"value")
    store.save()
    store.reads = 0
    assert ([ids[9_999]], 3) == (list(id_tree.find(store, root, [ids[9_999]])), store.reads)
    id_tree.update(store, root, [ids[9_999]], lambda *_: b"other")
    assert unsaved_bytes(store) < 10_000


def test_incoming_holds_equal_a_dictionary(store, monkeypatch):
    monkeypatch.setattr(id_tree, "NODE_ITEMS", 8)
    chance, model, incoming = Random(3), {}, IncomingHolds(store)
    for index in range(1, 300):
        for position in range(chance.choice([1, 2, 30])):
            hold_id, payees = chance.randbytes(1), chance.choice([[], ["ada"], ["adam", "ad"]])
            incoming.add(hold_id, (7, index, position), payees)
            model[hold_id] = (7, index, position), payees
        if chance.random() < 0.7:
            incoming.merge()
        expected = sorted(key for key, payees in model.values() if "ada" in payees)
        assert expected == incoming.keys("ada", index, (0, 0, 0), 999)
        for after in expected[:1]:
            assert expected[1:4] == incoming.keys("ada", index, after, 3)


def test_a_list_of_incoming_holds_reads_one_path_among_ended_holds_and_other_payees(store):
    chance, incoming = Random(5), IncomingHolds(store)
    ids = [chance.randbytes(16) for _ in range(5_000)]
    for position, hold_id in enumerate(ids):
        incoming.add(hold_id, (7, 1, position), [f"shop:{position % 5}"])
    incoming.merge()
    for position, hold_id in enumerate(ids[2::5]):
        incoming.add(hold_id, (7, 2, position), [])
    incoming.merge()
    assert 2 == len(store.head.hold_runs)
    store.reads = 0
    assert [] == incoming.keys("shop:2", 2, (0, 0, 0), 100)
    assert store.reads <= 5  # the root, and two levels on each side of the payee


def test_saves_of_incoming_holds_do_not_rewrite_the_older_holds(store):
    chance, incoming, written = Random(4), IncomingHolds(store), []
    for index, count in enumerate([20_000] + [200] * 20):
        for position in range(count):
            incoming.add(chance.randbytes(16), (7, index, position), ["ada"])
        incoming.merge()
        written.append(unsaved_bytes(store))
        store.save()
    assert sum(written[1:]) < written[0]
    assert len(store.head.hold_runs) <= 5
