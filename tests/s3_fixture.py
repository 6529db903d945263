"""A real S3 server (SeaweedFS) on loopback, behind a proxy that records and disturbs requests."""

import http.client
import json
import os
import secrets
import subprocess
import threading
import time
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from bitnexus.cluster.local.child import launcher
from tests.node.real_nodes import free_ports
from tests.programs import require_program

KEY, SECRET = "test-key", "test-secret"
BUCKET = "backups"
START_S = 120
_PORTS = [
    f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")
]


@pytest.fixture(scope="session")
def s3_port(tmp_path_factory):
    """Start the server with one bucket, and return its port. Writes wait for its first 15 s."""
    weed = require_program("weed")
    base = tmp_path_factory.mktemp("s3")
    credentials = [{"accessKey": KEY, "secretKey": SECRET}]
    identities = [
        {"name": "test", "credentials": credentials, "actions": ["Admin"]},
        {"name": "anonymous", "actions": ["Admin"]},  # creates the bucket without a signature
    ]
    (base / "s3.json").write_text(json.dumps({"identities": identities}))
    ports = free_ports(len(_PORTS))
    command = [
        *(*launcher(), weed, "server", "-s3", f"-dir={base}", "-s3.config=s3.json"),
        *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-master.peers=none"),
        *("-s3.port.iceberg=0", "-master.volumeSizeLimitMB=64", "-volume.max=100"),
        *(
            "-volume.minFreeSpace=0",
            "-s3.localSocket=s3.sock",
            "-filer.localSocket=filer.sock",
        ),
        *(f"-{name}={port}" for name, port in zip(_PORTS, ports, strict=True)),
    ]
    with (
        (base / "log").open("wb") as log,
        subprocess.Popen(command, cwd=base, env={}, stdout=log, stderr=log) as server,
    ):
        try:
            deadline_s = time.monotonic() + START_S
            while not _accepts_writes(ports[0]):
                assert server.poll() is None, (base / "log").read_text()
                assert time.monotonic() < deadline_s, (base / "log").read_text()
                time.sleep(0.1)
            yield ports[0]
        finally:
            server.kill()
            for name, port in zip(_PORTS, ports, strict=True):  # the server has no option for these
                part = name.partition(".")[0]
                Path(f"/tmp/seaweedfs-{part}-grpc-{port}.sock").unlink(missing_ok=True)  # noqa: S108 - the server's fixed path


def _accepts_writes(port):
    with suppress(OSError):
        forward(port, "PUT", f"/{BUCKET}")
        return forward(port, "PUT", f"/{BUCKET}/ready", b"ready")[0] == 200
    return False


def forward(port, method, path, body=b"", headers=None):
    """Send one request to the server, and return its status, headers and body."""
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=START_S)) as connection:
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.getheaders(), response.read()


def s3_error(status, code):
    """Return an S3 error response."""
    return status, [], f"<Error><Code>{code}</Code><Message>injected</Message></Error>".encode()


class _Handler(BaseHTTPRequestHandler):
    def handle_request(self):
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.command, self.path))
        if (response := self.server.respond(self)) is None:
            return  # the connection closes without a response
        status, headers, body = response
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in {"content-length", "transfer-encoding", "connection"}:
                self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_HEAD = do_POST = do_DELETE = handle_request  # noqa: N815 - http.server's names

    def forward(self):
        """Return the real server's response. The Host header stays, because it is signed."""
        return forward(self.server.upstream, self.command, self.path, self.body, dict(self.headers))

    def forward_unsigned(self, *, query="", without=()):
        """Forward a changed request, which the client's signature no longer covers."""
        headers = {
            name: value
            for name, value in self.headers.items()
            if name.lower() not in {"authorization", *without} and "x-amz" not in name.lower()
        }
        return forward(self.server.upstream, self.command, self.path + query, self.body, headers)


class S3Proxy(ThreadingHTTPServer):
    """Passes each request to `respond`, which a test may replace."""

    request_queue_size = 64

    def __init__(self, upstream):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.upstream = upstream
        self.requests = []
        self.respond = _Handler.forward
        self.location = f"s3://{BUCKET}/{secrets.token_hex(4)}/ledger"


@pytest.fixture
def s3(s3_port, monkeypatch):
    """A proxy with a new repository location. The environment names only it and dummy keys."""
    for name in list(os.environ):
        if name.upper().startswith("AWS_") or name.upper().endswith("_PROXY"):
            monkeypatch.delenv(name)
    with S3Proxy(s3_port) as proxy:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{proxy.server_port}")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
        thread = threading.Thread(target=proxy.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
            thread.join()


def delete(s3, name):
    path = f"{s3.location.removeprefix('s3:/')}/{name}"
    assert 204 == forward(s3.upstream, "DELETE", path)[0]
