"""The smallest settings that run the shop."""

import os

INSTALLED_APPS = ["shop"]
ROOT_URLCONF = "shop.views"
ALLOWED_HOSTS = ["127.0.0.1"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": "shop.db",
        "ATOMIC_REQUESTS": True,
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},  # SQLite only: concurrent writers wait
        "TEST": {"NAME": "test-shop.db"},  # in memory, concurrent writers would fail instead
    }
}
LOGGING = {  # without a handler, the client's warnings about slow calls are dropped
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"]},
}
LEDGER_NODES = os.environ.get("BITNEXUS_NODES", "http://127.0.0.1:8001")
