"""The source of a request: its token or else its address, and the role of trusted proxies."""

import asyncio

import pytest

from bitnexus.node.api.http.sources import SourceResolver
from bitnexus.node.config import ConfigError, NodeConfig
from tests.node.access_stage import bearer, credentials_in
from tests.node.fake_ledger import FakeNode
from tests.support.http_servers import http_api

PROXY = "10.0.0.7"
CLIENT = "203.0.113.5"


def source(host, *forwarded, proxies=(PROXY, "10.1.0.0/16", "fd00::/64")):
    fields = [value.encode("latin-1") for value in forwarded]
    return SourceResolver(proxies).source(host, b",".join(fields))


def test_forwarded_header_is_ignored_without_trusted_proxies():
    assert PROXY == source(PROXY, CLIENT, proxies=())


def test_forwarded_header_from_an_untrusted_client_is_ignored():
    assert "198.51.100.1" == source("198.51.100.1", CLIENT)


@pytest.mark.parametrize(
    "forwarded",
    [
        [CLIENT],
        [f"198.51.100.9, {CLIENT}"],  # the client forged the first address
        [f"{PROXY}, {CLIENT}, 10.1.2.3"],  # two chained proxies, and a forged proxy address
        ["198.51.100.9", CLIENT],
        [f"{CLIENT}, 10.1.2.3", PROXY],
        [f"nonsense, {CLIENT}"],
        [f"{CLIENT}:51234"],
        [f"::ffff:{CLIENT}"],
        [f" {CLIENT}\t"],
        [", ".join(["198.51.100.9"] * 5_000 + [CLIENT])],
    ],
)
def test_the_last_address_that_is_no_proxy_is_the_client(forwarded):
    assert CLIENT == source(PROXY, *forwarded)
    assert CLIENT == source(f"::ffff:{PROXY}", *forwarded)


@pytest.mark.parametrize(
    "forwarded",
    [[], [""], ["unknown"], [f"{CLIENT}, "], [f"{CLIENT}, unknown"], ["1.2.3"], ["\xff"], ["[::1"]],
)
def test_proxy_is_the_source_if_it_forwards_no_address(forwarded):
    assert PROXY == source(PROXY, *forwarded)


def test_an_ipv6_network_is_one_source_behind_a_proxy_too():
    assert source("2001:db8::1") == source(PROXY, "2001:db8::2") == source(PROXY, "[2001:db8::3]:9")
    assert source("2001:db8::1") != source(PROXY, "2001:db8:0:1::2")


def test_farthest_proxy_is_the_source_if_all_addresses_are_proxies():
    assert "10.1.2.3" == source(PROXY, "10.1.2.3")


def test_token_is_one_source_from_any_address():
    sources = SourceResolver([PROXY])
    found = {sources.source(host, client="billing") for host in (PROXY, CLIENT)}
    assert {"client billing"} == found


@pytest.mark.parametrize("text", ["", "proxy.example", "10.0.0.7/8", "10.0.0.0/33", "*"])
def test_invalid_address_or_network_is_refused(tmp_path, text):
    with pytest.raises(ConfigError, match="trusted_proxies"):
        NodeConfig(data_dir=tmp_path, name="n", http_port=0, trusted_proxies=(text,))


async def seen_sources(server, *requests):
    """Record the source that the server assigns to each request."""
    seen = []
    run = server.service.api.fair.run

    def note(source, *work, **guess):
        seen.append(source)
        run(source, *work, **guess)

    server.service.api.fair.run = note
    reader, writer = await asyncio.open_connection(server.host, server.port)
    for fields in requests:
        lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        writer.write(f"GET /livez HTTP/1.1\r\nHost: localhost\r\n{lines}\r\n".encode())
        await reader.readuntil(b"}")
    writer.close()
    await writer.wait_closed()
    return seen


@pytest.mark.asyncio
async def test_server_distinguishes_its_clients(tmp_path):
    async with http_api(
        FakeNode(), credentials=credentials_in(tmp_path), trusted_proxies=["127.0.0.1"]
    ) as server:
        seen = await seen_sources(
            server,
            {},
            {"X-Forwarded-For": f"spoofed, {CLIENT}"},
            {"X-Forwarded-For": CLIENT} | bearer("token-to-read"),
            {"X-Forwarded-For": CLIENT} | bearer("token-to-guess"),
        )
    assert ["127.0.0.1", CLIENT, "client token-to-read", CLIENT] == seen


@pytest.mark.asyncio
async def test_token_names_no_source_without_authentication():
    async with http_api(FakeNode()) as server:
        seen = await seen_sources(server, bearer("anything"), {"X-Forwarded-For": CLIENT})
    assert ["127.0.0.1"] * 2 == seen
