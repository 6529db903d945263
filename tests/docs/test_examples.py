"""Runs the JavaScript client in docs/examples.

NODE_PATH must name a directory with the npm packages that .ci/run installs. Without them, the test
is skipped, or fails in CI.
"""

import asyncio

import pytest

from tests.house_rules import ROOT
from tests.node.port_stage import port_stage
from tests.programs import require_npm_packages

EXAMPLES = ROOT / "docs" / "examples"


async def run_node(*arguments, **options):
    process = await asyncio.create_subprocess_exec(
        "node", *arguments, stdout=asyncio.subprocess.PIPE, **options
    )
    output = (await process.communicate())[0].decode()
    assert 0 == process.returncode, output
    return output.splitlines()


@pytest.mark.asyncio
async def test_client_records_and_looks_up():
    require_npm_packages("zeromq", "@msgpack/msgpack")
    async with port_stage() as stage:
        arguments = (stage.port.url, "alice", "deposit", '{"b": 1, "a": 2}')
        recorded, looked_up = await run_node(EXAMPLES / "client.js", *arguments)
        assert recorded == looked_up
        assert recorded.endswith(f"block 1 position 0 {stage.node.blocks[1].hash.hex()}")
