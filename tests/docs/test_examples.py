"""Runs the client in docs/examples if Node.js and its packages are installed."""

import asyncio
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.node.port_stage import DEADLINE_S, port_stage

EXAMPLES = Path(__file__).resolve().parents[2] / "docs" / "examples"
NODE = shutil.which("node")
PACKAGES = "require('zeromq'); require('@msgpack/msgpack')"


def has_packages():
    found = subprocess.run([NODE, "-e", PACKAGES], capture_output=True, check=False)
    return found.returncode == 0


@pytest.mark.skipif(NODE is None, reason="there is no node (Node.js) on PATH")
@pytest.mark.asyncio
async def test_client_records_and_looks_up():
    if not has_packages():
        pytest.skip("no zeromq and @msgpack/msgpack for Node.js: install them and set NODE_PATH")
    async with port_stage() as stage:
        client = await asyncio.create_subprocess_exec(
            str(NODE),
            str(EXAMPLES / "client.js"),
            *(stage.port.url, "alice", "deposit", '{"b": 1, "a": 2}'),
            stdout=asyncio.subprocess.PIPE,
        )
        output, _ = await asyncio.wait_for(client.communicate(), DEADLINE_S)
        recorded, looked_up = output.decode().splitlines()
        assert recorded == looked_up
        assert recorded.endswith(f"block 1 position 0 {stage.node.blocks[1].hash.hex()}")
