"""Payment code with common mistakes, and correct code, for the tests of `explore`.

Each job must charge Ada 30.00 for an order, exactly once, and mark the order as paid.
"""

import asyncio
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime

from bitnexus import (
    BatchError,
    DeclinedError,
    LedgerClientError,
    NewTransaction,
    NewTransfer,
    NotFoundError,
    UnavailableError,
    UnknownOutcomeError,
)
from bitnexus.node.testing.crashes import WorkerCrash

RETRYABLE = UnavailableError, UnknownOutcomeError


@dataclass
class Order:
    is_paid: bool = False
    is_started: bool = False
    attempt: int = 0
    lock: object = field(default_factory=threading.Lock)
    async_lock: object = field(default_factory=asyncio.Lock)


def pay(ledger, name, amount="30.00", **options):
    return ledger.transfer("ada", "shop", amount, "EUR", id=name, **options)


def halves(*names):
    half = {"source": "ada", "target": "shop", "amount": "15.00", "currency": "EUR"}
    return [NewTransfer(**half, id=name) for name in names]


def exists(ledger, name):
    try:
        ledger.get_transfer(name)
    except NotFoundError:
        return False
    return True


def new_id_for_each_run(ledger, order):
    pay(ledger, str(uuid.uuid4()))
    order.is_paid = True


def lookup_then_new_id(ledger, order):
    while True:
        name = f"order-17-{order.attempt}"
        try:
            pay(ledger, name)
            break
        except UnknownOutcomeError:
            if exists(ledger, name):
                break
            order.attempt += 1
    order.is_paid = True


def lookup_after_a_crash_then_new_id(ledger, order):
    if not (order.attempt and exists(ledger, f"order-{order.attempt}")):
        order.attempt += 1
        while True:
            with suppress(*RETRYABLE):
                pay(ledger, f"order-{order.attempt}")
                break
    order.is_paid = True


def marks_the_order_first(ledger, order):
    if not order.is_paid:
        order.is_paid = True
        try:
            pay(ledger, "order")
        except Exception:
            order.is_paid = False
            raise


def unknown_means_failed(ledger, order):
    with suppress(UnknownOutcomeError):
        pay(ledger, "order")
        order.is_paid = True


def unknown_means_paid(ledger, order):
    with suppress(UnknownOutcomeError):
        pay(ledger, "order")
    order.is_paid = True


def new_id_after_unavailable(ledger, order):
    try:
        pay(ledger, f"order-{order.attempt}")
    except UnavailableError:
        order.attempt += 1
        raise
    order.is_paid = True


def checks_the_balance_before_a_retry(ledger, order):
    if ledger.account("ada").available > 70:
        pay(ledger, "order")
        order.is_paid = True


def hold_without_an_id(ledger, order):
    ledger.capture(pay(ledger, None, hold_s=3600).id, id="capture")
    order.is_paid = True


def capture_without_an_id(ledger, order):
    pay(ledger, "hold", hold_s=3600)
    ledger.capture("hold")
    order.is_paid = True


def voids_after_any_error(ledger, order):
    pay(ledger, "hold", hold_s=3600)
    try:
        ledger.capture("hold", id="capture")
    except LedgerClientError:
        ledger.void("hold", id="void")
        raise
    order.is_paid = True


def content_from_the_clock(ledger, order):
    pay(ledger, "order", metadata={"at": datetime.now(UTC).isoformat()})
    order.is_paid = True


def trusts_the_replay_header(ledger, order):
    if not pay(ledger, "order").replayed:
        order.is_paid = True


def failed_read_means_no_money(ledger, order):
    try:
        is_funded = ledger.account("ada").balance > 0
    except LedgerClientError:
        is_funded = False
    if is_funded:
        one_id(ledger, order)


def group_without_an_id(ledger, order):
    with ledger.atomic() as group:
        pay(group, None, "15.00")
        pay(group, None, "15.00")
    order.is_paid = True


def first_transfer_stands_for_the_batch(ledger, order):
    if not exists(ledger, "first"):
        ledger.transfers(halves("first", "second"))
    order.is_paid = True


def renumbers_the_rest_of_a_batch(ledger, order):
    left = 2
    while left:
        try:
            with ledger.batch() as batch:
                for number in range(left):
                    pay(batch, f"part-{number}", "15.00")
            left = 0
        except BatchError as error:
            left = sum(isinstance(outcome, RETRYABLE) for outcome in error.outcomes)
    order.is_paid = True


