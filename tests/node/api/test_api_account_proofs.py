"""Proofs of decisions, balances and statements from a real follower: routes, scopes and client."""

import asyncio
import json
from decimal import Decimal
from random import Random
from uuid import uuid4

import pytest

from bitnexus import NotFoundError, NotProvedError, OutcomeError, PaymentError, ProofError
from bitnexus.node.proofs.make import ProofBuilder
from bitnexus.node.protocol.input.times import time_text
from tests.node.api_fixture import problem_of
from tests.node.books_stage import pay
from tests.node.proofs.bank import lines
from tests.support.own_cluster import verify_decision, verify_proof, verify_statement

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_transfer_proof_shows_one_balance(books, ledger):
    bank, ada, shop = await books.open()
    paid = await books.node.transfer(ada, shop, "19.99", "EUR")
    for account, shown in [(ada, (ada, "80.01")), (shop, (shop, "19.99"))]:
        proved = await ledger.decision_proof(paid.id, account=account)
        assert ("posted", 1) == (proved.outcome, proved.withheld_results)
        assert shown == (proved.state.account, str(proved.state.balance))
    problem_of(await books.get(f"proofs/{paid.id}/decision", account=bank), 400, "invalid-request")
    assert (
        "/decision" in problem_of(await books.get(f"proofs/{paid.id}"), 404, "not-found")["detail"]
    )
    with pytest.raises(NotFoundError, match="decision"):
        await ledger.proof(paid.id)
    with pytest.raises(NotFoundError):
        await ledger.decision_proof(uuid4())
    with pytest.raises(NotProvedError, match="another cluster"):
        await ledger.decision_proof(paid.id, cluster_id="00" * 32)


async def test_credit_that_is_cancelled_again_is_forbidden_and_proves_nothing(books, ledger):
    _, ada, shop = await books.open()
    _, savings, _ = await books.open()
    amounts = [(ada, "-1000"), (shop, "1000"), (ada, "999.99"), (savings, "0.01"), (shop, "-1000")]
    body = {"postings": [{"account": n, "amount": a, "currency": "EUR"} for n, a in amounts]}
    for path, content in [("transfers", body), ("transfers/batch", {"transfers": [body]})]:
        problem = problem_of(await books.post(path, content, token="ada"), 403, "forbidden")
        assert shop in problem["detail"]
    for terms in ({}, {"hold_s": 60}):
        netted = (await books.post("transfers", body | terms)).json()["id"]
        await ledger.decision_proof(netted, account=savings, allow=["held"])
        with pytest.raises(PaymentError, match=f"does not affect '{shop}'"):
            await ledger.decision_proof(netted, account=shop, allow=["held"])


async def test_decline_needs_an_opt_in(books, ledger):
    _, ada, shop = await books.open()
    decline = (await books.post("transfers", pay(ada, shop, "500"))).json()
    with pytest.raises(OutcomeError):
        await ledger.decision_proof(decline["id"])
    proved = await ledger.decision_proof(decline["id"], account=ada, allow=["declined"])
    assert ("insufficient_funds", "100.00") == (proved.reason, proved.facts["available"])


async def test_conditional_record_is_proved_like_a_record(books, ledger):
    await books.open()
    receipt = await books.node.record_transaction(
        user_id="order-1", kind="placed", payload=1, if_last=None
    )
    document = (await ledger.proof(receipt.id)).document
    assert "placed" == verify_proof(document, cluster_id=books.node.cluster_id).transaction.kind


async def test_scoped_token_gets_nothing_about_another_account(books):
    _, ada, shop = await books.open(deposit="7654.32")
    paid = await books.node.transfer(ada, shop, "1", "EUR", if_version={ada: 2})
    path = f"proofs/{paid.id}/decision"
    assert [] == (await books.read(path, token="shop"))["decision"]["results"]
    proof = await books.read(path, token="shop", account=shop)
    proved = verify_decision(json.dumps(proof))
    assert (shop, None, "posted") == (proved.state.account, proved.operation, proved.outcome)
    statement = await books.read(f"accounts/{shop}/proof", token="shop")
    assert None is verify_statement(lines([statement])).entries[-1].operation
    await books.node.update_account(ada, closed=False, floor=1)
    decline = (await books.post("transfers", pay(ada, shop, "9999"))).json()
    for refused in [
        books.get(path, token="shop", account=ada),
        books.get(path, token="eve"),
        books.get(f"proofs/{uuid4()}/decision", token="eve"),
        books.get(f"proofs/{decline['id']}/decision", token="shop"),
        books.get(f"accounts/{ada}/proof", token="shop"),
    ]:
        problem_of(await refused, 403, "forbidden")
    assert ada.encode().hex() not in json.dumps([proof, statement])
    own = (await books.post("transfers", pay(shop, f"{ada}x", "1"), token="shop")).json()
    proof = await books.read(f"proofs/{own['id']}/decision", token="shop")
    assert [] == proof["decision"]["results"]


async def test_pages_stay_at_the_size_of_the_first_page(books):
    _, ada, shop = await books.open()
    path = f"accounts/{ada}/proof"
    await asyncio.gather(*(books.node.transfer(ada, shop, "1", "EUR") for _ in range(4)))
    pages = [await books.read(path, limit=2)]
    while (after := pages[-1]["next"]) is not None:
        await books.node.transfer(ada, shop, "1", "EUR")
        problem_of(await books.get(path, after=after), 400, "invalid-request")
        pages.append(await books.read(path, limit=2, after=after, size=pages[0]["size"]))
    proved = verify_statement(lines(pages), cluster_id=books.node.cluster_id)
    assert (3, 6, Decimal(96)) == (len(pages), len(proved.entries), proved.closing_balance)
    with pytest.raises(ProofError, match="later entries may be missing"):
        verify_statement(lines(pages[:-1]))


