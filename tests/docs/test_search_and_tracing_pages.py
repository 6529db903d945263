"""Runs the manual's examples of searches, of tracing and of OpenTelemetry."""

import asyncio
import json
import logging
import os
import re
import subprocess
import sys

import pytest
import pytest_asyncio

from bitnexus import Node
from tests.node.real_nodes import cluster_folders
from tests.programs import require_program
from tests.support.http_servers import http_api
from tests.support.manual import examples, examples_in, section_of, text_of

FILTERS, _SQL = text_of("develop/search.md").split("\n## Search the whole ledger with SQL\n")
TRACING = section_of("operate/troubleshooting.md", "Tracing a request")

pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def served(tmp_path_factory):
    (config,) = cluster_folders(tmp_path_factory.mktemp("node"), 1)
    async with Node(config) as node, http_api(node) as server:
        await node.switch_format(3, timeout_s=60)
        yield node, server.url


async def run(url, *command):
    env = {"PATH": os.environ["PATH"], "NODE": url, "BITNEXUS_NODES": url}
    return await asyncio.to_thread(subprocess.check_output, command, env=env, text=True)


async def test_the_python_searches_print_their_comments():
    program = "".join(examples_in(FILTERS, "python"))
    printed = await run("", sys.executable, "-c", program)
    assert re.findall(r"print\(.*  # (.*)", program) == printed.splitlines()


async def test_the_curl_examples(served):
    require_program("curl")
    node, url = served
    for name in ("bank", "shop"):
        await node.open_account(name, currency="EUR", floor=None)
    for invoice in (1042, 1043):
        metadata = {"invoice": invoice}
        await node.transfer("bank", "shop", "1", "EUR", memo="Red shoes", metadata=metadata)
    page = json.loads(await run(url, "sh", "-c", *examples_in(FILTERS, "sh")))
    assert [{"invoice": 1042}] == [one["metadata"] for one in page["transfers"]]
    printed = await run(url, "sh", "-c", *examples_in(TRACING, "sh"))
    assert examples_in(TRACING, "text")[0] == printed


async def test_the_traced_call_is_in_the_audit_log(served, caplog):
    caplog.set_level(logging.INFO, "bitnexus.audit")
    printed = await run(
        served[1], sys.executable, "-c", *examples("examples/opentelemetry.md", "python")
    )
    call, parent = json.loads("[" + printed.replace("}\n{", "},{") + "]")
    assert ("bitnexus open_account", "SpanKind.CLIENT") == (call["name"], call["kind"])
    assert parent["context"]["span_id"] == call["parent_id"]
    trace_id = parent["context"]["trace_id"].removeprefix("0x")
    ids = f"request_id={call['attributes']['bitnexus.request_id']} trace_id={trace_id}"
    assert 2 == caplog.text.count(ids)
