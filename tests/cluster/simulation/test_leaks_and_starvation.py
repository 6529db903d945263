"""Default seeds find leaks and starved requests, and their reports name the values."""

import re
import sys

import pytest

from bitnexus.cluster.simulation import limits
from bitnexus.cluster.simulation.plans import from_seed
from bitnexus.cluster.simulation.world import simulate
from bitnexus.consensus.log import Log
from bitnexus.consensus.progress import Progress
from bitnexus.node.member.books import MemberBooks
from bitnexus.node.member.fetching import BlockFetcher
from bitnexus.node.member.mempool import Mempool
from bitnexus.node.member.pending_submissions import PendingSubmissions
from bitnexus.node.member.reads import ReadBarriers
from bitnexus.node.member.submissions import Submissions
from bitnexus.storage.chain.memory import MemoryChain
from bitnexus.storage.errors import DamagedBlockError
from tests.cluster.simulation.defects import Defect, replaced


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


def counts_any_block_as_progress(right):
    def settle_block(self, block, ids, now_us):
        self.resends.note_progress(now_us)
        return right(self, block, ids, now_us)

    return settle_block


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
    r"a request starves \(the write": (Submissions, "settle_block", counts_any_block_as_progress),
    r"a request starves \(the read": (ReadBarriers, "confirm", confirms_only_the_last_token),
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
FIRST_SEEDS = {r"a request starves \(the read": 64}
"""This seed has distant nodes. Its dense traffic is therefore slow, and cheap to simulate."""


@pytest.mark.parametrize("violation", PLANTS)
def test_default_seeds_detect_a_planted_defect(violation):
    first = FIRST_SEEDS.get(violation, 0)
    seeds = range(first, first + 100)
    scenarios = (run for run in map(from_seed, seeds) if run.workload == "records")
    with Defect(violation, (PLANTS[violation],), violation).planted():
        assert any(re.search(violation, simulate(run).violation or "") for run in scenarios)


@pytest.mark.parametrize(("is_leader", "where"), [(True, r"in block \d+"), (False, r"node\d")])
def test_a_rejected_block_is_reported_with_the_account_and_both_values(is_leader, where):
    def forgets_changes(right):
        def apply(self, block):
            if (self._raft.leadership is not None) == is_leader:
                self.applied.cache = self.applied.cache[::-1]
            return right(self, block)

        return apply

    scenarios = (run for run in map(from_seed, range(100)) if run.workload == "payments")
    with Defect("a stale cache", ((MemberBooks, "apply", forgets_changes),), "").planted():
        violations = (simulate(scenario).violation or "" for scenario in scenarios)
        violation = next(found for found in violations if "results: differ" in found)
    assert re.search(
        rf"{where} has the \w+ of '.*' as -?[\d.]+, but the model gives -?\d", violation
    )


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
