"""Clusters of the releases 0.1.0 and 0.2.0 are upgraded and switched to format 4, under load."""

import asyncio
import json
import re
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import psycopg
import pytest

from bitnexus.node.client.ledger import LedgerClient
from tests.cluster.callers import Callers, call
from tests.cluster.mixed_releases import (
    DEADLINE_S,
    NEW,
    Releases,
    bitnexus,
    check_old_release_refuses,
    check_switch_is_refused,
    run,
    verify,
)
from tests.node.real_nodes import free_ports
from tests.support.local_cluster import alarms
from tests.support.node_process import NodeProcess
from tests.support.releases import unpack_old_release
from tests.support.waiting import until

pytestmark = [pytest.mark.postgres, pytest.mark.asyncio]


@asynccontextmanager
async def transfers(url):
    """Send transfers until the block ends, and yield the list of their block indexes."""
    indexes, is_over = [], asyncio.Event()

    async def post(http, path, body):
        response = await http.post(f"{url}/api/v1/ledger/{path}", json=body)
        assert 201 == response.status_code, response.text
        return response.json()

    async def send(http):
        while not is_over.is_set():
            body = {"from": "bank", "to": "ada", "amount": "1.00", "currency": "EUR"}
            indexes.append((await post(http, "transfers", body))["index"])

    async with httpx.AsyncClient(trust_env=False, timeout=DEADLINE_S) as http:
        await post(http, "accounts", {"account": "bank", "currency": "EUR", "floor": None})
        await post(http, "accounts", {"account": "ada", "currency": "EUR"})
        async with asyncio.TaskGroup() as group:
            group.create_task(send(http))
            yield indexes
            is_over.set()


async def check_old_client(releases):
    async with transfers(releases.cluster.urls[1]) as indexes:
        program = Path(__file__).with_name("run_old_client.py")
        code, output = await run(releases.old, program, *releases.cluster.urls)
    assert 0 == code, output
    seen = json.loads(output)
    assert ("0.2.0", 10) == (seen["version"], len(seen["recorded"]))
    assert seen["recorded"] == seen["read"] == seen["subscribed"] == seen["proved"]
    assert any(seen["indexes"][0] <= index <= seen["indexes"][-1] for index in indexes)


async def check_receipts(releases, receipts, dsn):
    """Every node and PostgreSQL have each acknowledged transaction at its acknowledged place."""
    expected = {one.id: (one.index, one.position) for one in receipts}
    for url in releases.cluster.urls:
        async with LedgerClient(url) as ledger:
            rows = [row async for user in ledger.users() async for row in ledger.transactions(user)]
        assert expected.items() <= {row.id: (row.index, row.position) for row in rows}.items()
        assert len(rows) == len({row.id for row in rows})

    async def is_copied():
        async with await psycopg.AsyncConnection.connect(dsn) as connection:
            found = await connection.execute("SELECT id::text FROM bitnexus.transactions")
            return expected.keys() <= {one for (one,) in await found.fetchall()}

    await until(is_copied)


async def check_old_joiner(releases):
    """A 0.2.0 node that joins after the switch never votes, and the cluster reports the cause."""
    place, url = releases.base / "node4", releases.cluster.urls[0]
    peer, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    addresses = ("--name", "node4", "--peer", peer, "--http", http)
    for python, *command in (
        (releases.old, "node", "init", "--data-dir", place, "--join", url, *addresses),
        (NEW, "member", "add", "--file", place / "member.json", "--node", url),
    ):
        code, output = await bitnexus(python, *command)
        assert 0 == code, output
    with NodeProcess(place, python=releases.old):
        raised = await until(lambda: alarms(url, "FORMAT"))
        assert "node4 accepts only chain format 1" in raised[0]
        async with LedgerClient(url) as ledger:
            assert "learner" == (await ledger.members()).members[-1].role


@pytest.mark.timeout(600)
@pytest.mark.thorough
async def test_upgrade_from_0_2_under_load(tmp_path, database):
    (tmp_path / "old").mkdir()
    old = unpack_old_release(tmp_path / "old", "0.2.0")
    releases, callers = Releases(tmp_path, database, old=old, version="0.2.0"), Callers()
    async with releases.cluster as cluster:
        async with asyncio.TaskGroup() as group:
            for number in range(3):
                group.create_task(call(callers, cluster.urls, number))
            await releases.restart(NEW)
            await releases.restart(releases.old)
            await releases.restart(NEW, "node1", "node2")
            await check_switch_is_refused(releases, old_format=1)
            await releases.restart(NEW, "node3")
            assert (0, "the chain has format 4\n") == await releases.upgrade()
            await check_old_client(releases)
            callers.is_over = True
        assert callers.sent == callers.receipts.keys()
        assert [] == releases.reports
        await check_receipts(releases, callers.receipts.values(), database)
        await check_old_joiner(releases)
        data_dir = cluster.data_dirs["node1"]
    await check_old_release_refuses(releases, data_dir)
    await verify(NEW, data_dir, "--postgres", database)


RUN_0_1 = """\
import pathlib, runpy, sys
sys.path.insert(0, str(pathlib.Path(__file__).parents[3]))
runpy.run_module("node", run_name="__main__")
"""


@pytest.fixture
def python_0_1(tmp_path_factory):
    """Unpack 0.1.0, which has other module names, and download the libraries that only it needs."""
    python = unpack_old_release(directory := tmp_path_factory.mktemp("release"), "0.1.0")
    package = directory / "tools/src/bitnexus"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "node.py").write_text(RUN_0_1)
    lock = (directory / "requirements.lock").read_text()
    libraries = re.findall(r"(?m)^(?:falcon|psycopg-pool|stamina|uvicorn)==\S+", lock)
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--target", package.parent]
    subprocess.run([*pip, *libraries], check=True)
    return python


@pytest.mark.timeout(600)
@pytest.mark.thorough
async def test_upgrade_from_0_1_under_load(tmp_path, python_0_1, database):
    releases, callers = Releases(tmp_path, database, old=python_0_1, version="0.1.0"), Callers()
    async with releases.cluster as cluster:
        async with LedgerClient(cluster.urls, timeout_s=DEADLINE_S) as ledger:
            assert (await ledger.cluster()).version is None, "0.1.0 reports no version"
        async with asyncio.TaskGroup() as group:
            for number in range(3):
                group.create_task(call(callers, cluster.urls, number))
            await releases.restart(NEW)
            assert (0, "the chain has format 4\n") == await releases.upgrade()
            callers.is_over = True
        assert callers.sent == callers.receipts.keys()
        await check_receipts(releases, callers.receipts.values(), database)
        data_dir = cluster.data_dirs["node1"]
    await verify(NEW, data_dir, "--postgres", database)
