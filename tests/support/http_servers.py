"""Serves the HTTP API of real or fake nodes on loopback, and connects httpx to it."""

import ssl
from contextlib import asynccontextmanager

import httpx

from bitnexus.node.api.http.server import HttpServer


@asynccontextmanager
async def http_api(node, port=0, **options):
    """Yield a running `HttpServer` with these options."""
    server = HttpServer(node, "127.0.0.1", port, **options)
    await server.start()
    try:
        yield server
    finally:
        await server.stop()


def http_client(url="", *, timeout=90, **options):
    """Return a client for plain HTTP. It trusts no certificates, because they are slow to load."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    return httpx.AsyncClient(base_url=url, trust_env=False, verify=tls, timeout=timeout, **options)
