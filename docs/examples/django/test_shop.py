"""The shop's unit tests, with an in-memory ledger."""

from decimal import Decimal
from unittest.mock import patch
from uuid import uuid4

from django.core.management import call_command
from django.test import Client, TransactionTestCase
from shop.models import Order

from bitnexus.testing import MemoryLedger, explore


def open_accounts(ledger):
    ledger.open_account("bank", currency="EUR", floor=None)
    for account in ("shop:customer:1", "shop:sales"):
        ledger.open_account(account, currency="EUR")
    ledger.transfer("bank", "shop:customer:1", "50.00", "EUR")


class OrderTests(TransactionTestCase):  # TestCase never commits, so it would skip `on_commit`
    def setUp(self):
        self.ledger = self.enterContext(MemoryLedger())
        self.enterContext(patch("shop.payments.ledger", self.ledger))
        open_accounts(self.ledger)
        self.url = f"/orders/{uuid4()}"

    def order(self, total):
        return self.client.post(self.url, {"customer": 1, "total": total}, follow=True)

    def state(self):
        return self.client.get(self.url).text.strip(), self.ledger.account("shop:sales").balance

    def test_a_repeated_order_is_paid_once(self):
        assert [self.order(total).text for total in ("10", "10.00")] == ["paid\n", "paid\n"]
        assert self.order("20.00").status_code == 409
        assert self.state() == ("paid", Decimal("10.00"))

    def test_a_decline_is_stored(self):
        self.order("50.01")
        assert self.state() == ("insufficient_funds", 0)

    def test_a_lost_response_is_paid_even_after_the_deadline(self):
        self.ledger.fail_next_write(recorded=True)
        assert self.order("10.00").text == "pending\n"
        self.ledger.advance(seconds=3600)
        call_command("complete_orders")
        assert self.state() == ("paid", Decimal("10.00"))

    def test_a_lost_request_is_given_up_after_the_deadline(self):
        self.ledger.fail_next_write(recorded=False)
        assert self.order("10.00").text == "pending\n"
        self.ledger.advance(seconds=3600)
        call_command("complete_orders")
        assert self.state() == ("request_expired", 0)

    def test_a_double_click_pays_once_under_any_faults(self):
        def submit():
            Client().post(self.url, {"customer": 1, "total": "10.00"})

        def order_is_paid_once(ledger, run):
            Order.objects.all().delete()  # each run starts with an empty database
            open_accounts(ledger)
            with patch("shop.payments.ledger", ledger):
                run.concurrently(submit, submit)
                for _ in range(3):  # two faults can fail two runs of the worker
                    run.job(call_command, "complete_orders")
            assert Order.objects.get().status == "paid"
            assert ledger.account("shop:sales").balance == 10

        with self.assertLogs("shop.payments"):  # hides the warnings about pending orders
            explore(order_is_paid_once)
