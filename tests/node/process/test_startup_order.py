"""A node does its slow preparations before it takes part in consensus."""

import asyncio

import pytest

from bitnexus.node.api.http import service
from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.process.run import _serve_once
from bitnexus.node.runtime.components import Components
from tests.node.real_nodes import cluster_folders


@pytest.mark.asyncio
async def test_the_http_documents_are_built_before_the_node_joins(tmp_path, monkeypatch):
    (config,) = cluster_folders(tmp_path, 1)
    caches, sizes = (service._explorer, service._openapi_document), []
    stop, join = asyncio.Event(), Components.join

    async def join_and_stop(parts, opened):
        sizes.extend(one.cache_info().currsize for one in caches)
        await join(parts, opened)
        stop.set()

    for one in caches:
        one.cache_clear()
    monkeypatch.setattr(Components, "join", join_and_stop)
    assert await _serve_once(config, Credentials(config), stop) is None
    assert [1, 1] == sizes
