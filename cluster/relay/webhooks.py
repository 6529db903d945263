"""Signs and posts webhooks as specified by Standard Webhooks (https://www.standardwebhooks.com)."""

import asyncio
import base64
import hmac
import random
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Final, NamedTuple

import httpx
import msgspec

from bitnexus.cluster.relay.endpoint import Endpoint, NoResponseError, ResponseHead
from bitnexus.node import VERSION

FIRST_DELAY_S: Final = 0.5
MAX_DELAY_S: Final = 60.0
"""Far below the specification's example schedule, because one failure delays all later events."""
MAX_RETRY_AFTER_S: Final = 3_600.0

_SECRET_PREFIX: Final = "whsec_"  # noqa: S105 - only the prefix
_SECRET_BYTES: Final = range(24, 65)
_PORTS: Final = range(1, 1 << 16)
_SHORT_FIELDS: Final = frozenset(
    {"id", "kind", "status", "position", "account", "original", "reference", "reason", "through"}
)
"""The fields of `data` in the short form. The ledger limits each of them to 256 bytes or less."""
_FIELDS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_POSTINGS: Final = msgspec.json.Decoder(list[dict[str, msgspec.Raw]])
_NULL: Final = msgspec.Raw(b"null")


class Webhook(NamedTuple):
    """One message. Its id is the same in every attempt."""

    id: str
    body: bytes

    def shortened(self) -> Webhook:
        """Return the short form, which identifies the operation and is marked as `truncated`."""
        payload = _FIELDS.decode(self.body)
        data = _FIELDS.decode(payload["data"])
        kept = {name: value for name, value in data.items() if name in _SHORT_FIELDS}
        return Webhook(self.id, msgspec.json.encode({**payload, "data": kept, "truncated": True}))

    def limited_to(self, prefix: str) -> Webhook:
        """Return the webhook with null for each balance of an account outside `prefix`."""
        payload = _FIELDS.decode(self.body)
        data = _FIELDS.decode(payload["data"])
        for name in ("postings", "released"):
            if name in data:
                postings = [_blanked(posting, prefix) for posting in _POSTINGS.decode(data[name])]
                data[name] = msgspec.Raw(msgspec.json.encode(postings))
        return Webhook(self.id, msgspec.json.encode({**payload, "data": _blanked(data, prefix)}))


def _blanked(fields: dict[str, msgspec.Raw], prefix: str) -> dict[str, msgspec.Raw]:
    """Blank the amounts of a posting or a decline if its `account` is outside `prefix`."""
    account = msgspec.json.decode(fields.get("account", _NULL))
    if account is None or account.startswith(prefix):
        return fields
    return fields | dict.fromkeys(fields.keys() & {"balance", "held", "available"}, _NULL)


class ReceiverGoneError(Exception):
    """The receiver responded with 410 Gone, which asks the sender to stop."""


def parse_secrets(text: str) -> list[bytes]:
    """Decode secrets that are separated by white space. Raises ValueError, without their text."""
    secrets = []
    for word in text.split() or [""]:
        secret = b""
        with suppress(ValueError):
            encoded = word.removeprefix(_SECRET_PREFIX).rstrip("=")
            secret = base64.b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
        if not word.startswith(_SECRET_PREFIX) or len(secret) not in _SECRET_BYTES:
            raise ValueError(f"must be {_SECRET_PREFIX} followed by 24 to 64 bytes in base64")
        secrets.append(secret)
    return secrets


def parse_url(text: str, example: str = "https://shop.example/webhooks") -> httpx.URL:
    """Parse an HTTP URL. Raises ValueError, without the URL, which may contain a password."""
    with suppress(httpx.InvalidURL, UnicodeError):
        url = httpx.URL(text)
        if (
            url.scheme in {"http", "https"}
            and url.host
            and (url.port is None or url.port in _PORTS)
        ):
            return url
    raise ValueError(f"must be an http or https URL, such as {example}")


def signed_headers(webhook: Webhook, secrets: Sequence[bytes], timestamp_s: int) -> dict[str, str]:
    """Return the headers of one attempt, with one signature for each secret."""
    content = f"{webhook.id}.{timestamp_s}.".encode() + webhook.body
    digests = (base64.b64encode(hmac.digest(secret, content, "sha256")) for secret in secrets)
    return {
        "content-type": "application/json",
        "user-agent": f"bitnexus/{VERSION}",
        "webhook-id": webhook.id,
        "webhook-timestamp": str(timestamp_s),
        "webhook-signature": " ".join(f"v1,{digest.decode()}" for digest in digests),
    }


class WebhookSender:
    """Posts webhooks to one URL. The status of a response alone decides the outcome."""

    def __init__(
        self,
        url: httpx.URL,
        secrets: Sequence[bytes],
        warn: Callable[[str], None],
        proxy: httpx.URL | None = None,
    ) -> None:
        """`warn` receives one line for each failed attempt."""
        self.sleep = asyncio.sleep
        self._endpoint = Endpoint(url, proxy)
        self._secrets = secrets
        self._warn = warn

    async def aclose(self) -> None:
        """Close the connection."""
        self._endpoint.close()

    async def deliver(self, webhook: Webhook) -> None:
        """Post a webhook until the receiver responds with 2xx. Raises ReceiverGoneError."""
        backoff_s = FIRST_DELAY_S
        while True:
            delay_s = backoff_s * random.uniform(0.75, 1)
            try:
                response = await self._post(webhook)
                if response.status == httpx.codes.REQUEST_ENTITY_TOO_LARGE:
                    size = f"{len(webhook.body):,} bytes"
                    self._warn(f"{webhook.id} ({size}) got status 413; sending its short form")
                    response = await self._post(webhook.shortened())
            except NoResponseError as error:
                failure = str(error)
            else:
                if httpx.codes.is_success(response.status):
                    return
                if response.status == httpx.codes.GONE:
                    raise ReceiverGoneError(f"the receiver responded to {webhook.id} with 410 Gone")
                failure = f"status {response.status}"
                if httpx.codes.is_redirect(response.status) and "location" in response.headers:
                    failure += " (the relay follows no redirects, so give it the final URL)"
                delay_s = max(delay_s, _retry_after_s(response.headers.get("retry-after", "")))
            self._warn(f"{webhook.id} was not delivered: {failure}; retrying in {delay_s:.1f} s")
            await self.sleep(delay_s)
            backoff_s = min(2 * backoff_s, MAX_DELAY_S)

    async def _post(self, webhook: Webhook) -> ResponseHead:
        headers = signed_headers(webhook, self._secrets, int(time.time()))
        return await self._endpoint.post(headers, webhook.body)


def _retry_after_s(header: str) -> float:
    """Return the delay in a Retry-After header (RFC 9110 §10.2.3), or 0 if it is invalid."""
    try:
        if header.isdigit():
            return min(int(header), MAX_RETRY_AFTER_S)
        date = parsedate_to_datetime(header)
        date = date.replace(tzinfo=date.tzinfo or UTC)  # the asctime form has no time zone
        return min(date.timestamp() - time.time(), MAX_RETRY_AFTER_S)
    except ValueError, OverflowError:
        return 0
