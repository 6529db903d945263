"""Drives the batching of writes without sockets."""

import asyncio
import itertools
import json
from dataclasses import replace
from unittest.mock import Mock

from bitnexus.node.api.http.batcher import Batcher
from bitnexus.node.api.http.parser import parse_line
from bitnexus.node.api.http.routing import Router
from bitnexus.node.api.messages.request import ApiRequest
from bitnexus.node.api.messages.tracing import begin_trace
from bitnexus.node.api.routes import ROUTES
from bitnexus.node.keys.access import ApiClient
from bitnexus.node.protocol.rights import ALL_RIGHTS
from bitnexus.node.system.limits.fair_scheduling import FairScheduler
from tests.node.books_stage import with_ids

ADMIN = ApiClient("admin", ALL_RIGHTS)


class Sender:
    """A connection whose response is the result of the future `reply`."""

    def __init__(self):
        self.job, self.trace = None, begin_trace()
        self.reply = asyncio.get_running_loop().create_future()

    def respond(self, reply):
        self.job = None
        self.reply.set_result(reply)

    respond_error = respond

    def close(self):
        job, self.job = self.job, None
        job.leave(self)


class Writes:
    """Passes transfers to a batcher. Each scheduled step uses up a whole time slice."""

    def __init__(self, books):
        self.fair = FairScheduler(clock=itertools.count().__next__)
        service = Mock(api=replace(books.api, fair=self.fair), start=asyncio.create_task)
        self._batcher, self._router = Batcher(service), Router(ROUTES)

    def send(self, body, client=ADMIN, source="admin", key=None):
        line = parse_line(b"POST /api/v1/ledger/transfers?timeout_ms=60000 HTTP/1.1")
        sender = Sender()
        call = self._router.find(line)
        headers = ((b"idempotency-key", key.encode()),) if key else ()
        text = json.dumps(body if key else with_ids("transfers", body)).encode()
        request = ApiRequest(
            {}, call.query, text, client, source, headers=headers, trace=sender.trace
        )
        assert self._batcher.join(sender, call.route, request)
        return sender
