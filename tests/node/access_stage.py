"""The HTTP API of a node that requires tokens, with or without TLS."""

from contextlib import asynccontextmanager
from pathlib import Path

from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.config import NodeConfig
from bitnexus.node.keys.access import access_entry
from bitnexus.node.protocol.rights import Right
from tests.node.fake_ledger import FakeNode
from tests.support.http_servers import http_api

TLS = Path(__file__).parent / "tls"
"""Test certificates for localhost, each in one file with its key. They are not secret."""
CERTIFICATE = TLS / "localhost.pem"
RIGHTS = {f"token-to-{right}": frozenset({right}) for right in Right}
"""One token for each right."""


def write_clients(file, rights=RIGHTS):
    """Write an access file in which each client's name is also its token."""
    file.write_text("".join(access_entry(token, token, right) for token, right in rights.items()))


def bearer(token):
    """Return the header that sends a bearer token."""
    return {"authorization": f"Bearer {token}"}


def credentials_in(folder, certificate=None):
    """Return credentials that authenticate the clients in RIGHTS."""
    write_clients(folder / "access.toml")
    config = NodeConfig(
        data_dir=folder,
        name="node1",
        http_port=0,
        access_file=Path("access.toml"),
        tls_certificate=certificate,
    )
    return Credentials(config)


@asynccontextmanager
async def guarded(folder, certificate=None):
    """Serve the API of an in-memory node to the clients in RIGHTS."""
    credentials = credentials_in(folder, certificate)
    async with http_api(FakeNode(), credentials=credentials) as server:
        yield server, credentials
