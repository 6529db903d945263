"""The fixtures of tests that run nodes in their own process. Only a `conftest.py` imports them.

They patch the client, so they must not apply to the failover tests of real clusters.
"""

from unittest import mock

import pytest

from bitnexus.node.client.transport.http_transport import HttpTransport
from bitnexus.node.system.aio import child_process
from tests.node.fork_server import forking_children
from tests.node.scripted_node import SCRIPTED_URLS


@pytest.fixture(scope="session")
def fork_server():
    with forking_children() as spawn:
        yield spawn


@pytest.fixture(autouse=True, scope="module")
def forked_children(fork_server):
    """End the patch with each file, because the process may run other directories afterwards."""
    with mock.patch.object(child_process, "spawn", fork_server):
        yield


@pytest.fixture(autouse=True)
def long_timeout(monkeypatch):
    """Prevent failover on a busy machine, because each fake node is a separate ledger."""
    monkeypatch.setattr("bitnexus.node.client.policy.failover.SILENCE_S", 60.0)


@pytest.fixture(autouse=True)
def no_cluster_check_of_scripted_nodes(monkeypatch):
    """Send no status request to a scripted node, because it would take a step of the script."""
    check = HttpTransport._check_cluster

    async def check_other_nodes(http, attempt):
        if attempt.url not in SCRIPTED_URLS:
            await check(http, attempt)

    monkeypatch.setattr(HttpTransport, "_check_cluster", check_other_nodes)
