"""A Django application that records payments. `test_client_platforms` serves it with gunicorn."""

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import JsonResponse
from django.urls import path

from bitnexus import ConflictError, Ledger

settings.configure(
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF=__name__,
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    DEBUG_PROPAGATE_EXCEPTIONS=True,
)
application = get_wsgi_application()
ledger = Ledger()
ledger.cluster()  # with --preload, the workers are forked from a process that has used the ledger


def pay(_request, order, cents):
    try:
        receipt = ledger.record_transaction(
            user_id="ada", kind="payment", payload=cents, key=f"order-{order}"
        )
    except ConflictError:
        return JsonResponse({}, status=409)
    with connection.cursor() as cursor:
        cursor.execute("SELECT %s", [receipt.id])
        return JsonResponse({"id": cursor.fetchone()[0]})


def wait(_request, order):
    """Block in the ledger until the payment of `order` is recorded."""
    ledger.record_transaction(user_id="ada", kind="waiting", payload=order)
    for block in ledger.events(1):
        if any(one.kind == "payment" and one.payload == order for one in block.transactions):
            break
    return JsonResponse({})


urlpatterns = [path("pay/<int:order>/<int:cents>", pay), path("wait/<int:order>", wait)]
