"""Tests of the marketplace. All but the last run in memory."""

import itertools
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from decimal import Decimal

import back_office
import marketplace
import msgspec
import pytest
from marketplace import DAY_S, Chargeback, Deposit, Marketplace, Order, Payout, Refund, Ship

from bitnexus import AccessError, ConflictError, UnknownOutcomeError
from bitnexus.testing import MemoryLedger, explore

STORY = {
    "d1": Deposit(1, Decimal("30.00")),
    "o1": Order(1, 7, Decimal("100.00")),
    "s1": Ship("o1"),
    "r1": Refund("o1", Decimal("10.00")),
    "r2": Refund("o1", Decimal("45.00")),
    "p1": Payout(7),
    "c1": Chargeback("o1", Decimal("15.00")),
    "o2": Order(1, 7, Decimal("400.01")),  # exceeds the daily limit
    "o3": Order(1, 7, Decimal("40.00")),
    "s3": Ship("o3"),
    "p2": Payout(7),
}
ONE_OF_EACH = {name: STORY[name] for name in ("d1", "o1", "s1", "r1", "p1", "c1", "o2")}


def open_accounts(ledger):
    back_office.open_books(ledger)
    back_office.add_customer(ledger, 1)
    back_office.add_seller(ledger, 7)


@contextmanager
def start(ledger, database=":memory:"):
    """Start the service as in production, with its token's rights."""
    with ledger.client(may=["pay", "force"], users=["market:*"]) as client:
        market = Marketplace(client, database)
        with closing(market.db):
            market.recover()
            yield market


def state(ledger, market):
    """Return the amounts that are not zero, and all rows of the database."""
    accounts = {one.account: (one.balance, one.held) for one in ledger.accounts()}
    return {name: one for name, one in accounts.items() if any(one)}, list(market.db.iterdump())


@pytest.fixture
def ledger(memory_ledger):
    with memory_ledger.client(may=["manage"]) as office:
        open_accounts(office)
    return memory_ledger


@pytest.fixture
def market(ledger):
    with start(ledger) as market:
        yield market


def test_from_deposit_to_payout(ledger, market):
    outcomes = {name: market.handle(name, request) for name, request in STORY.items()}
    assert outcomes == dict.fromkeys(STORY, "ok") | {"o2": "insufficient_funds"}
    payouts = market.db.execute("SELECT id, amount FROM payouts").fetchall()
    assert payouts == [("p1", "40.00"), ("p2", "23.00")]  # p2 repaid the debt of 15.00 first
    balances = {one.account: one.balance for one in ledger.accounts() if one.balance}
    assert balances == {"fees": 7, "market:bank": 33, "market:cards": -40}


def test_refunds_and_chargebacks_never_exceed_the_price(market):
    assert market.handle("o1", STORY["o1"]) == "ok"
    assert market.handle("r1", STORY["r1"]) == "invalid: order 'o1' is not shipped"
    for name in ("s1", "r2", "c1", "o3", "s3"):
        assert market.handle(name, STORY[name]) == "ok"
    assert market.handle("r3", Refund("o1", Decimal("40.01"))) == "exceeds_transfer"
    assert market.handle("r4", Refund("o1", Decimal("40.00"))) == "ok"


def test_the_limit_is_free_again_after_a_day(ledger, market):
    assert market.handle("o1", Order(1, 7, Decimal(500))) == "ok"
    assert market.handle("o2", Order(1, 7, Decimal(1))) == "insufficient_funds"
    ledger.advance(seconds=DAY_S)
    assert market.handle("o3", Order(1, 7, Decimal(1))) == "ok"
    assert [hold.reference for hold in ledger.incoming_holds("market:seller:7")] == ["o1", "o3"]


def test_a_frozen_customer_cannot_order(ledger, market):
    assert market.handle("o1", STORY["o1"]) == "ok"
    back_office.freeze_customer(ledger, 1)
    assert market.handle("o3", STORY["o3"]) == "account_frozen"
    assert market.handle("s1", STORY["s1"]) == "ok"


