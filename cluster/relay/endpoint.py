"""Posts a request to the receiver, directly or through a proxy, and returns the response's head.

This module uses httpx's blocking transport. httpx's clients parse cookies and `Location`, which can
raise. An asyncio socket discards a 413 if the receiver closes the connection during the upload.
"""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import Future
from contextlib import closing, suppress
from typing import Final

import httpx

REQUEST_TIMEOUT_S: Final = 30.0
_MAX_TIMEOUT_S: Final = 240.0
_BODY_TIMEOUT_S: Final = 0.2
_MAX_BODY_BYTES: Final = 64 << 10


class NoResponseError(Exception):
    """A request received no valid HTTP response. The message contains no URL."""


class Endpoint:
    """A receiver's URL and the connection to it. Either URL may contain a user and a password."""

    def __init__(self, url: httpx.URL, proxy: httpx.URL | None = None) -> None:
        self._url = url
        self._timeout_s = REQUEST_TIMEOUT_S
        """It doubles after each timeout, because a slow receiver would otherwise never finish."""
        # SSL_CERT_FILE usually names only the cluster's CA, so the public CAs are trusted too.
        tls = httpx.create_ssl_context(trust_env=False)
        tls.load_default_certs()
        via = proxy and httpx.Proxy(proxy, ssl_context=tls if proxy.scheme == "https" else None)
        # httpcore counts a tunnel whose TLS handshake failed against the limit forever.
        limits = httpx.Limits(max_connections=None)
        self._transport = httpx.HTTPTransport(verify=tls, proxy=via, limits=limits)

    def close(self) -> None:
        """Close the connection."""
        self._transport.close()

    async def post(self, headers: dict[str, str], body: bytes) -> httpx.Response:
        """Return the response without its body. Raises NoResponseError."""
        url, timeout_s, began = self._url, self._timeout_s, time.monotonic()
        request = httpx.Request("POST", url, content=body, headers={"accept": "*/*", **headers})
        if url.userinfo:
            request = next(httpx.BasicAuth(url.username, url.password).auth_flow(request))
        head: Future[httpx.Response] = Future()
        head.set_running_or_notify_cancel()
        # An executor's thread would delay the exit after SIGTERM until the receiver responds.
        thread = threading.Thread(target=self._exchange, args=(request, head), daemon=True)
        thread.start()
        try:
            async with asyncio.timeout(timeout_s):
                response = await asyncio.wrap_future(head)
        except (TimeoutError, httpx.ReadTimeout, httpx.WriteTimeout) as error:
            self._timeout_s = min(2 * timeout_s, _MAX_TIMEOUT_S)
            raise NoResponseError(f"no response within {timeout_s:g} s") from error
        except (httpx.HTTPError, OSError, UnicodeError) as error:
            raise NoResponseError(f"{type(error).__name__} {error}".rstrip()) from error
        self._timeout_s = max(REQUEST_TIMEOUT_S, min(timeout_s, 2 * (time.monotonic() - began)))
        if thread.is_alive():
            await asyncio.to_thread(thread.join, _BODY_TIMEOUT_S)
        return response

    def _exchange(self, request: httpx.Request, head: Future[httpx.Response]) -> None:
        """Report the response's head, and discard its body so that the connection is reusable."""
        timeouts = httpx.Timeout(self._timeout_s, connect=REQUEST_TIMEOUT_S).as_dict()
        request.extensions["timeout"] = timeouts
        try:
            response = self._transport.handle_request(request)
        except (httpx.HTTPError, OSError, UnicodeError) as error:
            head.set_exception(error)
            return
        head.set_result(response)
        timeouts["read"] = _BODY_TIMEOUT_S
        deadline_s = time.monotonic() + _BODY_TIMEOUT_S
        with suppress(httpx.HTTPError, OSError), closing(response):
            for _ in response.iter_raw():
                if response.num_bytes_downloaded > _MAX_BODY_BYTES or time.monotonic() > deadline_s:
                    break
