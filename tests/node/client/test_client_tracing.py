"""The client's log of slow calls, and its spans in the real OpenTelemetry SDK."""

import asyncio
import logging
import re
from contextlib import AsyncExitStack
from math import inf

import pytest
import pytest_asyncio
from msgspec.structs import replace
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from bitnexus import AccessError, DeclinedError, Ledger, LedgerClient, UnknownOutcomeError
from bitnexus.node.client import tracing
from bitnexus.node.client.policy.failover import Call
from tests.node.books_stage import served_books
from tests.node.scripted_node import ID, Answer, HangUp, ScriptedNode, Silence, receipt_for

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(tmp_path_factory):
    async with served_books(tmp_path_factory.mktemp("books")) as served:
        await served.node.switch_format(3, timeout_s=60)
        served.node.config = replace(served.node.config, audit_all_writes=True)
        served.url = str(served.http.base_url.join("/"))
        yield served


@pytest.fixture
def spans(monkeypatch):
    """Use a provider of the test's own, because the global provider can be set only once."""
    exporter, provider = InMemorySpanExporter(), TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    exporter.tracer = provider.get_tracer("test")
    monkeypatch.setattr(tracing, "_tracer", lambda: (exporter.tracer, trace.SpanKind.CLIENT))
    return exporter


@pytest.fixture
def audit(caplog):
    """Returns the request id and the trace id of each accepted write, by the write's id."""
    caplog.set_level(logging.INFO, "bitnexus.audit")
    form = r"write_made .* id=(\S+) .*request_id=(\S+)(?: trace_id=(\S+))?"
    return lambda: {found[0]: found[1:] for found in re.findall(form, caplog.text)}


@pytest.fixture
def slow_calls(monkeypatch, caplog):
    monkeypatch.setattr(tracing, "SLOW_CALL_S", 0)
    return lambda: [
        re.sub(r" \w+_ms=\d+", "", one.getMessage())
        for one in caplog.records
        if one.name == "bitnexus.slow_calls"
    ]


def trace_id(span):
    return f"{span.get_span_context().trace_id:032x}"


def record(client):
    return client.record_transaction(user_id="ada", kind="k", payload=1, transaction_id=ID)


async def test_a_slow_call_is_logged_with_its_attempts(slow_calls, monkeypatch):
    receipt = Answer(201, receipt_for(str(ID)), {"X-Request-Id": "r-2"})
    async with AsyncExitStack() as stack:
        scripts = HangUp(), Answer(503, b"", {"X-Request-Id": "a | b"}), Silence(), receipt
        urls = [(await stack.enter_async_context(ScriptedNode(one))).url for one in scripts]
        client = await stack.enter_async_context(LedgerClient(urls))
        monkeypatch.setattr(
            Call, "_copy_due", lambda _, waiting: 0 if waiting[-1].node == 2 else inf
        )
        await record(client)
    assert [
        (
            f"slow call record_transaction: outcome=ok attempts=4 id={ID} request_id=r-2"
            f" | node={urls[0]} outcome=ReadError | node={urls[1]} outcome=503"
            f" | node={urls[2]} outcome=cancelled | node={urls[3]} outcome=201 request_id=r-2"
        )
    ] == slow_calls()


async def test_a_call_that_times_out_is_logged_without_the_password(slow_calls, spans):
    async with ScriptedNode() as node:
        node._script.append(Silence())
        url = node.url.replace("//", "//user:secret@")
        async with LedgerClient(url, timeout_s=0.3) as client:
            client._session.http.pin.checked.add(client._session.http.urls[0])
            with pytest.raises(UnknownOutcomeError):
                await record(client)
        node._script.clear()
    (line,), (span,) = slow_calls(), spans.get_finished_spans()
    assert f"outcome=UnknownOutcomeError attempts=1 id={ID} trace_id={trace_id(span)} |" in line
    assert "secret" not in line + span.to_json()


async def test_a_quick_call_without_a_provider_leaves_no_trace(books, audit, caplog, monkeypatch):
    monkeypatch.setattr(tracing, "SLOW_CALL_S", 600)
    _, ada, shop = await books.open()
    async with LedgerClient(books.url, token=books.tokens["ada"]) as client:
        paid = await client.transfer(ada, shop, "1", "EUR")
    assert "" == audit()[paid.id][1]
    assert "slow call" not in caplog.text


async def test_each_blocking_call_is_a_child_span_and_reaches_the_node(books, spans, audit):
    _, ada, shop = await books.open()

    def checkout():
        with (
            Ledger(books.url, token=books.tokens["ada"]) as ledger,
            spans.tracer.start_as_current_span("checkout") as parent,
        ):
            paid = [ledger.transfer(ada, shop, "1", "EUR") for _ in range(2)]
            with ledger.atomic() as group:
                group.transfer(ada, shop, "1", "EUR")
            assert 4 == len(list(ledger.activity(under=ada, page_size=3)))
            list(ledger.statement(ada))
            ledger.trial_balance()
            assert parent is trace.get_current_span()
        return paid

    paid = await asyncio.to_thread(checkout)
    *calls, parent = spans.get_finished_spans()
    names = "transfer transfer atomic activity_page activity_page statement trial_balance"
    assert [f"bitnexus {name}" for name in names.split()] == [span.name for span in calls]
    assert {parent.context.span_id} == {span.parent.span_id for span in calls}
    for transfer, span in zip(paid, calls, strict=False):
        assert transfer.id == span.attributes["bitnexus.id"]
        assert (span.attributes["bitnexus.request_id"], trace_id(parent)) == audit()[transfer.id]


async def test_the_calls_of_a_shared_request_link_to_the_span_that_it_carries(books, spans, audit):
    _, ada, shop = await books.open()
    async with LedgerClient(books.url, token=books.tokens["pay"]) as client:
        await asyncio.gather(*(client.transfer(ada, shop, "1", "EUR") for _ in range(20)))
    finished, logged = spans.get_finished_spans(), audit()
    assert 20 == len({trace_id(span) for span in finished}) > len(set(logged.values()))
    for span in finished:
        carried = span.links[0].context if span.links else span.context
        expected = span.attributes["bitnexus.request_id"], f"{carried.trace_id:032x}"
        assert expected == logged[span.attributes["bitnexus.id"]]


async def test_spans_and_warnings_have_no_amounts_metadata_or_tokens(books, spans, slow_calls):
    _, ada, shop = await books.open("73.19")
    details = {"memo": "secret", "metadata": {"secret": "secret"}}
    async with LedgerClient(books.url, token=books.tokens["ada"]) as client:
        await client.transfer(ada, shop, "61.37", "EUR", id=f"{ada}:secret", **details)
        with pytest.raises(DeclinedError, match="insufficient funds"):
            await client.transfer(ada, shop, "61.37", "EUR", id=f"{ada}:secret-2", **details)
        with pytest.raises(AccessError):
            await client.account(shop)
        await client.activity_page(under=ada, min_amount="61.37", **details)
    finished = spans.get_finished_spans()
    assert [
        ("ok", True, None),
        ("DeclinedError", True, None),
        ("AccessError", False, "AccessError"),
        ("ok", True, None),
    ] == [
        (one.attributes["bitnexus.outcome"], one.status.is_ok, one.attributes.get("error.type"))
        for one in finished
    ]
    parts = [part for one in finished for part in (one, *one.events)]
    texts = [*slow_calls(), *(one.status.description for one in finished)]
    text = str([*texts, *((one.name, dict(one.attributes)) for one in parts)])
    assert 4 == len(slow_calls())
    for secret in ("secret", "61.37", "11.82", ada, shop, books.tokens["ada"]):
        assert secret not in text
