"""Members that communicate over real sockets and are closed after the test."""

import pytest_asyncio

from tests.node.transport_members import Members


@pytest_asyncio.fixture
async def members():
    async with Members() as opened:
        yield opened