def test_an_invalid_request_changes_nothing(ledger, market):
    assert market.handle("d1", Deposit(1, Decimal(-5))).startswith("invalid: amount")
    assert market.handle("d1", Deposit(1, Decimal(5))) == "id_reused"
    assert market.handle("s1", Ship("o9")) == "invalid: order 'o9' does not exist"
    assert list(ledger.activity()) == []


def test_the_service_cannot_take_the_fees_or_lift_a_limit(market):
    with pytest.raises(AccessError):
        market.ledger.transfer("fees", "market:bank", "1.00", "EUR")
    with pytest.raises(AccessError):
        market.ledger.update_account("market:customer:1:limit", floor=None)


def deliver_expiries(ledger, market):
    """Send the webhooks that the relay would send for expired holds."""
    for transfer in ledger.activity():
        if transfer.status == "expired" and transfer.original:
            market.on_webhook({"type": "transfer.expired", "data": msgspec.to_builtins(transfer)})


def test_an_interrupted_order_expires(ledger, market):
    ledger.fail_next_write(recorded=True)
    with pytest.raises(UnknownOutcomeError):
        market.handle("o1", STORY["o1"])
    ledger.advance(seconds=7 * DAY_S)
    deliver_expiries(ledger, market)
    assert market.handle("s1", STORY["s1"]) == "hold_expired"
    assert market.db.execute("SELECT status FROM orders").fetchall() == [("expired",)]


def test_another_payer_s_hold_cannot_cancel_an_order(ledger, market):
    assert market.handle("o1", STORY["o1"]) == "ok"
    ledger.open_account("eve", currency="EUR", floor=-1)
    ledger.transfer("eve", "market:seller:7", "0.01", "EUR", hold_s=1, reference="o1")
    ledger.advance(seconds=1)
    deliver_expiries(ledger, market)
    assert market.db.execute("SELECT status FROM orders").fetchall() == [("authorised",)]


def test_a_conflict_does_not_block_the_recovery_of_other_requests(ledger, market, caplog):
    ledger.transfer("market:bank", "fees", "1.00", "EUR", id="market:in:d1")
    with pytest.raises(ConflictError):
        market.handle("d1", STORY["d1"])
    ledger.fail_next_write(recorded=True)
    with pytest.raises(UnknownOutcomeError):
        market.handle("o1", STORY["o1"])
    market.recover()
    outcomes = market.db.execute("SELECT id, outcome FROM requests ORDER BY id").fetchall()
    assert outcomes == [("d1", None), ("o1", "ok")]
    assert "request 'd1' stays pending" in caplog.text


def test_a_duplicate_refund_that_races_with_the_shipment(ledger, tmp_path, monkeypatch):
    with start(ledger, tmp_path / "db") as first, start(ledger, tmp_path / "db") as second:
        assert first.handle("o1", STORY["o1"]) == "ok"
        read_order = first._order  # noqa: SLF001 - the race is directly after this read

        def read_and_stall(order):
            row = read_order(order)
            assert second.handle("s1", STORY["s1"]) == "ok"
            ledger.fail_next_write(recorded=True)
            with pytest.raises(UnknownOutcomeError):
                second.handle("r1", STORY["r1"])
            return row

        monkeypatch.setattr(first, "_order", read_and_stall)
        assert first.handle("r1", STORY["r1"]) == "invalid: order 'o1' is not shipped"
        second.recover()
        assert ledger.account("market:seller:7").balance == 85
        assert second.db.execute("SELECT amount FROM refunds").fetchall() == [("10.00",)]


def test_the_longest_order_id_can_be_shipped(market):
    name = "o" * (256 - len("market:order:"))
    assert market.handle(name, STORY["o1"]) == "ok"
    assert market.handle("s1", Ship(name)) == "ok"


