"""The reports of docs/operate/members.md run on a read replica, and include the last payment."""

import asyncio
import re
from contextlib import AsyncExitStack
from decimal import Decimal
from shutil import copy

import pytest

from bitnexus.consensus.membership.members import Member
from bitnexus.node.config import NodeConfig
from bitnexus.node.keys.identity import create_identity
from bitnexus.node.recovery.bootstrap import Invitation, dump_invitation, dump_member
from tests.node.real_nodes import cluster_folders, free_ports, start_all
from tests.support.http_servers import http_api
from tests.support.manual import examples_in, text_of


async def add_replica(stack, voter, directory):
    directory.mkdir()
    key = create_identity(directory / "identity.key").public_key
    member = Member("standby", key, *(f"127.0.0.1:{port}" for port in free_ports(2)))
    voters = voter._parts.core.raft.log.roster.latest.members
    invitation = Invitation(voter.cluster_id, voter.applied_index, voters)
    copy(directory.with_name("node1") / "genesis.json", directory)
    (directory / "join.json").write_text(dump_invitation(invitation))
    (directory / "member.json").write_text(dump_member(member))
    await voter.administration.add(member, timeout_s=60)
    config = NodeConfig(data_dir=directory, name="standby", http_port=0, read_replica=True)
    (replica,) = await start_all(stack, [config])
    await replica.read_barrier(timeout_s=60)
    return replica


@pytest.mark.asyncio
async def test_a_replica_serves_the_reports(tmp_path, monkeypatch):
    page = text_of("operate/members.md")
    first, second = examples_in(page, "python")
    async with AsyncExitStack() as stack:
        (voter,) = await start_all(stack, cluster_folders(tmp_path, 1, initial_chain_format=3))
        for name in ("ada", "shop"):
            await voter.open_account(name, currency="EUR", floor=None)
        replica = await add_replica(stack, voter, tmp_path / "standby")
        for site, node in enumerate((voter, replica)):
            server = await stack.enter_async_context(http_api(node))
            first = re.sub(rf'https://10\.0\.{site}\.[^"]*', server.url, first)
        assert "https:" not in first + second
        for read in ("entries", "trial_balance"):
            monkeypatch.setattr(voter.books, read, None)
        names = {}
        stack.callback(lambda: [names[client].close() for client in ("ledger", "reports")])
        for example in (first, second):
            await asyncio.to_thread(exec, example, names)
            assert names["payment"].id == names.pop("page").entries[0].transfer
        assert Decimal("19.90") == names["balances"].accounts[-1].balance
