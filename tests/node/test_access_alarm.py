"""Two real nodes raise the alarm ACCESS while their access files differ."""

from contextlib import AsyncExitStack

import pytest

from bitnexus.node.keys.access import remove_client
from bitnexus.node.runtime.monitors import members_watch
from tests.node.access_stage import credentials_in
from tests.node.real_nodes import cluster_folders, start_all
from tests.support.http_servers import http_api
from tests.support.waiting import until


def access_alarms(nodes):
    return [alarm for node in nodes for alarm in node.alarms if alarm.startswith("ACCESS")]


@pytest.mark.asyncio
async def test_token_revoked_on_one_node_raises_an_alarm_on_both(tmp_path, monkeypatch):
    monkeypatch.setattr(members_watch, "ALARM_S", 0.5)
    configs = cluster_folders(tmp_path, 2)
    async with AsyncExitStack() as stack:
        nodes = await start_all(stack, configs)
        for node, config in zip(nodes, configs, strict=True):
            credentials = credentials_in(config.data_dir)
            await stack.enter_async_context(http_api(node, credentials=credentials))
        remove_client(configs[0].data_dir / "access.toml", "token-to-read")
        await until(lambda: len(access_alarms(nodes)) == 2)
        first, second = access_alarms(nodes)
        assert ("copy on node2" in first, "copy on node1" in second) == (True, True)
        remove_client(configs[1].data_dir / "access.toml", "token-to-read")
        await until(lambda: not access_alarms(nodes))
