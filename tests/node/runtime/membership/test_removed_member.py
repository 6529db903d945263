"""A node raises no alarm about the address of a removed member."""

import socket

import pytest

from bitnexus.consensus.membership.members import Member
from bitnexus.node.runtime.node import Node
from tests.node.real_nodes import cluster_folders
from tests.storage.builders import make_key
from tests.support.waiting import until

GONE = "retired.invalid"


@pytest.mark.asyncio
async def test_an_unresolvable_name_raises_an_alarm_only_until_the_removal(tmp_path, monkeypatch):
    resolve = socket.getaddrinfo

    def resolve_others(host, *arguments, **options):
        if host == GONE:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_others)
    (config,) = cluster_folders(tmp_path, 1)
    spare = Member("spare", bytes(make_key(2).verify_key), f"{GONE}:1", f"{GONE}:2")
    async with Node(config) as node:
        await until(lambda: node.ready)
        await node.administration.add(spare, timeout_s=120)
        await until(lambda: any(f"connect to peer {GONE}" in alarm for alarm in node.alarms))
        await node.administration.remove("spare", timeout_s=120)
        assert [] == [alarm for alarm in node.alarms if GONE in alarm]
    async with Node(config) as node:
        await until(lambda: node.ready and node._parts.peers.transport.unusable)
        assert [] == [alarm for alarm in node.alarms if GONE in alarm]
