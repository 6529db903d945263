"""Errors and metrics of real nodes name the actual cause and the measured latencies."""

from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from bitnexus.node import VERSION
from bitnexus.node.api.handlers.health import read_metrics
from bitnexus.node.protocol.outcomes import BehindError, NoLeaderError, RefusedError
from bitnexus.node.runtime.monitors import member_monitor
from bitnexus.node.runtime.monitors.disk_space import AHEAD_BYTES
from bitnexus.node.runtime.node import Node
from tests.node.real_nodes import cluster_folders, start_all, started_nodes
from tests.node.runtime.small_disks import RESERVE_BYTES, limited, submit
from tests.support.waiting import spin_until

pytestmark = pytest.mark.asyncio


@pytest.fixture(autouse=True)
def frequent_reports(monkeypatch):
    monkeypatch.setattr(member_monitor, "CHECK_INTERVAL_S", 0.1)


async def test_timeouts_and_readiness_name_a_lost_majority(tmp_path):
    why = "no majority: 1 of 3 voters available (node2 is unreachable, node3 is unreachable)"
    async with Node(cluster_folders(tmp_path, 3)[0]) as node:
        await spin_until(lambda: why == node.unready_reason)
        with pytest.raises(RefusedError) as submit_error:
            await node.record_transaction(user_id="ada", kind="note", payload=1, timeout_s=0.01)
        with pytest.raises(NoLeaderError) as read_error:
            await node.read_barrier(timeout_s=0.01)
    assert why in str(submit_error.value)
    assert why in str(read_error.value)


async def test_full_disk_of_a_follower_is_not_reported_as_a_missing_leader(tmp_path):
    *configs, small = cluster_folders(tmp_path, 3)
    async with AsyncExitStack() as stack:
        small = limited(small, max_map_bytes=AHEAD_BYTES + 2 * RESERVE_BYTES)
        first, _, full = await start_all(stack, [*configs, small])
        while not full.metrics["saves_refused_total"]:
            await submit(first, 64)

        await spin_until(lambda: (full.unready_reason or "").startswith("NOSPACE"))
        await spin_until(lambda: first.status().verdict.text == "node3 has a full disk")
        with pytest.raises(BehindError, match=r"the read needs block \d+, .*NOSPACE"):
            await full.read_barrier(timeout_s=2)


def samples_of(node):
    idle = SimpleNamespace(waiting=0, refused=0, metrics={})
    api = SimpleNamespace(
        node=node, events=idle, more_metrics=dict, fair=idle, pages=idle, barriers=idle, counts={}
    )
    families = text_string_to_metric_families(read_metrics(api, None).body.decode())
    return {
        (sample.name.removeprefix("bitnexus_"), *sample.labels.values()): sample.value
        for family in families
        for sample in family.samples
    }


async def test_metrics_have_latencies_round_trips_and_the_version(tmp_path):
    async with started_nodes(cluster_folders(tmp_path, 2)) as (node, _):
        await submit(node, 3)
        await node.read_barrier(timeout_s=60)
        await spin_until(lambda: node.round_trips)
        samples = samples_of(node)

    assert 1 == samples["build_info", VERSION]
    assert 3 == samples["submit_duration_seconds_bucket", "+Inf"]
    assert 1 == samples["read_barrier_duration_seconds_count",]
    assert samples["submit_duration_seconds_sum",] > 0
    assert samples["save_duration_seconds_sum",] > 0
    assert samples["peer_round_trip_seconds_count", "node2"] >= 1
