"""A WSGI application that uses the ledger at import. `test_client_uwsgi` serves it."""

import atexit
import json
import os
import socket
import threading
from contextlib import suppress

from bitnexus import Ledger, UnavailableError

MASTER, RESOLVE = os.getpid(), socket.getaddrinfo
is_resolving = threading.Event()


def resolve(host, *args, **kwargs):
    """Keep a lookup in flight during the fork, as the search for the leader can."""
    if host == "slow.invalid":
        is_resolving.set()
        threading.Event().wait(None if os.getpid() == MASTER else 0)
        raise socket.gaierror
    return RESOLVE(host, *args, **kwargs)


def pay(user):
    return ledger.record_transaction(user_id=user, kind="payment", payload=user)


def application(environ, start_response):
    user = environ["PATH_INFO"][1:]
    receipt = pay(user)
    found = [row.id for row in ledger.transactions(user)]
    start_response("200 OK", [("content-type", "application/json")])
    return [json.dumps({"pid": os.getpid(), "id": receipt.id, "found": found}).encode()]


atexit.register(lambda: os.write(2, b"finalized %d\n" % os.getpid()))
socket.getaddrinfo = resolve
unreachable = Ledger("http://slow.invalid", timeout_s=0.05)
while not is_resolving.is_set():
    with suppress(UnavailableError):
        unreachable.cluster()
ledger = Ledger()
pay("master")
