"""Default seeds find leaks and starved requests, and their reports name the values."""

import sys

import pytest

from bitnexus.cluster.simulation import deadlines, limits
from bitnexus.cluster.simulation.world import simulate
from bitnexus.consensus.log import Log
from bitnexus.consensus.progress import Progress
from bitnexus.node.member.books import MemberBooks
from bitnexus.node.member.fetching import BlockFetcher
from bitnexus.node.member.mempool import Mempool
from bitnexus.node.member.pending_submissions import PendingSubmissions
from bitnexus.node.member.reads import ReadBarriers
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.errors import DamagedBlockError
from tests.cluster.simulation.defects import DISTANT, planted, replaced
from tests.cluster.simulation.search import Narrowed, default_runs, find_violation, seeds_of


def keeps(attribute):
    """Return a plant for a method that must change `attribute`, but no longer does."""

    def plant(right):
        def method(self, *given, **named):
            before = getattr(self, attribute)
            before = before.copy() if isinstance(before, dict) else before
            result = right(self, *given, **named)
            setattr(self, attribute, before)
            return result

        return method

    return plant


def confirms_only_the_last_token(right):
    def confirm(self, token, read_index):
        if token == self._token:
            right(self, token, read_index)

    return confirm


def remembers_confirmations(right):
    def confirm(self, token, read_index):
        vars(self).setdefault("history", []).append(token)
        right(self, token, read_index)

    return confirm


def remembers_each_members_messages(right):
    def mark_alive(self, member):
        vars(self).setdefault("seen", {}).setdefault(member, []).append(None)
        right(self, member)

    return mark_alive


def imagines_damage(_right):
    def blocks_for_members(_chain, first, **_limits):
        raise DamagedBlockError(first, "imagined")

    return blocks_for_members


PLANTS = {
    "damage that no fault has caused": (MemoryChain, "blocks_for_members", imagines_damage),
    r"Log._recent_bytes of node\d is \d+, but": (Log, "truncate_from", keeps("_recent_bytes")),
    r"in Log._recent\b": (Log, "_trim", replaced(lambda _log: None)),
    "Progress.inflight_bytes": (Progress, "probe_from", keeps("inflight_bytes")),
    "Mempool.size_bytes": (Mempool, "remove", keeps("size_bytes")),
    "PendingSubmissions.size_bytes": (PendingSubmissions, "_keep", keeps("size_bytes")),
    "BlockFetcher._reading": (BlockFetcher, "served", replaced(lambda *_: None)),
    "in PendingSubmissions._forwards": (PendingSubmissions, "settle_block", keeps("_forwards")),
    "in BlockFetcher.seen": (BlockFetcher, "mark_alive", remembers_each_members_messages),
    "in ReadBarriers.history": (ReadBarriers, "confirm", remembers_confirmations),
}


@pytest.mark.parametrize("violation", PLANTS)
def test_default_seeds_detect_a_planted_defect(violation):
    scenarios = (run for run in default_runs() if run.workload == "records")
    with planted(PLANTS[violation]):
        find_violation(violation, map(simulate, scenarios))


def test_dense_traffic_detects_a_read_that_starves(monkeypatch):
    """Distant nodes receive their dense traffic slowly, so it is cheap to simulate."""
    monkeypatch.setattr(deadlines, "ROUND_TRIPS", 0)
    scenario = Narrowed(0, 3, 1.0, "calm", 0, varies_requests=True, fixed=DISTANT)
    with planted((ReadBarriers, "confirm", confirms_only_the_last_token)):
        find_violation(r"a request starves \(the read", map(simulate, seeds_of(scenario)))


@pytest.mark.parametrize(("is_leader", "where"), [(True, r"in block \d+"), (False, r"node\d")])
def test_a_rejected_block_is_reported_with_the_account_and_both_values(is_leader, where):
    def forgets_changes(right):
        def apply(self, block):
            if (self._raft.leadership is not None) == is_leader:
                self.applied.cache = self.applied.cache[::-1]
            return right(self, block)

        return apply

    scenarios = (run for run in default_runs() if run.workload == "payments")
    with planted((MemberBooks, "apply", forgets_changes)):
        values = rf"{where} has the \w+ of '.*' as -?[\d.]+, but the model gives -?\d"
        find_violation(f"results: differ.*{values}", map(simulate, scenarios))


def test_each_reduced_limit_replaces_a_larger_constant_until_the_run_ends():
    modules = [
        vars(module) for name, module in sys.modules.items() if name.startswith(limits.MODULES)
    ]
    table = limits.BOOK_LIMITS | limits.SIGNATURE_LIMITS | limits.CACHE_LIMITS | limits.OTHER_LIMITS
    for names, values in table.items():
        for name in names.split(" and "):
            (production,) = {module[name] for module in modules if name in module}
            assert max(values) < production
            with limits.reduce_limits({name: values[0]}):
                assert {values[0]} == {module[name] for module in modules if name in module}
            assert {production} == {module[name] for module in modules if name in module}
