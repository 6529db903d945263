"""The audit log of writes, and the commands of docs/books/audit-log.md."""

import asyncio
import json
import logging
import os
import re
import subprocess

import pytest
import pytest_asyncio
from msgspec.structs import replace

from bitnexus.node.protocol.outcomes import Refusal, RefusalReason
from bitnexus.node.runtime.reporting import audit_log
from bitnexus.node.system.log import LogQueue
from tests.node.api.http.batched_writes import Writes
from tests.node.books_stage import pay, served_books
from tests.node.system.pipes import fill
from tests.programs import require_program
from tests.support.manual import examples_in, text_of

pytestmark = pytest.mark.asyncio(loop_scope="module")
PAGE = text_of("books/audit-log.md")
FIELD = re.compile(r'(\w+)=("(?:\\.|[^"\\])*"|\S+)')


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(tmp_path_factory):
    async with served_books(tmp_path_factory.mktemp("books")) as served:
        await served.node.switch_format(4, timeout_s=60)
        yield served


@pytest.fixture
def logged(tmp_path, monkeypatch):
    """Returns the values of some fields in each line that is new in node1.log."""
    path = tmp_path / "node1.log"
    with path.open("wb") as writing, path.open(encoding="utf-8") as reading:
        queue = LogQueue(writing.fileno())
        monkeypatch.setattr(audit_log, "current_queue", lambda: queue)

        def read(names):
            assert queue.drain(60)
            rows = [dict(FIELD.findall(line)) for line in reading.read().splitlines()]
            return [" ".join(row[name] for name in names.split() if name in row) for row in rows]

        yield read
        assert queue.drain(60)


async def payment(books, **more):
    _, ada, shop = await books.open()
    return (await books.post("transfers", pay(ada, shop, "30", **more))).json()["id"], ada, shop


async def test_the_manual_finds_who_refunded_and_who_froze(books, logged, tmp_path):
    require_program("curl")
    require_program("jq")
    await payment(books, id="order-1001")
    other, _, _ = await payment(books)
    await books.post("transfers/order-1001/reverse", {}, token="shop")
    await books.post(f"transfers/{other}/reverse", {})
    await books.post("accounts", {"account": "ada", "currency": "EUR"})
    await books.send("PATCH", "accounts/ada", {"frozen": "all"}, token="manage")
    assert ["reverse", "reverse", "open", "update"] == logged("operation")[::2]
    url = books.url
    env = {"PATH": os.environ["PATH"], "NODE": url, "BITNEXUS_TOKEN": books.tokens["admin"]}
    refunds, freezes = [
        await asyncio.to_thread(
            subprocess.check_output, ["sh", "-c", script], cwd=tmp_path, env=env, text=True
        )
        for script in examples_in(PAGE, "sh")
    ]
    assert f"```json\n{refunds.replace('shop', 'desk-2')}```" in PAGE
    assert [("asked", "manage"), ("made", "manage")] == re.findall(
        r"write_(\w+) client=(\S+)", freezes
    )


async def test_only_the_first_sender_made_a_refund(books, logged):
    paid, _, _ = await payment(books)
    forged = {"signatures": [{"key": "11" * 32, "signature": "22" * 64}]}
    for token, body in (
        ("ada", {}),
        ("pay", {"id": "r1"}),
        ("teller", {"id": "r1"}),
        ("admin", {"id": "r1", "amount": "1"}),
        ("pay", {"id": "r2"}),
        ("pay", {"id": "r3", **forged}),
    ):
        await books.post(f"transfers/{paid}/reverse", body, token=token)
    assert [
        "access_denied ada",
        "write_made pay r1",
        "write_replayed teller r1",
        "write_refused admin r1 conflict",
        "write_declined pay r2 already_reversed",
        "write_refused pay r3 invalid-signature",
    ] == logged("event client text_id reason")[::2]


