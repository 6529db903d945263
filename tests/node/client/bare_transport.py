"""Sends single requests through a client's transport, without retries and without the pin check."""

from contextlib import asynccontextmanager
from time import monotonic

from bitnexus import LedgerClient
from bitnexus.node.client.policy.messages import Request

DEADLINE_S = 60


@asynccontextmanager
async def transport(url, **options):
    async with LedgerClient(url, **options) as client:
        http = client._session.http
        http.pin.checked.update(http.urls)
        yield http


async def send_once(http, method="GET", body=None, **parameters):
    attempt = http.call(DEADLINE_S, DEADLINE_S).start(monotonic())
    return await http.send(Request(method, "/x", body, parameters), attempt, None)
