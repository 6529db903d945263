"""An order is also the durable record of a payment that must be completed."""

from datetime import datetime, timedelta

from django.db import models
from django.utils import timezone


def in_ten_minutes() -> datetime:
    """Return the time after which a new order is no longer paid."""
    return timezone.now() + timedelta(minutes=10)


class Order(models.Model):
    """`status` is "pending", "paid", or the reason for a decline."""

    id = models.UUIDField(primary_key=True)
    customer = models.PositiveIntegerField()
    total = models.DecimalField(max_digits=12, decimal_places=2)
    status = models.CharField(max_length=40, default="pending", db_index=True)
    pay_by = models.DateTimeField(default=in_ten_minutes)

    def __str__(self) -> str:
        return f"order {self.id}"