@pytest.mark.parametrize("form", ["batch", "atomic", "groups", "dry_run"])
async def test_lists_log_each_sensitive_member(books, logged, form):
    paid, ada, shop = await payment(books)
    members = [
        {"transfer": pay(ada, shop, "1")},
        {"reverse": {"original": paid}},
        {"update": {"account": ada, "frozen": "debits", "floor": "none", "metadata": {"a": 1}}},
        {"lock_period": {"through": "2001-01-31"}},
    ]
    more = {"batch": {}, "groups": {"operations": [], "groups": [members]}}.get(form, {form: True})
    results = (await books.post("operations", {"operations": members} | more)).json()["results"]
    details = [f"reverse {paid}", f"update {ada} none debits set", "lock_period 2001-01-31"]
    assert [
        f"{event} {result['id']} {detail}"
        for event in (() if form == "dry_run" else ("write_asked", "write_made"))
        for result, detail in zip(results[1:], details, strict=True)
    ] == logged("event id operation original account floor frozen metadata through")


async def test_member_of_a_declined_group_is_not_logged_as_made(books, logged):
    paid, ada, shop = await payment(books)
    members = [{"reverse": {"original": paid}}, {"transfer": pay(ada, shop, "999")}]
    await books.post("operations", {"operations": members, "atomic": True})
    assert ["write_asked", "write_declined"] == logged("event")


@pytest.mark.parametrize("ending", ["timeout", "disconnect"])
async def test_refund_that_commits_without_a_response(books, logged, monkeypatch, ending):
    paid, _, _ = await payment(books)
    submit, committed, timed_out = books.node.submit, asyncio.Future(), asyncio.Event()

    async def lose(*arguments, **options):
        (outcome,) = await submit(*arguments, **options)
        committed.set_result(asyncio.current_task())
        await timed_out.wait()
        return [Refusal(outcome.id, RefusalReason.UNKNOWN, "timed out")]

    monkeypatch.setattr(books.node, "submit", lose)
    body = {"metadata": "x" * 20_000}  # too large for a batch, so the request has a task
    request = asyncio.create_task(books.post(f"transfers/{paid}/reverse", body, token="shop"))
    handler = await committed
    before = logged("event client original")
    (timed_out.set if ending == "timeout" else handler.cancel)()  # as after a connection reset
    await asyncio.wait([handler])
    request.cancel()
    await asyncio.wait([request])
    assert [f"write_asked shop {paid}"] == before
    assert [f"write_unknown shop {paid}"] == logged("event client original")


@pytest.mark.parametrize("text", ["x client=admin", 'a"\\', "a\nb\u2028c\x1b[0m\u202e"])
async def test_text_cannot_forge_a_field_or_a_line(books, logged, text):
    paid, _, _ = await payment(books)
    await books.post(f"transfers/{paid}/reverse", {"id": text})
    _, shown = logged("text_id")
    assert (text, True, False) == (json.loads(shown), shown.isprintable(), "=" in shown)


async def test_full_batch_loses_no_line(books, logged):
    names = [f"{number:=>200}" for number in range(2000)]
    members = [{"open": {"account": name, "currency": "EUR"}} for name in names]
    await books.post("operations", {"operations": members}, token="pay", timeout_ms=30_000)
    assert names * 2 == list(map(json.loads, logged("account")))


async def test_blocked_log_delays_no_refund_and_counts_lost_lines(books, monkeypatch):
    paid, _, _ = await payment(books)
    reading, writing = os.pipe()
    fill(writing)
    queue = LogQueue(writing, max_characters=10)
    monkeypatch.setattr(audit_log, "current_queue", lambda: queue)
    for _ in range(3):
        assert 201 == (await books.post(f"transfers/{paid}/reverse", {"amount": "1"})).status_code
    assert queue.dropped >= 4
    os.close(reading)
    assert queue.drain(60)
    os.close(writing)


@pytest.fixture
def all_writes(books, monkeypatch):
    monkeypatch.setattr(books.node, "config", replace(books.node.config, audit_all_writes=True))


