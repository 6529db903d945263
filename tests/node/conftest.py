"""Shared fixtures: a real PostgreSQL, a chain to copy into it, and longer client timeouts."""

import pytest

from bitnexus.node.client.retrying import HttpNodes
from tests.node.scripted_node import SCRIPTED_URLS
from tests.postgres_fixture import chain, database, postgres

__all__ = ["chain", "database", "postgres"]


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch):
    """Prevent failover on a busy machine, because each fake node is a separate ledger."""
    monkeypatch.setattr("bitnexus.node.client.retrying.SILENCE_S", 60.0)


@pytest.fixture(autouse=True)
def no_cluster_check_of_scripted_nodes(monkeypatch):
    """Skip the cluster check of scripted nodes, because it would race their short timeouts."""
    check = HttpNodes._check_cluster

    async def check_other_nodes(nodes, url, attempt_s):
        if url not in SCRIPTED_URLS:
            await check(nodes, url, attempt_s)

    monkeypatch.setattr(HttpNodes, "_check_cluster", check_other_nodes)
