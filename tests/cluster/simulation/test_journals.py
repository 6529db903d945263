"""Batches with groups keep their order in the simulator, and the model detects any other order."""

from dataclasses import replace

import pytest

from bitnexus.cluster.simulation import bank_clients
from bitnexus.cluster.simulation.world import simulate
from bitnexus.node.member.pending_submissions import PendingSubmissions
from tests.cluster.simulation.defects import planted
from tests.cluster.simulation.search import assert_reached, default_runs, find_violation


def runs():
    settings = {"workload": "payments", "nodes": 3, "clients": 1, "seconds": 2.4}
    return (replace(run, **settings) for run in default_runs())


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
    assert_reached({"batches with groups", "journals replayed with other cuts"}, runs())


@pytest.mark.parametrize("plant", [resends_groups_last, passes_a_contested_item])
def test_a_planted_reordering_is_found(plant):
    with planted((PendingSubmissions, "unsettled_part", plant)):
        find_violation("overtook the item", map(simulate, runs()))
