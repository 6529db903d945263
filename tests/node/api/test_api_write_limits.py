"""Large writes share the event loop in short steps, and `timeout_ms` covers all of their waits."""

import asyncio
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
import pytest_asyncio

from bitnexus.node.api.decoding import operation_decoder
from bitnexus.node.api.decoding.decode_limiter import READING
from bitnexus.node.api.http import jobs
from bitnexus.node.system.limits.fair_scheduling import FairScheduler
from tests.node.access_stage import bearer
from tests.node.api.work_meter import STEP_BYTES, DecodeMeter
from tests.node.api_fixture import problem_of
from tests.node.books_stage import served_books, with_ids

pytestmark = pytest.mark.asyncio(loop_scope="module")

PAYMENT = {"from": "ada-0", "to": "ada-1", "amount": "1", "currency": "EUR"}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(tmp_path_factory):
    meter, decode = DecodeMeter(), operation_decoder._decode

    def counted(text, *rest):
        meter.total += len(text)
        return decode(text, *rest)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(operation_decoder, "_decode", counted)
        patch.setitem(FairScheduler.__init__.__kwdefaults__, "clock", meter.clock)
        async with served_books(tmp_path_factory.mktemp("books")) as served:
            for name in ("ada-0", "ada-1"):
                await served.node.open_account(name, currency="EUR", floor=None)
            served.meter = meter
            yield served


def post(books, path, body):
    return books.http.post(path, json=with_ids(path, body), headers=bearer(books.tokens["ada"]))


async def test_large_transfers_that_arrive_together_take_turns(books, monkeypatch):
    arrived, all_arrived = [], asyncio.Event()

    async def wait_for_the_others(_api):
        arrived.append(1)
        if len(arrived) == 16:
            all_arrived.set()
        await all_arrived.wait()

    monkeypatch.setattr(
        "bitnexus.node.api.handlers.account_writes.refuse_slowly_while_full", wait_for_the_others
    )
    body = PAYMENT | {"metadata": "x" * 60_000}
    with books.meter.iterations() as sizes:
        responses = await asyncio.gather(*(post(books, "transfers", body) for _ in range(16)))
    assert {201} == {response.status_code for response in responses}
    assert sum(sizes) > 4 * STEP_BYTES
    assert max(sizes) <= STEP_BYTES


async def test_a_batch_that_waits_to_be_decoded_is_refused_at_its_timeout(books):
    api, before = books.api, await books.node.account("ada-0")
    async with AsyncExitStack() as slots:
        for _ in range(READING):
            await slots.enter_async_context(api.bodies.to_read(1))
        response = await post(books, "transfers/batch?timeout_ms=1", {"transfers": [PAYMENT]})
    assert "not accepted" in problem_of(response, 429, "queue-full")["detail"]
    assert before.version == (await books.node.account("ada-0")).version
    assert (0, 0) == (api.bodies.arriving, api.bodies.decoding)


async def test_a_queued_write_has_the_remaining_time_and_can_no_longer_be_refused(
    books, monkeypatch
):
    deadlines, seen, timeout, submit = [], [], asyncio.timeout, books.node.submit

    def noted_submit(*given, timeout_s, **named):
        seen.append((deadlines[0].when(), 0 < timeout_s < 60))
        return submit(*given, timeout_s=timeout_s, **named)

    monkeypatch.setattr(books.node, "submit", noted_submit)
    monkeypatch.setattr(
        jobs,
        "asyncio",
        SimpleNamespace(timeout=lambda delay: deadlines.append(timeout(delay)) or deadlines[-1]),
    )
    response = await post(books, "transfers/batch?timeout_ms=60000", {"transfers": [PAYMENT]})
    assert 200 == response.status_code
    assert [(None, True)] == seen
