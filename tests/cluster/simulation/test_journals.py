"""Batches with groups keep their order in the simulator, and the model detects any other order."""

from dataclasses import replace

import pytest

from bitnexus.cluster.simulation import bank_clients
from bitnexus.cluster.simulation.plans import from_seed
from bitnexus.cluster.simulation.world import simulate
from bitnexus.node.member.pending_submissions import PendingSubmissions
from tests.cluster.simulation.defects import Defect


def runs(seeds):
    for seed in seeds:
        settings = {"workload": "payments", "nodes": 3, "clients": 1, "seconds": 2.4}
        yield simulate(replace(from_seed(seed), **settings))


def resends_groups_last(right):
    """Only a copy for a new leader, or after a loss, has its groups behind its other items."""
    sent = set()

    def unsettled_part(self, batch):
        part = right(self, batch)
        if batch not in sent:
            sent.add(batch)
            return part
        members = {batch.ids[slot] for slot in batch.groups}
        return dict(sorted(part.items(), key=lambda pair: pair[0] in members))

    return unsettled_part


def passes_a_contested_item(right):
    """The items after one that reuses an id do not wait until that id is settled."""

    def unsettled_part(self, batch):
        part, seen = {}, set()
        for slot, transaction_id in enumerate(batch.ids):
            item = batch.groups.get(slot, range(slot, slot + 1))
            if slot == item.start and batch.is_open(slot) and transaction_id in self:
                members = {batch.ids[member]: batch.transactions[member] for member in item}
                part |= members if seen.isdisjoint(members) else {}
                seen.update(members)
        return part if batch.groups else right(self, batch)

    return unsettled_part


@pytest.fixture(autouse=True)
def many_journals(monkeypatch):
    monkeypatch.setattr(bank_clients, "JOURNAL_SHARES", [0.6])


def test_journals_keep_their_order():
    reached = set()
    for result in runs(range(2)):
        assert result.violation is None
        reached.update(result.coverage)
    assert {"batches with groups", "journals replayed with other cuts"} <= reached


@pytest.mark.parametrize("plant", [resends_groups_last, passes_a_contested_item])
def test_a_planted_reordering_is_found(plant):
    with Defect(plant.__name__, ((PendingSubmissions, "unsettled_part", plant),), "").planted():
        violation = next(filter(None, (result.violation for result in runs(range(40)))), None)
    assert "overtook the item" in str(violation)
