"""A real node in a single-member cluster."""

import pytest_asyncio

from bitnexus.node.runtime.node import Node
from tests.node.real_nodes import cluster_folders


@pytest_asyncio.fixture
async def node(tmp_path):
    async with Node(cluster_folders(tmp_path, 1)[0]) as node:
        yield node
