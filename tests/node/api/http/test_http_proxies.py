"""Reverse proxies in front of nodes, configured as in `docs/examples/proxies.md`."""

import asyncio
import json
import ssl
from contextlib import asynccontextmanager

import httpx
import pytest

from tests.node.access_stage import CERTIFICATE, bearer, credentials_in
from tests.node.api_fixture import http_apis, twins
from tests.node.event_consumer import seal
from tests.node.real_nodes import free_ports
from tests.programs import require_program
from tests.support.manual import examples

pytestmark = pytest.mark.asyncio

NAME = "ledger.example"
TRANSACTIONS = "/api/v1/ledger/transactions"
NGINX = """
daemon off;
master_process off;
pid {folder}/pid;
error_log {folder}/error.log;
events {{}}
http {{
    access_log off;
    client_body_temp_path {folder}/1;
    proxy_temp_path {folder}/2;
    fastcgi_temp_path {folder}/3;
    uwsgi_temp_path {folder}/4;
    scgi_temp_path {folder}/5;
    {snippet}
}}
"""
OTHERS = {
    "plain": "location / {{ proxy_pass http://{node}; }}",
    "host": "location / {{ proxy_pass http://{node}; proxy_set_header Host $host; }}",
    "prefix": "location /x/ {{ proxy_pass http://{node}/; }}",
    "upgrade": """location / {{
        proxy_pass http://{node};
        proxy_http_version 1.1;
        proxy_set_header Upgrade $http_upgrade;
        proxy_set_header Connection "upgrade";
    }}""",
}
"""Common configurations that do not follow the documentation."""


def snippet(language, nodes, port):
    """Return the documented configuration with this test's addresses and certificate."""
    (found,) = examples("examples/proxies.md", language)
    for number, node in enumerate(nodes):
        assert f"127.0.0.1:{8001 + number}" in found
        found = found.replace(f"127.0.0.1:{8001 + number}", node)
    found = found.replace("ledger.example.pem", str(CERTIFICATE))
    return found.replace("listen 443", f"listen 127.0.0.1:{port}").replace(
        "bind :443", f"bind 127.0.0.1:{port}"
    )


@asynccontextmanager
async def running(port, *command):
    """Start a proxy, wait until it listens, and stop it at the end."""
    process = await asyncio.create_subprocess_exec(require_program(command[0]), *command[1:])
    try:
        async with asyncio.timeout(30):
            while True:
                assert process.returncode is None
                try:
                    _, writer = await asyncio.open_connection("127.0.0.1", port)
                except ConnectionRefusedError:
                    continue
                writer.close()
                break
        yield
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


def three_nodes(folder):
    """Three nodes on loopback that require a token."""
    return http_apis(*twins(3), credentials=credentials_in(folder))


def command_of(proxy, folder, text):
    file = folder / "proxy.conf"
    if proxy == "nginx":
        file.write_text(NGINX.format(folder=folder, snippet=text))
        return ["nginx", "-c", str(file)]
    file.write_text(text)
    return ["haproxy", "-db", "-f", str(file)]


@pytest.mark.parametrize("proxy", ["nginx", "haproxy"])
async def test_documented_snippets_work(proxy, tmp_path):
    """A submit, an 8 MiB batch and an event stream pass over TLS under a public name."""
    (port,) = free_ports(1)
    tls = ssl.create_default_context(cafile=CERTIFICATE)
    async with three_nodes(tmp_path) as servers:
        text = snippet(proxy, [f"127.0.0.1:{server.port}" for server in servers], port)
        async with (
            running(port, *command_of(proxy, tmp_path, text)),
            httpx.AsyncClient(
                base_url=f"https://localhost:{port}", verify=tls, trust_env=False, timeout=60
            ) as http,
        ):
            http.headers["host"] = NAME
            recorder, reader = bearer("token-to-record"), bearer("token-to-read")
            one = {"user_id": "alice", "kind": "k", "payload": 1}
            answer = await http.post(TRANSACTIONS, json=one, headers=recorder)
            assert 201 == answer.status_code
            batch = json.dumps({"transactions": [one] * 1_000}).encode().ljust(8 << 20)
            headers = {**recorder, "content-type": "application/json"}
            answer = await http.post(TRANSACTIONS, content=batch, headers=headers)
            assert (201, 1_000) == (answer.status_code, len(answer.json()["receipts"]))
            await _follow(http, servers, reader)


async def _follow(http, servers, headers):
    """Check that each event arrives while the stream is still open."""
    path = "/api/v1/ledger/events?transactions=false"
    async with http.stream("GET", path, headers=headers) as response:
        assert (200, "text/event-stream") == (
            response.status_code,
            response.headers["content-type"],
        )
        lines = response.aiter_lines()
        async with asyncio.timeout(10):
            for _ in range(3):
                for server in servers:
                    seal(server._node)
                while not (await anext(lines)).startswith("data: "):
                    pass


@pytest.mark.parametrize("kind", OTHERS)
async def test_common_nginx_configurations_work(kind, tmp_path):
    """They use HTTP/1.0 without keep-alive, various host names, or a needless upgrade header."""
    (port,) = free_ports(1)
    async with three_nodes(tmp_path) as servers:
        location = OTHERS[kind].format(node=f"127.0.0.1:{servers[0].port}")
        text = f"server {{ listen 127.0.0.1:{port}; {location} }}"
        url = f"http://127.0.0.1:{port}{'/x' if kind == 'prefix' else ''}"
        async with (
            running(port, *command_of("nginx", tmp_path, text)),
            httpx.AsyncClient(base_url=url, trust_env=False) as http,
        ):
            http.headers.update({"host": NAME, **bearer("token-to-read")})
            for _ in range(3):
                assert 200 == (await http.get("/api/v1/cluster")).status_code
            await _follow(http, servers, bearer("token-to-read"))
