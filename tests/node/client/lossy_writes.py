"""A blocking client of a real cluster, whose responses to writes a test can change or lose."""

import pytest

from bitnexus import NewTransfer
from bitnexus.node.client.http import HttpClient, ReadError


@pytest.fixture
def ledger(served):
    with served.ledger() as ledger:
        yield ledger


@pytest.fixture
def tamper(monkeypatch):
    """Pass each write's number and response through a function. Returns the bodies sent."""

    def install(change):
        bodies, send = [], HttpClient.request

        async def request(client, method, url, path, **options):
            response = await send(client, method, url, path, **options)
            if method == "GET":
                return response
            bodies.append(options["body"])
            return change(len(bodies), response)

        monkeypatch.setattr(HttpClient, "request", request)
        return bodies

    return install


def lose_odd_responses(number, response):
    if number % 2:
        raise ReadError(response.url, "the response was lost")
    return response


def pay(source, target, amount, **more):
    return NewTransfer(source=source, target=target, amount=amount, currency="EUR", **more)
