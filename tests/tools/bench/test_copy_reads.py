"""The benchmark of pages from the PostgreSQL copy."""

import psycopg
import pytest

from bitnexus.cluster.bench import payments
from bitnexus.cluster.bench.figures import Measure
from bitnexus.cluster.bench.plan import Plan, Recorder
from bitnexus.cluster.local.postgres import find_programs
from bitnexus.testing import AsyncMemoryLedger
from tests.node.payment_books import blocks_of
from tests.storage.postgres.copies import compare_and_restore, copy_blocks, execute
from tools.bench import copy_reads

pytestmark = [pytest.mark.postgres, pytest.mark.asyncio]

WALLET = payments.NAME % payments.DORMANT[0]
PARTITIONS_OF_PAGE = """
    SELECT count(DISTINCT entries.tableoid)
    FROM bitnexus.entries_page(%s, 20) JOIN bitnexus.entries USING (account, version)
"""


async def test_a_page_spans_all_partitions_of_the_divided_copy(database):
    async with AsyncMemoryLedger() as ledger:
        for name in ("bank", WALLET):
            await ledger.open_account(name, currency="EUR", floor=None)
        for _ in range(payments.PAGE_ENTRIES + 2):
            await ledger.transfer(WALLET, "bank", "1", "EUR", hold_s=60)
        blocks = await blocks_of(ledger)
    await copy_blocks(database, blocks[:-1])
    async with await psycopg.AsyncConnection.connect(database, autocommit=True) as connection:
        await copy_reads.divide(connection)
    assert [(11,)] == execute(database, PARTITIONS_OF_PAGE, WALLET)
    await copy_blocks(database, blocks, len(blocks) - 1)
    assert (None, blocks) == await compare_and_restore(database, blocks)


@pytest.mark.thorough
@pytest.mark.timeout(600)
async def test_each_workload_is_measured_on_a_real_cluster(monkeypatch):
    """The embedded PostgreSQL has no TLS, so this test connects without it."""

    async def embedded():
        return find_programs()

    async def keep_plain(_directory, dsn):
        return dsn

    monkeypatch.setattr(copy_reads, "programs_on_path", embedded)
    monkeypatch.setattr(copy_reads, "enable_tls", keep_plain)
    monkeypatch.setattr("bitnexus.cluster.bench.secure_loads._RECORDS", 0)
    monkeypatch.setattr("bitnexus.cluster.bench.stage._DATES_IDLE_S", 0.1)
    for workload, application in list(copy_reads.COPY_LOADS.items()):
        monkeypatch.setitem(copy_reads.COPY_LOADS, workload, application._replace(processes=2))
    recorder = Recorder(lambda _line: None)
    await copy_reads.measure_copy_reads(Plan(seconds=0.2), recorder)
    measured = [one.workload for one in recorder.figures if one.measure is Measure.P50_MS]
    assert [*copy_reads.COPY_LOADS] == measured
