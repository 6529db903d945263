"""The configured witnesses of a node, and the HTTP request that submits a head to a witness."""

import asyncio
import re
import ssl
from dataclasses import dataclass
from typing import Final
from urllib.parse import SplitResult, urlsplit

lazy import httptools

from bitnexus.node import VERSION
from bitnexus.node.config import NODE_FILE, ConfigError, NodeConfig
from bitnexus.node.proofs.cosignatures import MAX_WITNESSES, VerifierKey, parse_vkey
from bitnexus.node.proofs.witness.protocol import ADD_CHECKPOINT
from bitnexus.node.protocol.input.signing import FileSigner
from bitnexus.node.protocol.outgoing import public_context
lazy from bitnexus.node.proofs.witness.messages import Message

TIMEOUT_S: Final = 10.0
_URL: Final = re.compile(r"https?://([\w.-]+|\[[0-9a-f:]+\])(:[0-9]+)?(/[\w.~%+:=/-]*)?", re.ASCII)


class WitnessError(Exception):
    """A witness returned no cosignature. `is_refusal` is True if a retry is unlikely to help."""

    def __init__(self, detail: str, *, is_refusal: bool = False) -> None:
        super().__init__(detail)
        self.is_refusal = is_refusal


@dataclass(frozen=True, slots=True)
class WitnessClient:
    """The key and the address of one witness."""

    key: VerifierKey
    url: SplitResult
    port: int
    tls: ssl.SSLContext | None

    async def add_checkpoint(self, body: bytes) -> tuple[int, str]:
        """Send a request, and return the response's status and text. Raises WitnessError."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await self._post(body)
        except TimeoutError:
            raise WitnessError(f"no response within {TIMEOUT_S:g} s") from None
        except (OSError, ValueError) as error:
            raise WitnessError(f"the request to {self.url.geturl()} failed: {error}") from error

    async def _post(self, body: bytes) -> tuple[int, str]:
        head = (
            f"POST {self.url.path}{ADD_CHECKPOINT} HTTP/1.1\r\nhost: {self.url.netloc}\r\n"
            f"user-agent: bitnexus/{VERSION}\r\ncontent-length: {len(body)}\r\n"
            "connection: close\r\n\r\n"
        )
        reader, writer = await asyncio.open_connection(self.url.hostname, self.port, ssl=self.tls)
        response = Message()
        parser = httptools.HttpResponseParser(response)
        try:
            if not writer.is_closing():  # uvloop raises RuntimeError after a reset
                writer.write(head.encode() + body)
            await response.read(reader, parser)
        finally:
            writer.transport.abort()
        if not response.is_complete and (response.has_length or not response.body):
            raise ValueError("the connection closed before the response was complete")
        return parser.get_status_code(), response.body.decode(errors="replace")


def witnesses_of(config: NodeConfig) -> list[WitnessClient]:
    """Parse the `witnesses` setting. Raises ConfigError."""
    try:
        clients = [_parse(entry) for entry in config.witnesses]
        if not len(clients) == len({one.key.public_key for one in clients}) <= MAX_WITNESSES:
            raise ValueError(f"must list at most {MAX_WITNESSES} witnesses, each key only once")  # noqa: TRY301 - converted below
    except ValueError as error:
        file = config.data_dir / NODE_FILE
        raise ConfigError(file=file, key="witnesses", detail=str(error)) from error
    return clients


def shared_signer(config: NodeConfig) -> FileSigner | None:
    """Load the `witness_key_file`, if it is set. Raises ConfigError."""
    try:
        return None if config.witness_key_file is None else FileSigner(config.witness_key_file)
    except (OSError, ValueError) as error:
        file = config.data_dir / NODE_FILE
        raise ConfigError(file=file, key="witness_key_file", detail=str(error)) from error


def _parse(entry: str) -> WitnessClient:
    vkey, _, address = entry.partition(" ")
    if not _URL.fullmatch(address):
        # The entry is not shown, because a URL may contain a password.
        raise ValueError(
            'each entry must be "VKEY URL", with an http or https URL that has no user or query'
        )
    try:
        key = parse_vkey(vkey)
    except ValueError as error:
        raise ValueError(f"{vkey!r} {error}") from None
    url = urlsplit(address.rstrip("/"))
    if url.scheme == "https":
        return WitnessClient(key, url, url.port or 443, public_context())
    return WitnessClient(key, url, url.port or 80, None)
