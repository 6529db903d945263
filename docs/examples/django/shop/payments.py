"""Pays an order. Any number of processes may do so for the same order, at any time."""

import logging

from django.conf import settings

from bitnexus import DeclinedError, Ledger, LedgerClientError
from shop.models import Order

ledger = Ledger(settings.LEDGER_NODES, timeout_s=9)


def pay(order: Order) -> None:
    """Send a committed order's payment, and store its outcome if the ledger reports one."""
    wallet, name = f"shop:customer:{order.customer}", f"shop:order:{order.id}"
    try:
        ledger.transfer(wallet, "shop:sales", order.total, "EUR", id=name, valid_until=order.pay_by)
        status = "paid"
    except DeclinedError as error:
        status = error.reason
    except LedgerClientError as error:
        logging.getLogger(__name__).warning("%s stays pending: %s", order, error)
        return
    Order.objects.filter(id=order.id, status="pending").update(status=status)