class Crash(BaseException):
    """Stands for the death of the process."""


@contextmanager
def crash_before_line(number):
    """Raise Crash when marketplace.py has executed `number` lines."""
    lines, previous = itertools.count(), sys.gettrace()

    def trace(frame, event, _):
        if event == "line" and next(lines) == number:
            raise Crash
        return trace if frame.f_code.co_filename == marketplace.__file__ else None

    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(previous)


def run_story(database, fault):
    """Inject `fault` into each request. Return the state after each, and the number of failures."""
    states, failures = [], 0
    with MemoryLedger() as ledger:
        open_accounts(ledger)
        for name, request in ONE_OF_EACH.items():
            try:
                with start(ledger, database) as market, fault(ledger):
                    market.handle(name, request)
            except Crash, UnknownOutcomeError:
                failures += 1
            with start(ledger, database) as market:
                recovered = state(ledger, market)
                market.handle(name, request)  # the caller repeats its request
                states.append(state(ledger, market))
            # Even without the caller's retry, the request took effect in both stores or in neither.
            assert recovered in states[-2:] or (len(states) == 1 and recovered[0] == {})
    return states, failures


@pytest.fixture
def expected(tmp_path):
    return run_story(tmp_path / "expected.db", lambda _: ExitStack())[0]


def test_a_crash_before_any_line(tmp_path, expected):
    for line in itertools.count():
        states, crashes = run_story(tmp_path / f"{line}.db", lambda _, n=line: crash_before_line(n))
        assert states == expected
        if not crashes:
            break
    assert line > 20


@pytest.mark.parametrize("recorded", [True, False])
def test_a_lost_request_or_response(tmp_path, expected, recorded):
    @contextmanager
    def lose(ledger):
        ledger.fail_next_write(recorded=recorded)
        yield

    assert run_story(tmp_path / "market.db", lose) == (expected, len(ONE_OF_EACH))


@pytest.mark.parametrize("name", ["o1", "r1", "p1"])
def test_a_duplicate_request_under_any_fault(tmp_path, expected, name):
    database, position = tmp_path / "market.db", list(ONE_OF_EACH).index(name)

    def takes_effect_once(ledger, run):
        def handle():
            with start(ledger, database) as market:
                return market.handle(name, ONE_OF_EACH[name])

        database.unlink(missing_ok=True)
        open_accounts(ledger)
        with start(ledger, database) as market:
            for earlier in list(ONE_OF_EACH)[:position]:
                market.handle(earlier, ONE_OF_EACH[earlier])
            first, second = run.concurrently(handle, handle)
            assert first == second
            assert state(ledger, market) == expected[position]

    explore(takes_effect_once, faults=1)


def test_concurrent_orders_keep_the_limit_while_the_leader_dies(ledger_cluster, nemesis, tmp_path):
    def order(number):
        market = Marketplace(ledger, tmp_path / "market.db")
        with closing(market.db):
            return market.handle(f"o{number}", Order(1, 7, Decimal(80)))

    with ledger_cluster.blocking_client() as ledger, ThreadPoolExecutor(10) as pool:
        open_accounts(ledger)
        # A paused leader cannot respond, so no order can complete before the failover.
        leader = ledger_cluster.leader()
        nemesis.pause(leader).now()
        calls = [pool.submit(order, number) for number in range(10)]
        nemesis.kill(leader).now()
        outcomes = [call.result() for call in calls]
        nemesis.heal_now()

        assert sorted(outcomes) == ["insufficient_funds"] * 4 + ["ok"] * 6
        with closing(Marketplace(ledger, tmp_path / "market.db").db) as db:
            orders = {row[0] for row in db.execute("SELECT id FROM orders")}
        assert orders == {hold.reference for hold in ledger.incoming_holds("market:seller:7")}
        assert ledger.account("market:cards").held == 6 * 80
