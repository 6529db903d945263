"""Large reads share the event loop in short steps, and end at `timeout_ms`.

The scheduler's clock counts decoded bytes instead of time, so no result depends on the machine.
"""

import asyncio
from uuid import UUID

import pytest
import pytest_asyncio

from bitnexus.node.books import account_reads
from bitnexus.node.system.limits.fair_scheduling import FairScheduler
from tests.node.access_stage import bearer
from tests.node.api.work_meter import STEP_BYTES, DecodeMeter, watch_decisions
from tests.node.api_fixture import problem_of
from tests.node.books_stage import served_books

pytestmark = pytest.mark.asyncio(loop_scope="module")

READERS = 24


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(tmp_path_factory):
    meter = DecodeMeter()
    with pytest.MonkeyPatch.context() as patch:
        watch_decisions(patch, meter.add)
        patch.setitem(FairScheduler.__init__.__kwdefaults__, "clock", meter.clock)
        patch.setattr("bitnexus.node.books.read_budget.monotonic", lambda: 0)
        async with served_books(tmp_path_factory.mktemp("books")) as served:
            node, names = served.node, [f"ada-{number}" for number in range(500)]
            await node.switch_format(2, timeout_s=60)
            await asyncio.gather(
                *(node.open_account(name, currency="EUR", floor=None) for name in names)
            )
            postings = [(name, "1" if n % 2 else "-1", "EUR") for n, name in enumerate(names)]
            served.holds = [
                await node.transfer(postings=postings, hold_s=600, reference="wide")
                for _ in range(2)
            ]
            served.reversal = await node.reverse((await node.capture(served.holds[0].id)).id)
            served.meter = meter
            yield served


@pytest.mark.parametrize(
    "path",
    [
        "transfers/{id}?",
        "transfers/{id}?consistency=local",
        "receipts/{id}?",
        "proofs/{id}/decision?",
        "accounts/ada-0?at_index={index}",
        "accounts/ada-0/statement?",
        "accounts/ada-0/holds?",
        "transfers?reference=wide",
        "activity?limit=4",
    ],
)
async def test_concurrent_reads_of_wide_transfers_take_turns(books, path):
    url = path.format(id=books.reversal.id, index=books.reversal.index - 1)
    headers = bearer(books.tokens["ada"])
    with books.meter.iterations() as sizes:
        reads = (books.http.get(f"{url}&timeout_ms=60000", headers=headers) for _ in range(READERS))
        responses = await asyncio.gather(*reads)
    assert {200} == {response.status_code for response in responses}
    assert sum(sizes) > 2 * STEP_BYTES
    assert max(sizes) <= STEP_BYTES


@pytest.mark.parametrize(
    "path",
    ["transfers/{id}", "receipts/{id}", "accounts/ada-0/entries", "accounts/ada-0/statement"],
)
async def test_a_read_that_is_still_working_ends_at_its_timeout(books, monkeypatch, path):
    url = path.format(id=books.reversal.id)
    with monkeypatch.context() as patch:
        patch.setattr(books.node.books._queries, "rows_at", lambda *_: asyncio.Event().wait())
        reads = (books.get(url, timeout_ms=1, consistency="local") for _ in range(6))
        problems = [problem_of(one, 503, "unavailable") for one in await asyncio.gather(*reads)]
    assert "timeout" in {problem.get("reason") for problem in problems}
    await books.read(url)  # the cancelled reads released their slots


async def test_a_slow_trial_balance_returns_short_pages(books, monkeypatch):
    query = {"prefix": "ada-49", "by": "date", "at": "2999-01-01"}
    whole = (await books.read("trial-balance", **query))["accounts"]
    monkeypatch.setattr("bitnexus.node.api.handlers.account_reads.PAGE_SHARE", 0)
    assert whole[:1] == (await books.read("trial-balance", **query))["accounts"]
    assert whole == await books.pages("trial-balance", "accounts", **query)


async def test_a_page_of_entries_counts_the_originals_that_it_reads(books, monkeypatch):
    reversal = await books.node.books.decisions.recorded(UUID(books.reversal.id).bytes)
    monkeypatch.setattr(account_reads, "PAGE_BYTES", 2 * reversal.size_bytes)
    assert 1 == len((await books.read("accounts/ada-0/entries"))["entries"])
