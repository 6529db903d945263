"""Runs the single transfers, holds and follow-ups of every token, without a task if possible.

The requests that one client sends to one route in one event-loop iteration form a batch. A batch
has two steps, and both are charged to its client by the fair scheduler. The first step decodes,
authorizes and submits the requests, and the second step responds. A request that must wait or is
rejected in the first step goes to its route's handler, which produces all error responses.
"""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from bitnexus.node.api.decoding.transaction_decoder import MAX_AT_ONCE_BYTES
from bitnexus.node.api.handlers.context import ApiRequest
from bitnexus.node.api.handlers.single_payments import admit, read_reply, replies_at_hand
from bitnexus.node.api.http.jobs import SingleJob, SubmitJob
from bitnexus.node.api.messages.problems import HANDLED_ERRORS, error_reply
from bitnexus.node.api.messages.replays import mark_replayed
from bitnexus.node.protocol.outcomes import Wait
from bitnexus.node.system.aio.failure_guard import Guard

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from bitnexus.node.api.decoding.fast_decoder import Requested
    from bitnexus.node.api.http.jobs import JobOwner, Requester
    from bitnexus.node.api.http.routing import RouteMatch
    from bitnexus.node.keys.access import ApiClient
    from bitnexus.node.protocol.outcomes import Decided, Outcome, Refusal

MAX_WRITES: Final = 64
"""The maximum number of requests per batch, so that each step takes a few milliseconds."""


class WriteBatcher:
    """Groups the single payments of one event-loop iteration by client, source and query."""

    def __init__(self, service: JobOwner) -> None:
        self._service = service
        self._batches: list[WriteBatch] = []
        self._joinable: dict[tuple[int, str, int], WriteBatch] = {}

    def join(
        self, connection: Requester, client: ApiClient, source: str, call: RouteMatch, body: bytes
    ) -> None:
        """Add a request to its batch. Routes never share a query object."""
        key = id(client), source, id(call.query)
        batch = self._joinable.get(key)
        if batch is None or batch.is_full:
            if not self._batches:
                asyncio.get_running_loop().call_soon(self._begin_all)
            batch = self._joinable[key] = WriteBatch(self._service, client, source, call)
            self._batches.append(batch)
        batch.join(connection, client, body)
        batch.paths[connection] = call.path

    def _begin_all(self) -> None:
        batches, self._batches, self._joinable = self._batches, [], {}
        for batch in batches:
            batch.begin()


class WriteBatch(SubmitJob):
    """Single payments of one client and one route."""

    def __init__(self, service: JobOwner, client: ApiClient, source: str, call: RouteMatch) -> None:
        super().__init__(service, call.query)
        assert call.route is not None
        assert call.route.payment is not None
        self.paths: dict[Requester, Mapping[str, str]] = {}
        """The path parameters of each request, until the batch starts."""
        self._kind, self._handler = call.route.payment, call.route.handler
        self._client, self._source = client, source
        self._began_s = time.monotonic()
        self._admitted: list[Requested] = []

    @property
    def is_full(self) -> bool:
        """True if the batch has reached its count or size limit."""
        return len(self._items) >= MAX_WRITES or self._size_bytes >= MAX_AT_ONCE_BYTES

    def begin(self) -> None:
        """Schedule the first step."""
        self._service.api.fair.run(self._source, self._admit)

    def _admit(self) -> None:
        node, paths = self._service.api.node, [self.paths[one] for one in self._connections]
        self.paths.clear()
        if not paths:
            return
        with Guard(partial(self.fail, self._connections)):
            left_s = self._began_s + self._query.integer("timeout_ms") / 1000 - time.monotonic()
            try:
                members: Sequence[Requested | None] = [None] * len(paths)
                if left_s > 0 and not node.is_full:
                    members = admit(node, self._client, self._kind, self._items, paths)
                self._hand_over(members, paths)
                self._admitted = writes = [one for one in members if one is not None]
                self._submit([one.raw for one in writes], Wait.COMMITTED, left_s, writes)
            except HANDLED_ERRORS as error:
                self.respond_all(error_reply(error))

    def _hand_over(
        self, members: Sequence[Requested | None], paths: Sequence[Mapping[str, str]]
    ) -> None:
        """Move each request that was not admitted to a job of its own."""
        requests = zip(members, self._connections, paths, self._items, strict=True)
        for _, connection, path, body in [one for one in requests if one[0] is None]:
            self.leave(connection)
            request = ApiRequest(
                path,
                self._query,
                body,
                self._client,
                self._source,
                method="POST",
                began_s=self._began_s,
                trace=connection.trace,
            )
            self._job_for(connection).begin(self._handler, request)

    def _report(
        self,
        slot: int,
        connections: Sequence[Requester | None],
        outcomes: Sequence[Outcome],
        *,
        is_replayed: bool,
    ) -> None:
        """Schedule the second step."""
        for connection in connections:
            if connection is not None and connection.job is self:
                connection.trace.settle()
        members = self._admitted[slot : slot + len(outcomes)]
        decided = cast("Sequence[Decided | Refusal]", outcomes)
        respond = partial(self._respond, connections, members, decided, is_replayed=is_replayed)
        self._service.api.fair.run(self._source, respond)

    def _respond(
        self,
        connections: Sequence[Requester | None],
        members: Sequence[Requested],
        outcomes: Sequence[Decided | Refusal],
        *,
        is_replayed: bool,
    ) -> None:
        node, client = self._service.api.node, self._client
        with Guard(partial(self.fail, connections)):
            replies = replies_at_hand(node, client.users, members, outcomes)
            for connection, reply, member, outcome in zip(
                connections, replies, members, outcomes, strict=True
            ):
                if connection is None or connection.job is not self:
                    continue
                if reply is None:
                    read = partial(read_reply, node, client, member, outcome)
                    self._job_for(connection).finish_write(read, is_replayed=is_replayed)
                else:
                    connection.respond(mark_replayed(reply) if is_replayed else reply)

    def _job_for(self, connection: Requester) -> SingleJob:
        return SingleJob(self._service, connection, self._source, stopping=self.stopping)
