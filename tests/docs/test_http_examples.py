"""Sends the example requests of the manual to a node, and compares the responses."""

import json
import re

import pytest

from bitnexus.node.api.route_notes import ROUTE_NOTES
from bitnexus.node.api.routes import ROUTES
from bitnexus.node.protocol.token_types import TOKENS_PATH
from bitnexus.node.runtime.node import Node
from tests.node.access_stage import bearer
from tests.node.real_nodes import cluster_folders
from tests.node.token_stage import token_cluster
from tests.support.http_servers import http_api, http_client
from tests.support.manual import examples


def examples_of(name):
    """Return the method, target, request body, status and response body of each example."""
    pattern = re.compile(r"(?s)(\w+) (\S+)\n(.*?)\n(\d{3}) [\w -]+\n(.*)")
    return [pattern.match(one).groups() for one in examples(name, "http")]


EXAMPLES = examples_of("examples/requests.md")
ACCOUNTS = re.compile(
    "/api/v1/ledger/(accounts|activity|groups|operations|period-locks|transfers|trial-balance"
    "|account-tree|proofs/.*/decision)"
)
TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z")
VARYING = re.compile(r"[0-9a-f]{4}…|[0-9a-f]{8}-…")
"""A shortened hash or id."""


def pattern_of(shown):
    """Return a regular expression for text in which … stands for anything."""
    return ".*".join(map(re.escape, VARYING.sub("…", TIME.sub("…", shown)).split("…")))


def reduced_to(shown, actual):
    """Return the actual JSON with the omissions and abbreviations of the example."""
    if isinstance(shown, dict) and isinstance(actual, dict):
        return {key: reduced_to(shown[key], actual[key]) for key in shown if key in actual}
    if isinstance(shown, list) and isinstance(actual, list) and len(shown) == len(actual):
        return list(map(reduced_to, shown, actual))
    if isinstance(shown, str) and isinstance(actual, str):
        return shown if re.fullmatch(pattern_of(shown), actual, re.DOTALL) else actual
    return actual


async def contains(response, shown):
    """Read a text response, which may be endless, until it contains the example."""
    text = ""
    async for chunk in response.aiter_text():
        text += chunk
        if re.search(pattern_of(shown.strip()), text):
            return True
        if re.search("(?m)^:", text):  # an event stream sends a comment once it is idle
            break
    return False


@pytest.mark.parametrize(
    "route", [one for one in ROUTES if one.path != "/web/{name}"], ids=lambda one: one.operation_id
)
def test_route_has_an_example(route):
    pattern = re.sub(r"\{\w+\}", "[^/]+", route.path) + r"(\?.*)?"
    targets = [target for method, target, *_ in EXAMPLES if method == route.method]
    assert any(re.fullmatch(pattern, target) for target in targets)


async def check_example(http, method, target, body, status, shown):
    headers = {"content-type": "application/json"} if body else {}
    async with http.stream(method, target, content=body, headers=headers) as response:
        assert int(status) == response.status_code, target
        if shown.startswith("{"):
            expected = json.loads(shown)
            assert expected == reduced_to(expected, json.loads(await response.aread())), target
        else:
            assert await contains(response, shown), target


@pytest.mark.asyncio
async def test_examples_show_the_actual_responses(stage):
    for example in EXAMPLES:
        stage.node.leader = stage.node.name  # as if the client had followed the redirect
        if not ACCOUNTS.match(example[1]) and not example[1].startswith(TOKENS_PATH):
            await check_example(stage.http, *example)


@pytest.mark.asyncio
async def test_token_examples_show_the_responses_of_a_real_node(tmp_path):
    async with token_cluster(tmp_path, 1) as cluster:
        cluster.http.base_url = cluster.servers[0].url
        cluster.http.headers = bearer(cluster.secrets["admin"])
        for example in (one for one in EXAMPLES if one[1].startswith(TOKENS_PATH)):
            await check_example(cluster.http, *example)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "examples",
    [
        examples_of("develop/http.md") + examples_of("develop/events.md"),
        [one for one in EXAMPLES if ACCOUNTS.match(one[1])],
    ],
    ids=["conventions", "routes"],
)
async def test_account_examples_show_the_responses_of_a_real_node(tmp_path, examples):
    async with (
        Node(*cluster_folders(tmp_path, 1, initial_chain_format=3)) as node,
        http_api(node) as server,
        http_client(server.url) as http,
    ):
        for example in examples:
            await check_example(http, *example)


def test_every_route_note_belongs_to_a_route():
    assert set() == ROUTE_NOTES.keys() - {route.operation_id for route in ROUTES}
