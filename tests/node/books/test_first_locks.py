"""Members of a real cluster attest from their date indexes that a period changed after a lock."""

from contextlib import AsyncExitStack
from random import Random

import pytest
import pytest_asyncio

from bitnexus import LedgerClient, Policy, verify_statement
from bitnexus.node.api.handlers import account_proofs
from bitnexus.node.books import date_reads
from bitnexus.node.books.period_reads import dated_period
from bitnexus.testing import AsyncMemoryLedger
from tests.node.api_fixture import problem_of
from tests.node.books_stage import served_books
from tests.node.proofs.bank import lines
from tests.node.proofs.reopenings import blocks_of, record_history, sample_proofs

pytestmark = pytest.mark.asyncio(loop_scope="module")

APRIL = {"by": "date", "short": "true", "from": "2025-04-01", "to": "2025-04-30"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(always_indexed, tmp_path_factory):
    async with served_books(tmp_path_factory.mktemp("books")) as served:
        yield served


async def check_history(ledger, node, **options):
    random = Random(1)
    await record_history(ledger, random, 60)
    samples = await sample_proofs(ledger, await blocks_of(node), random, 16, **options)
    expected = [warning for _, warning in samples]
    assert expected == [proved.warnings.get("changed_after_lock") for proved, _ in samples]
    assert {True, False} == set(map(bool, expected))


async def adjusted_april(books):
    """Return the path of the proofs of an account whose April changed after its lock."""
    await books.node.lock_period("2025-04-30")
    await books.node.lock_period(None)
    bank, ada, _ = await books.open()
    for _ in range(2):
        await books.node.transfer(bank, ada, "5", "EUR", date="2025-04-10")
    await books.node.lock_period("2025-04-30")
    return f"accounts/{ada}/proof"


async def test_majority_signs_the_warnings_of_the_oracle_without_a_scan(books, monkeypatch):
    monkeypatch.setattr(date_reads.DateReader, "_scan", None)
    monkeypatch.setattr(date_reads.DateReader, "_scan_locks", None)
    async with LedgerClient([books.url], token=books.tokens["admin"]) as ledger:
        await check_history(ledger, books.node, policy=Policy(books.node.cluster_id))


async def test_node_without_a_date_index_scans_in_steps(monkeypatch):
    monkeypatch.setattr(date_reads, "STEP_ENTRIES", 2)
    async with AsyncMemoryLedger() as ledger:
        await check_history(ledger, ledger._cluster.node)


async def test_scoped_token_gets_the_warning_on_every_page_without_the_locks_operation(books):
    path = await adjusted_april(books)
    query = {"token": "ada", "limit": 1, "quorum": "majority", **APRIL}
    first = await books.read(path, **query)
    last = await books.read(path, after=first["next"], size=first["size"], **query)
    proved = verify_statement(lines([first, last]), policy=Policy(books.node.cluster_id))
    assert "changed_after_lock" in proved.warnings
    assert first["booking"]["first_lock"]["decision"]["operation"] is None


async def test_other_members_do_not_sign_a_note_without_the_warning(books, monkeypatch):
    async def silent(*arguments):
        return (await dated_period(*arguments))._replace(first_lock=None)

    path = await adjusted_april(books)
    monkeypatch.setattr(account_proofs, "dated_period", silent)
    problem = problem_of(await books.get(path, quorum="majority", **APRIL), 503, "no-majority")
    assert "the proof omits that warning" in problem["detail"]


async def test_search_for_the_first_lock_leaves_the_slots_of_pages_free(books, monkeypatch):
    path = await adjusted_april(books)
    statuses = set()

    async def not_indexed(*_):
        statuses.add((await books.get("period-locks", timeout_ms=500)).status_code)

    monkeypatch.setattr(date_reads.DateReader, "indexed", not_indexed)
    async with AsyncExitStack() as busy:
        for source in range(3):  # one slot remains
            await busy.enter_async_context(books.api.pages.take(source))
        page = await books.read(path, **APRIL | {"short": "false"})
    assert "first_lock" in page["booking"]
    assert {200} == statuses


async def test_only_a_reopened_period_needs_a_slot_for_a_scan(books, monkeypatch):
    async def not_indexed(*_):
        return None

    path = await adjusted_april(books)
    monkeypatch.setattr(date_reads.DateReader, "indexed", not_indexed)
    async with AsyncExitStack() as busy:
        for source in range(2):
            await busy.enter_async_context(books.api.scans.take(source))
        await books.read(path, by="date", short="false", **{"from": "2999-01-01"})
        refused = await books.get(path, timeout_ms=200, **APRIL | {"short": "false"})
    problem_of(refused, 503, "unavailable")
