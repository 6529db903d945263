"""Runs the stages of `handlers.pipeline` for a batch of single writes, without a task.

A task and its timers cost more than the rest of such a request. The first step admits and submits
the requests, and a later step responds to each run of outcomes. The fair scheduler charges the
steps to the batch's source. The claims of `Idempotency-Key` headers are submitted before their
payments, so they add one step and one commit to a batch.
"""

import time
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from bitnexus.node.api.decoding.fast_decoder import Requested
from bitnexus.node.api.decoding.transaction_decoder import MAX_AT_ONCE_BYTES
from bitnexus.node.api.handlers.context import ApiRequest
from bitnexus.node.api.handlers.pipeline import SubmitLog, WriteBatching, wait_of
from bitnexus.node.api.http.jobs import BatchJob, JobOwner, Requester, SingleJob
from bitnexus.node.api.messages.reply import Reply
from bitnexus.node.api.routes import Route
from bitnexus.node.member.pending_submissions import Submission
from bitnexus.node.protocol.outcomes import Outcome, Refusal
from bitnexus.node.system.aio.failure_guard import Guard

type _Settled = dict[Requester, tuple[Requested, Outcome]]

MAX_WRITES: Final = 64
"""The maximum number of operations per batch, so that each step takes a few milliseconds."""


class _Submit(NamedTuple):
    """The requests of one call to the node, by slot. A settled or closed connection is None."""

    connections: list[Requester | None]
    members: list[Requested]
    log: SubmitLog | None
    """None for claims, which the client has not requested."""


class WriteBatch(BatchJob):
    """The single operations of one client, or the single records of all clients."""

    def __init__(
        self, service: JobOwner, route: Route, first: ApiRequest, batching: WriteBatching
    ) -> None:
        super().__init__(service, route, first.query)
        self._batching = batching
        self._source = self._author = ""
        if batching.operation:
            self._source, self._author = first.source, first.client.author
            self._max_requests, self._max_bytes = MAX_WRITES, MAX_AT_ONCE_BYTES
        self._ends_s = time.monotonic() + first.query.integer("timeout_ms") / 1000
        self._submits: list[tuple[_Submit, Submission]] = []

    def begin(self) -> None:
        """Schedule the first step."""
        self._service.api.fair.run(self._source, partial(self.run_step, self._admit))

    def leave(self, connection: Requester) -> None:
        """Withdraw a connection's transaction, so that the node stops retrying it."""
        super().leave(connection)
        for submit, call in self._submits:
            if connection in submit.connections:
                slot = submit.connections.index(connection)
                submit.connections[slot] = None
                if submit.log is not None:
                    submit.log.abandon([slot])
                self._service.api.node.abandon(call, slot)

    def _admit(self) -> None:
        left_s, requests = self._ends_s - time.monotonic(), list(self._requests.values())
        members: Sequence[Requested | None] = [None] * len(requests)
        if left_s > 0:
            members = self._batching.admit(self._service.api.node, requests)
        ready, unclaimed = {}, {}
        for connection, member in zip(list(self._requests), members, strict=True):
            if member is None:
                self.hand_over(connection)
            elif member.claim:
                unclaimed[connection] = member
            else:
                ready[connection] = member
        self._submit(ready, left_s)
        self._submit(unclaimed, left_s, are_claims=True)

    def _submit(
        self, admitted: dict[Requester, Requested], left_s: float, *, are_claims: bool = False
    ) -> None:
        if not admitted:
            return
        node, members, log = self._service.api.node, list(admitted.values()), None
        raws = [member.claim if are_claims else member.raw for member in members]
        if not are_claims:
            requests = [self._requests[connection] for connection in admitted]
            log = SubmitLog(node, requests, raws, members if self._batching.operation else ())
        submit = _Submit(list(admitted), members, log)
        call = node.begin_submit(
            raws,
            wait=wait_of(self._query),
            timeout_s=left_s,
            author="" if are_claims else self._author,
            on_settled=partial(self._on_settled, submit),
        )
        self._submits.append((submit, call))

    def _on_settled(self, submit: _Submit, slot: int, outcomes: Sequence[Outcome]) -> None:
        """Schedule the next step for a run of outcomes. Exceptions must not reach the node."""
        run = slice(slot, slot + len(outcomes))
        connections = submit.connections[run]
        submit.connections[run] = [None] * len(outcomes)
        with Guard(partial(self.fail, connections)):
            if submit.log is not None:
                submit.log.settle(slot, outcomes)
            step = partial(self._continue, submit, connections, submit.members[run], outcomes)
            if self._batching.operation:
                self._service.api.fair.run(self._source, partial(self.run_step, step, connections))
            else:
                step()  # A receipt costs less than its scheduling.

    def _continue(
        self,
        submit: _Submit,
        connections: Sequence[Requester | None],
        members: Sequence[Requested],
        outcomes: Sequence[Outcome],
    ) -> None:
        """Continue with the requests whose clients are still waiting."""
        settled = {
            connection: (member, outcome)
            for connection, member, outcome in zip(connections, members, outcomes, strict=True)
            if connection is not None and connection.job is self
        }
        if submit.log is None:
            self._submit_claimed(settled)
        elif settled:
            self._render(settled)

    def _submit_claimed(self, settled: _Settled) -> None:
        claimed = {}
        for connection, (member, outcome) in settled.items():
            if isinstance(outcome, Refusal):
                self.hand_over(connection)
            else:
                claimed[connection] = member
        self._submit(claimed, max(0.0, self._ends_s - time.monotonic()))

    def _render(self, settled: _Settled) -> None:
        requests = [self._requests[connection] for connection in settled]
        members, outcomes = zip(*settled.values(), strict=True)
        replies = self._batching.render(self._service.api.node, requests, members, outcomes)
        for connection, reply in zip(settled, replies, strict=True):
            if isinstance(reply, Reply):
                self.respond(connection, reply)
            else:
                source = self._requests.pop(connection).source
                job = SingleJob(self._service, connection, source, self.kind)
                job.start(partial(self._service.api.fair.pace, source, reply))
