"""A leader with a chaos fault that slows it hands over, and the operator sees the cause."""

import asyncio

import httpx
import pytest

from bitnexus.cluster.chaos.testbed import LedgerCluster, SessionOptions

pytestmark = pytest.mark.asyncio
NO_ELECTIONS = {"election_timeout_min_ms": 2_000, "election_timeout_max_ms": 3_000}


@pytest.mark.parametrize(
    ("fault", "code", "resource"),
    [
        ("slow-disk", "SLOWDISK", "disk"),
        pytest.param("slow-cpu", "SLOWCPU", "processor", marks=pytest.mark.thorough),
    ],
)
async def test_slow_leader_hands_over_and_stays_ready(tmp_path, fault, code, resource):
    cluster = LedgerCluster(
        SessionOptions(out=tmp_path / "out", title=fault, settings=NO_ELECTIONS)
    )
    cluster.start()
    try:
        async with (
            asyncio.timeout(180),
            cluster.client(timeout_s=120) as ledger,
            httpx.AsyncClient(trust_env=False, timeout=120) as http,
            cluster.nemesis.fault(fault, "leader", delay_ms=150) as (slow,),
        ):
            url, seen = cluster.context.site.nodes[slow].url, None
            while seen != ("follower", f"{slow} has a slow {resource}", 200):
                await ledger.record_transaction(user_id="ada", kind="pay", payload=0)
                status = (await http.get(f"{url}/api/v1/cluster")).json()
                ready = await http.get(f"{url}/readyz")
                seen = status["role"], status["verdict"]["text"], ready.status_code
            metrics = (await http.get(f"{url}/metrics")).text
            assert f'bitnexus_alarm_active{{code="{code}"}} 1.0' in metrics
    finally:
        assert () == cluster.finish()