def prepares_again(ledger, order):
    ledger.submit_prepared(ledger.prepare(ledger.transfer, "ada", "shop", "30.00", "EUR"))
    order.is_paid = True


def scoped_lookup_then_new_id(ledger, order):
    with ledger.client(may=["pay", "read"], users=["ada"]) as client:
        if not list(client.find_transfers("order")):
            pay(client, None, reference="order")
    order.is_paid = True


def checks_the_flag_without_a_lock(ledger, order):
    if not order.is_paid:
        order.attempt += 1
        pay(ledger, f"order-{order.attempt}")
        order.is_paid = True


async def async_new_id_after_an_error(ledger, order):
    try:
        await pay(ledger, "order")
    except UnknownOutcomeError:
        await pay(ledger, "order-retry")
    order.is_paid = True


async def async_ignores_gathered_errors(ledger, order):
    await asyncio.gather(*(pay(ledger, name, "15.00") for name in "ab"), return_exceptions=True)
    order.is_paid = True


def one_id(ledger, order):
    pay(ledger, "order")
    order.is_paid = True


def hold_and_capture(ledger, order):
    pay(ledger, "hold", hold_s=3600)
    ledger.capture("hold", id="capture")
    order.is_paid = True


def lookup_then_same_id(ledger, order):
    if not exists(ledger, "order"):
        pay(ledger, "order")
    order.is_paid = True


def retries_with_a_bare_except(ledger, order):
    while not order.is_paid:
        with suppress(WorkerCrash, *RETRYABLE):  # as a bare `except` does
            one_id(ledger, order)


def voids_in_finally_unless_handled(ledger, order):
    """Only a crash reaches the void, and a dead process sends nothing."""
    is_handled = False
    try:
        pay(ledger, "order")
        is_handled = True
    except RETRYABLE:
        is_handled = True
        raise
    finally:
        if not is_handled:
            ledger.reverse("order")
    order.is_paid = True


def group_with_an_id(ledger, order):
    with ledger.atomic(dry_run=True) as preview:
        pay(preview, "preview")
    with ledger.atomic() as group:
        pay(group, "order", "15.00")
        pay(group, None, "15.00")
    order.is_paid = True


def batch_with_ids(ledger, order):
    ledger.transfers(halves("first", "second"))
    order.is_paid = True


def records_with_keys(ledger, order):
    news = [NewTransaction(user_id="ada", kind="line", payload={}, key=key) for key in "ab"]
    ledger.record_transactions(news)
    assert len(list(ledger.transactions("ada"))) == 2
    one_id(ledger, order)


def prepared_with_an_id(ledger, order):
    prepared = ledger.prepare(ledger.transfer, "ada", "shop", "30.00", "EUR", id="order")
    ledger.submit_prepared(prepared)
    order.is_paid = True


def scoped_with_an_id(ledger, order):
    with ledger.client(may=["pay"], users=["ada", "ada:*"]) as client:
        pay(client, "ada:order", timeout_s=0.5)
    order.is_paid = True


def new_id_after_a_decline(ledger, order):
    try:
        pay(ledger, "order-1", "500.00")
    except DeclinedError:
        pay(ledger, "order-2")
    order.is_paid = True


def pays_from_a_thread_pool(ledger, order):
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda name: pay(ledger, name, "15.00"), "ab"))
    order.is_paid = True


def checks_the_flag_under_a_lock(ledger, order):
    with order.lock:
        checks_the_flag_without_a_lock(ledger, order)


def waits_for_the_other_job(ledger, order):
    if order.is_started:
        while not exists(ledger, "order"):
            pass
    else:
        order.is_started = True
        one_id(ledger, order)


async def async_one_id(ledger, order):
    await pay(ledger, "order")
    order.is_paid = True


async def async_raises_gathered_errors(ledger, order):
    if not order.is_paid:
        calls = (pay(ledger, name, "15.00") for name in "ab")
        for result in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(result, Exception):
                raise result
        order.is_paid = True


async def async_task_group(ledger, order):
    async with asyncio.TaskGroup() as tasks:
        for name in "ab":
            tasks.create_task(pay(ledger, name, "15.00"))
    order.is_paid = True


async def async_checks_the_flag_under_a_lock(ledger, order):
    async with order.async_lock:
        if not order.is_paid:
            await pay(ledger, None)
            order.is_paid = True
