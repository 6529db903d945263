"""A blocking client of a real cluster, whose responses to writes a test can change or lose."""

import pytest

from bitnexus import NewTransfer
from bitnexus.node.client.policy.messages import ReadError
from bitnexus.node.client.transport.http_transport import HttpTransport


@pytest.fixture
def ledger(served):
    with served.ledger() as ledger:
        yield ledger


@pytest.fixture
def tamper(monkeypatch):
    """Pass each write's number and response through a function. Returns the bodies sent."""

    def install(change):
        bodies, send = [], HttpTransport.send

        async def tampered(http, request, *arguments, **options):
            response = await send(http, request, *arguments, **options)
            if request.method == "GET":
                return response
            bodies.append(request.body)
            return change(len(bodies), response)

        monkeypatch.setattr(HttpTransport, "send", tampered)
        return bodies

    return install


def lose_odd_responses(number, response):
    if number % 2:
        raise ReadError("the response was lost")
    return response


def pay(source, target, amount, **more):
    return NewTransfer(source=source, target=target, amount=amount, currency="EUR", **more)
