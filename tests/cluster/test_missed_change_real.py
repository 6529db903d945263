"""A voter that was down during a replacement does not know the new voter, until `node rejoin`."""

import asyncio

import pytest

from bitnexus.cluster.errors import ExitCode
from tests.node.cli_stage import run
from tests.support.in_process_cluster import running_cluster
from tests.support.waiting import until

REJOIN = "bitnexus node rejoin"


async def cli(*arguments):
    return await asyncio.to_thread(run, *arguments)


def url_of(cluster, name):
    return cluster.servers[name].url


def alarms_of(cluster, name):
    return "\n".join(map(str, cluster.nodes[name].status().alarms))


@pytest.mark.asyncio
async def test_alarms_lead_to_the_rejoin_that_resumes_the_majority(tmp_path, monkeypatch):
    monkeypatch.setattr("bitnexus.node.runtime.monitors.cluster_health.ALARM_S", 1.0)
    async with running_cluster(tmp_path, http=True) as cluster:
        failed, removed, stale = await cluster.leader_first()
        await cluster.stop(stale)
        await cluster.join("new")
        await until(lambda: f"no response from {stale}" in alarms_of(cluster, failed))
        removal = await cli("member", "remove", removed, "--node", url_of(cluster, failed))
        assert ExitCode.OK == removal.code
        assert f"the voter {stale} is down" in removal.stderr
        assert REJOIN in removal.stderr

        await cluster.stop(removed, failed)
        await cluster.start(stale)
        await until(lambda: all("LEADERLESS" in alarms_of(cluster, name) for name in cluster.nodes))
        await until(lambda: all(REJOIN in alarms_of(cluster, name) for name in cluster.nodes))
        await until(lambda: f"no response from {removed}" in alarms_of(cluster, stale))
        assert "Start that node" not in alarms_of(cluster, stale)
        assert f"If {removed} is still a member" in alarms_of(cluster, stale)
        assert f"`{REJOIN}` for {stale}" in alarms_of(cluster, "new")
        data_dir = cluster.configs[stale].data_dir
        settings = f'name = "{stale}"\nhttp_port = {cluster.servers[stale].port}\n'
        (data_dir / "node.toml").write_text(settings)
        for name in cluster.nodes:
            status = await cli("status", "--node", url_of(cluster, name))
            assert REJOIN in " ".join(status.stdout.split())
            doctor = await cli("doctor", cluster.configs[name].data_dir)
            assert REJOIN in doctor.stdout

        rejoin = await cli(
            "node", "rejoin", "--data-dir", data_dir, "--node", url_of(cluster, "new")
        )
        assert ExitCode.OK == rejoin.code
        await cluster.stop(stale)
        await cluster.start(stale)
        await cluster.same_height()
        assert REJOIN not in alarms_of(cluster, "new")
