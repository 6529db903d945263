"""Groups the requests of one event-loop iteration into batches, and starts the batches.

Each batch of linearizable reads can start a read round, which costs as much CPU time as several
reads. While many reads await their confirmation, a small batch therefore stays open for more reads.
Its read barrier begins only after its last read has joined.
"""

import asyncio
from typing import Final

from bitnexus.node.api.handlers.context import ApiRequest, ReadBatching
from bitnexus.node.api.http.jobs import BatchJob, JobOwner, ReadBatch, Requester
from bitnexus.node.api.http.write_batches import WriteBatch
from bitnexus.node.api.routes import Route

MANY_READS: Final = 16
"""While this many reads await their confirmation, the next round waits for as many new reads."""
MAX_DELAY_S: Final = 0.005
"""The limit on that wait. Without it, an outage would add to the timeouts of the new reads."""


class Batcher:
    """Collects the reads and writes of the routes that declare a batching."""

    def __init__(self, service: JobOwner) -> None:
        self._service = service
        self._batches: list[BatchJob] = []
        """The batches that have not started, oldest first."""
        self._joinable: dict[object, BatchJob] = {}
        self._is_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._unconfirmed_reads = 0

    def join(self, connection: Requester, route: Route, request: ApiRequest) -> bool:
        """Add a request to its batch. Return False if it must run individually."""
        batching = route.batching
        if batching is None or not batching.accepts(request):
            return False
        key: object = request.query  # routes never share a query object
        if not isinstance(batching, ReadBatching) and batching.operation:
            key = request.query, id(request.client), request.source
        if (batch := self._joinable.get(key)) is None:
            if isinstance(batching, ReadBatching):
                batch = ReadBatch(self._service, route, request, batching, self._count_unconfirmed)
            else:
                batch = WriteBatch(self._service, route, request, batching)
            self._batches.append(batch)
            self._joinable[key] = batch
        if batch.join(connection, request):
            del self._joinable[key]
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._begin_or_delay)
        return True

    def _count_unconfirmed(self, change: int) -> None:
        self._unconfirmed_reads += change
        if self._timer is not None and self._unconfirmed_reads < MANY_READS:
            self._begin_all()

    def _begin_or_delay(self) -> None:
        self._is_scheduled = False
        if self._unconfirmed_reads < MANY_READS or not self._has_only_few_reads():
            self._begin_all()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(MAX_DELAY_S, self._begin_all)

    def _has_only_few_reads(self) -> bool:
        sizes = [batch.reads_to_confirm for batch in self._batches]
        return all(sizes) and 0 < sum(sizes) < MANY_READS

    def _begin_all(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        batches, self._batches, self._joinable = self._batches, [], {}
        for batch in batches:
            batch.begin()
