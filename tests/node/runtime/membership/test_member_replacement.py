"""`member replace` removes no member if the leader would then refuse the new member."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.membership.members import Member
from bitnexus.node.peers.history_probe import ClusterHistory
from bitnexus.node.runtime.monitors import history_watch
from bitnexus.node.runtime.node import Node
from tests.node.cli_stage import run
from tests.node.real_nodes import cluster_folders, free_ports
from tests.storage.builders import make_key
from tests.support.http_servers import http_api
from tests.support.waiting import until

pytestmark = pytest.mark.asyncio


def member(number):
    peer, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    return Member(f"node{number}", bytes(make_key(number).verify_key), peer, http)


@asynccontextmanager
async def leader_of(tmp_path, old):
    """Yield a leader with the learner `old`, and a function that replaces that learner."""
    (config,), (port,) = cluster_folders(tmp_path, 1, initial_chain_format=2), free_ports(1)

    async def replace_with(new):
        fields = {"name": new.name, "public_key": new.public_key.hex()}
        file = tmp_path / "member.json"
        file.write_text(json.dumps(fields | {"peer": new.peer, "http": new.http}))
        options = "--file", file, "--node", f"http://127.0.0.1:{port}", "--timeout", 120
        return await asyncio.to_thread(run, "member", "replace", old.name, *options)

    async with Node(config) as node:
        await until(lambda: node.ready)
        await node.administration.add(old, timeout_s=120)
        async with http_api(node, port):
            yield node, replace_with


@pytest.mark.parametrize("cause", ["former member", "recovery key", "restore drill"])
async def test_the_old_member_stays_if_its_successor_is_refused(tmp_path, monkeypatch, cause):
    old, new = member(2), member(3)
    async with leader_of(tmp_path, old) as (node, replace_with):
        calls = node.administration
        if cause == "former member":
            await calls.add(new, timeout_s=120)
            await calls.remove(new.name, timeout_s=120)
        elif cause == "recovery key":
            await calls.remove(old.name, timeout_s=120)  # a format switch waits for all members
            await calls.set_recovery_key(new.public_key, timeout_s=120)
            await calls.add(old := replace(member(4), name=old.name), timeout_s=120)
        else:
            drill = ClusterHistory(incarnations=[node.cluster_id.hex(), "00" * 32], changes=[])
            monkeypatch.setattr(history_watch, "NEW_ADDRESS_S", 120)
            monkeypatch.setattr(
                history_watch, "fetch_history", lambda at, **_: drill if at == new.http else None
            )
        result = await replace_with(new)
        assert (ExitCode.CHANGE_REFUSED, old) == (result.code, calls.membership.members[-1])
        assert "node2 was not replaced, and nothing was changed" in result.error
        assert cause in result.error

        successor = replace(old, public_key=member(5).public_key)
        assert 0 == (await replace_with(successor)).code
        assert successor == calls.membership.named(old.name)