async def test_periods_and_past_balances(books, ledger):
    _, ada, shop = await books.open()
    for amount in (1, 2, 4):
        await books.node.transfer(ada, shop, amount, "EUR")
    whole = await ledger.statement_proof(ada)
    assert whole.entries == verify_statement(whole.document).entries
    second = time_text(whole.entries[-2].timestamp_us)
    period = await ledger.statement_proof(ada, since=second, until=second)
    assert (99, 97, None) == (period.opening_balance, period.closing_balance, period.attested_by)
    assert whole.entries[-2:-1] == period.entries
    for at, balance in [(None, 93), (second, 97), ("1900-01-01", 0), ("9999-12-31", 93)]:
        proved = await ledger.balance_proof(ada, at=at)
        assert (balance, []) == (proved.closing_balance, proved.entries)
    with pytest.raises(NotFoundError):
        await ledger.balance_proof("nobody")


async def test_client_follows_pages_and_rejects_another_period(books, ledger, monkeypatch):
    _, ada, shop = await books.open()
    monkeypatch.setattr("bitnexus.node.proofs.make.PAGE_READ_BYTES", 1)
    assert 2 == (await ledger.statement_proof(ada)).document.count(b"\n")
    honest = ProofBuilder.statement

    def shortened(builder, query, places, **options):
        return honest(builder, query._replace(to_us=1), places, **options)

    monkeypatch.setattr(ProofBuilder, "statement", shortened)
    with pytest.raises(NotProvedError, match="another account or period"):
        await ledger.statement_proof(shop)


async def test_proof_by_booking_date_equals_the_statement(books, ledger):
    bank, ada, shop = await books.open()
    random, node = Random(57), books.node

    def day():
        return f"2025-03-0{random.randint(1, 5)}"

    for _ in range(4):
        await node.transfer([bank], ada, currency="EUR", up_to="7", date=day())
        hold = await node.transfer(ada, shop, "10", "EUR", hold_s=600, date=day())
        await node.void(hold.id, amount="2", date=day())
        await node.increase(hold.id, amount="1", date=day())
        await node.capture(hold.id, amount="3", final=random.random() < 0.5, date=day())
    for since, until in [(None, None), ("2025-03-02", "2025-03-03"), ("2025-03-04", None)]:
        page = await anext(ledger.statement(ada, since=since, until=until))
        proved = await ledger.statement_proof(ada, since=since, until=until, by="date", short=False)
        names = ("opening_balance", "opening_held", "closing_balance", "closing_held")
        assert [getattr(page, name) for name in names] == [getattr(proved, name) for name in names]
        assert [(row.transfer, row.date, row.balance) for row in page.rows] == [
            (str(one.id), one.date, one.state.balance) for one in proved.entries
        ]
        assert [row.held for row in page.rows] == [one.state.held for one in proved.entries]
    proved = await ledger.balance_proof(ada, at="2025-03-03", by="date", short=False)
    assert page.opening_balance == proved.closing_balance
    response = await books.get(f"accounts/{ada}/proof", by="date", to="2025-03-03T00:00:00Z")
    problem_of(response, 400, "invalid-request")


async def test_reports_and_proof_agree_on_a_hold_that_is_used_up_and_increased(books, ledger):
    node, (bank, ada, shop) = books.node, await books.open()
    postings = [(ada, "-10", "EUR"), (bank, "-10", "EUR"), (shop, "20", "EUR")]
    hold = await node.transfer(postings=postings, hold_s=600)
    await node.capture(hold.id, amount="10", final=False, date="2025-05-02")
    await node.increase(
        hold.id, postings=[(ada, "-4", "EUR"), (shop, "4", "EUR")], date="2025-05-03"
    )
    assert (
        0 == (await ledger.balance_proof(ada, at="2025-05-31", by="date", short=False)).closing_held
    )
    report = await books.read("trial-balance", prefix=ada, at="2025-05-31", by="date")
    assert ["0.00"] == [one["held"] for one in report["accounts"]]


async def test_proof_by_booking_date_shows_the_lock_in_force(books, ledger):
    _, ada, _ = await books.open()
    query = {"token": "ada", "by": "date", "to": "2001-01-31", "quorum": "majority"}
    lock = await books.node.lock_period("2001-01-31")
    proved = verify_statement((await books.get(f"accounts/{ada}/proof", **query)).content)
    assert (True, lock.index) == (proved.locked, proved.lock.index)
    await books.node.lock_period(None)
    assert (await ledger.balance_proof(ada, at="2001-01-31", by="date")).lock is None


async def test_condition_on_another_account_stays_private(books):
    _, ada, shop = await books.open()
    paid = await books.node.transfer(ada, shop, "1", "EUR", if_available={ada: {"min": "12.34"}})
    proof = await books.read(f"proofs/{paid.id}/decision", token="shop")
    assert proof["decision"]["operation"] is None
    response = await books.get(f"accounts/{shop}/proof", token="shop", by="date", short="false")
    assert "by recording time" in problem_of(response, 403, "forbidden")["detail"]
    await books.read(f"accounts/{ada}/proof", token="ada", by="date", short="false")
