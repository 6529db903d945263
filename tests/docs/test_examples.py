"""Runs the JavaScript and TypeScript clients in docs/examples.

NODE_PATH must name a directory with the npm packages that .ci/run installs. Without them, the tests
are skipped, or fail in CI.
"""

import asyncio
import os
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.node.books_stage import served_books
from tests.node.port_stage import port_stage
from tests.programs import report_missing, require_program
from tests.stream_server import stream_server

EXAMPLES = Path(__file__).resolve().parents[2] / "docs" / "examples"
NULL_FLOOR = """
// @ts-expect-error
const opening: components["schemas"]["NewAccount"] = { account: "a", currency, floor: null };
// @ts-expect-error
const change: components["schemas"]["AccountChange"] = { floor: null };
"""
BROKEN_RESPONSES = (
    b"",
    b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n",
    b"HTTP/1.1 201 Created\r\ncontent-length: 100\r\n\r\n{",
)


async def broken_node(stack, response):
    async def respond(reader, writer):
        await reader.readuntil(b"}")
        writer.write(response)
        writer.close()

    server = await stack.enter_async_context(stream_server(respond))
    return f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


def require_packages(*names):
    """Return the directory in NODE_PATH that has these npm packages."""
    require_program("node")
    for directory in map(Path, os.environ.get("NODE_PATH", "").split(os.pathsep)):
        if all((directory / name / "package.json").exists() for name in names):
            return directory.resolve()
    return report_missing(f"{' and '.join(names)} (npm, in NODE_PATH)")


async def run_node(*arguments, **options):
    process = await asyncio.create_subprocess_exec(
        "node", *arguments, stdout=asyncio.subprocess.PIPE, **options
    )
    output = (await process.communicate())[0].decode()
    assert 0 == process.returncode, output
    return output.splitlines()


@pytest.mark.asyncio
async def test_client_records_and_looks_up():
    require_packages("zeromq", "@msgpack/msgpack")
    async with port_stage() as stage:
        arguments = (stage.port.url, "alice", "deposit", '{"b": 1, "a": 2}')
        recorded, looked_up = await run_node(EXAMPLES / "client.js", *arguments)
        assert recorded == looked_up
        assert recorded.endswith(f"block 1 position 0 {stage.node.blocks[1].hash.hex()}")


@pytest.mark.asyncio
async def test_typescript_client_compiles_and_runs(tmp_path):
    modules = require_packages("openapi-fetch", "openapi-typescript", "typescript", "@types/node")
    (tmp_path / "node_modules").symlink_to(modules)  # ES modules ignore NODE_PATH
    (tmp_path / "client.mts").write_text((EXAMPLES / "client.mts").read_text() + NULL_FLOOR)
    async with served_books(tmp_path) as books, AsyncExitStack() as stack:
        broken = [await broken_node(stack, response) for response in BROKEN_RESPONSES]
        url = str(books.http.base_url.join("/"))
        (tmp_path / "openapi.json").write_text((await books.get(f"{url}openapi.json")).text)
        for tool, arguments in (
            ("openapi-typescript", "openapi.json --output ledger.d.mts"),
            ("tsc", "--strict --module nodenext --skipLibCheck client.mts"),
        ):
            await run_node(modules / ".bin" / tool, *arguments.split(), cwd=tmp_path)
        environment = os.environ | {"BITNEXUS_TOKEN": books.tokens["admin"]}
        assert [
            "order-1: posted, posted",
            "payout-1: insufficient_funds",
            "order-2: insufficient_funds",
            "ada: 75.00 EUR, floor 0.00",
            "bank: -99.25 EUR, floor none",
            "shop: 24.25 EUR, floor 0.00",
        ] == await run_node("client.mjs", *broken, url, cwd=tmp_path, env=environment)
