"""A client port in front of an in-memory node."""

import pytest_asyncio

from tests.node.port_stage import port_stage


@pytest_asyncio.fixture
async def stage():
    """A client port that admits every key."""
    async with port_stage() as stage:
        yield stage