@pytest.mark.parametrize("is_on", [False, True])
async def test_every_write_is_logged_only_with_the_option(books, request, caplog, is_on):
    if is_on:
        request.getfixturevalue("all_writes")
    caplog.set_level(logging.INFO, "bitnexus.audit")
    hold, ada, shop = await payment(books, hold_s=600)
    await books.post(f"transfers/{hold}/capture", {})
    await books.post("transfers/batch", {"transfers": [pay(ada, shop, "1")]})
    record = {"user_id": ada, "kind": "k", "payload": 1}
    for body in (record | {"if_last": None}, record, {"transactions": [record]}):
        await books.post("transactions", body)
    kinds = ["transfer", "capture", "transfer", "record", "record", "record"] if is_on else []
    assert kinds == re.findall(r"write_made client=admin operation=(\w+)", caplog.text)


@pytest.mark.parametrize("token", ["admin", "ada"])
async def test_header_adds_each_account_operation_to_the_log(books, logged, token):
    _, ada, shop = await books.open()
    one, headers = pay(ada, shop, "1"), {"BitNexus-Audit": "true"}
    for path, body in (
        ("transfers", one),
        ("transfers/batch", {"transfers": [one]}),
        ("operations", {"operations": [{"transfer": one}] * 2, "atomic": True}),
        ("transfers", one | {"hold_s": 600}),
    ):
        await books.post(path, body, token=token)
        last = await books.post(path, body, token=token, headers=headers)
    await books.post(f"transfers/{last.json()['id']}/capture", {}, token="shop", headers=headers)
    await books.post("transactions", {"user_id": ada, "kind": "k", "payload": 1}, headers=headers)
    made = [line for line in logged("event client operation") if "asked" not in line]
    assert [*[f"write_made {token} transfer"] * 5, "write_made shop capture"] == made


async def test_header_applies_only_to_its_own_transfer_in_a_shared_submit(books, logged):
    _, ada, shop = await books.open()
    writes = Writes(books)
    senders = [writes.send(pay(ada, shop, amount, id=f"shared-{amount}")) for amount in "x123"]
    senders[2].trace.is_audited = True
    await senders[2].reply
    assert ["shared-2"] * 2 == logged("text_id")


@pytest.mark.usefixtures("all_writes")
async def test_transfers_that_share_a_submit_keep_their_senders(books, logged):
    _, ada, shop = await books.open()
    writes = Writes(books)
    senders = {
        name: writes.send(pay(ada, shop, "x" if name == "invalid" else "1", id=name))
        for name in ("invalid", "gone", "stays")
    }
    await asyncio.sleep(0)
    senders["gone"].close()
    await senders["stays"].reply
    lines = logged("event text_id request_id")
    gone, stays = (senders[name].trace.ids["request_id"] for name in ("gone", "stays"))
    assert [f"write_unknown gone {gone}", f"write_made stays {stays}"] == lines[2:]


@pytest.mark.parametrize("token", ["pay", "ada"])
async def test_each_line_has_the_ids_of_its_request(books, logged, monkeypatch, token):
    _, ada, shop = await books.open()
    monkeypatch.setattr(books.node, "config", replace(books.node.config, audit_all_writes=True))
    trace = "0af7651916cd43dd8448eb211c80319d"
    traced = {"X-Request-Id": "checkout-7", "traceparent": f"00-{trace}-b7ad6b7169203331-01"}
    responses = await asyncio.gather(
        books.post("transfers", pay(ada, shop, "1"), token=token, headers=traced),
        books.post("transfers", pay(ada, shop, "2"), token=token),
    )
    first, second = (f"{one.json()['id']} {one.headers['x-request-id']}" for one in responses)
    assert first.endswith(" checkout-7")
    assert sorted([f"{first} {trace}", second] * 2) == sorted(logged("id request_id trace_id"))
