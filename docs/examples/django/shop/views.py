"""Places an order, and shows its status."""

from decimal import Decimal
from uuid import UUID

from django import forms
from django.db import transaction
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.shortcuts import get_object_or_404
from django.urls import path

from shop.models import Order
from shop.payments import pay


class OrderForm(forms.Form):
    """A real shop takes the customer from the session, and the total from the cart."""

    customer = forms.IntegerField(min_value=1, max_value=2**31 - 1)
    total = forms.DecimalField(min_value=Decimal("0.01"), max_digits=12, decimal_places=2)


def order_view(request: HttpRequest, order_id: UUID) -> HttpResponse:
    """Place the order after a POST, or return its status."""
    if request.method != "POST":
        return HttpResponse(get_object_or_404(Order, id=order_id).status + "\n", "text/plain")
    form = OrderForm(request.POST)
    if not form.is_valid():
        return HttpResponse(form.errors.as_text(), "text/plain", status=400)
    order, _ = Order.objects.get_or_create(id=order_id, defaults=form.cleaned_data)
    if form.cleaned_data != {"customer": order.customer, "total": order.total}:
        return HttpResponse("another order has this id\n", "text/plain", status=409)
    transaction.on_commit(lambda: pay(order))
    return HttpResponseRedirect(request.path, status=303)


urlpatterns = [path("orders/<uuid:order_id>", order_view)]
