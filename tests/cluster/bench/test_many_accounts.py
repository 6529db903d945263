"""The clusters of `bitnexus bench accounts` must not compete for the machine."""

import pytest

from bitnexus.cluster.bench import many_accounts
from bitnexus.cluster.bench.figures import Measure, Workload
from bitnexus.cluster.bench.plan import LEDGER, Plan, Recorder


class DeferringStage:
    """A fake cluster whose date indexes have work after its start and after each load."""

    has_deferred_work = True

    async def drain_date_indexes(self):
        self.has_deferred_work = False


@pytest.mark.asyncio
async def test_a_load_waits_for_the_date_indexes_of_the_other_clusters(monkeypatch):
    subjects = LEDGER, many_accounts.SMALL, many_accounts.BASELINE
    stages = {subject: DeferringStage() for subject in subjects}

    async def load(stage, *_):
        assert not any(one.has_deferred_work for one in stages.values() if one is not stage)
        stage.has_deferred_work = True
        return 1.0

    async def recover(stage, *_, **__):
        return {Measure.P50_MS: await load(stage)}

    monkeypatch.setattr(many_accounts, "_rate", load)
    monkeypatch.setattr(many_accounts, "_recover", recover)
    plan = Plan(rounds=0, workloads=frozenset({Workload.RECOVERY, Workload.RECOVERY_KILLED}))
    recorder = Recorder(lambda _line: None)
    await many_accounts._compare(stages, plan, recorder)

    assert 2 * len(stages) == len(recorder.figures)
