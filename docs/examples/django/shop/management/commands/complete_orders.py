"""The worker that completes the orders which a crash or an outage has left pending."""

from django.core.management.base import BaseCommand
from shop.models import Order
from shop.payments import pay


class Command(BaseCommand):
    """Run this command every minute."""

    def handle(self, *_args: object, **_options: object) -> None:
        """Pay each pending order, oldest first."""
        for order in Order.objects.filter(status="pending").order_by("pay_by"):
            pay(order)
