"""Groups the requests of one event-loop iteration into batches, and starts the batches."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from bitnexus.node.api.handlers.context import ReadBatching
from bitnexus.node.api.http.jobs import ReadBatch
from bitnexus.node.api.http.write_batches import WriteBatch

if TYPE_CHECKING:
    from bitnexus.node.api.handlers.context import ApiRequest
    from bitnexus.node.api.http.jobs import BatchJob, JobOwner, Requester
    from bitnexus.node.api.routes import Route


class Batcher:
    """Collects the reads and writes of the routes that declare a batching."""

    def __init__(self, service: JobOwner) -> None:
        self._service = service
        self._batches: list[BatchJob] = []
        """The batches that have not started, oldest first."""
        self._joinable: dict[object, BatchJob] = {}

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
                batch = ReadBatch(self._service, route, request, batching)
            else:
                batch = WriteBatch(self._service, route, request, batching)
            if not self._batches:
                asyncio.get_running_loop().call_soon(self._begin_all)
            self._batches.append(batch)
            self._joinable[key] = batch
        if batch.join(connection, request):
            del self._joinable[key]
        return True

    def _begin_all(self) -> None:
        batches, self._batches, self._joinable = self._batches, [], {}
        for batch in batches:
            batch.begin()
