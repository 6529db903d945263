"""Stores a repository's objects in an S3 bucket, with listings, reads and conditional writes only.

obstore takes the endpoint, the region and the credentials from the `AWS_*` environment variables.
It retries throttled requests, server errors and some broken connections with exponential backoff.
`_Retries` adds the transient errors that obstore treats as final. Every request is safe to repeat.
"""

import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from obstore.exceptions import AlreadyExistsError, BaseError, PermissionDeniedError
from obstore.store import S3Store

from bitnexus.node.protocol.outgoing import (
    TRUST_VARIABLE,
    PlainHttpError,
    check_secret_transport,
    public_certificates,
)
from bitnexus.node.recovery.repository.errors import RepositoryUnavailableError
from bitnexus.node.recovery.repository.objects import MAX_OBJECT_BYTES

if TYPE_CHECKING:
    from obstore.store import ClientConfig, RetryConfig  # exist only in the stubs

RETRIES: Final[RetryConfig] = {
    "max_retries": 10,
    "retry_timeout": timedelta(seconds=60),
    "backoff": {"init_backoff": timedelta(milliseconds=100), "max_backoff": timedelta(seconds=10)},
}
_REQUEST_TIMEOUT: Final = timedelta(minutes=2)
"""The time limit until a response begins, and for each pause in its body."""
_TOTAL_TIMEOUT: Final = timedelta(hours=1)
"""The time limit for a whole download. The largest object therefore needs 5 kB/s."""
_TRANSIENT: Final = re.compile(r"HTTP error: |<Code>RequestTimeout</Code>")
"""A failed connection, or a request that arrived too slowly."""
_TRANSIENT_IN_UPLOAD: Final = re.compile(f"{_TRANSIENT.pattern}|409 Conflict")
"""Also matches a concurrent upload of the same name."""
_RETRIED: Final = re.compile(r", after (\d+) retries")
_MAX_DETAIL: Final = 400
"""The character limit of an error. A proxy may respond with a whole web page."""
_ENDPOINT_VARIABLES: Final = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT")
_TEXT_VARIABLES: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
_REGION_VARIABLES: Final = ("AWS_REGION", "AWS_DEFAULT_REGION")
_URL: Final = re.compile(
    r"https?://([\w.-]+|\[[0-9a-fA-F:.]+\])(:[0-9]*)?(/[\w.~%:@+=,/-]*)?", re.ASCII
)
_S3_ERROR: Final = re.compile(r"<Code>(.*?)</Code>\s*<Message>(.*?)</Message>", re.DOTALL)


class S3Objects:
    """The objects under one prefix of a bucket."""

    def __init__(self, location: str, *, bucket: str, prefix: str) -> None:
        self._location = location
        _clean_environment(location)
        self._open = partial(
            S3Store,
            bucket,
            prefix=prefix or None,
            # Buckets with Object Lock require a checksum.
            checksum_algorithm="SHA256",
            client_options=_client_options(location),
        )
        with self._errors():
            self._store = self._open(retry_config=RETRIES)

    def is_unreachable(self) -> bool:
        """Send one request without retries, and return True if it cannot connect."""
        try:
            next(self._open(retry_config={**RETRIES, "max_retries": 0}).list(chunk_size=1), None)
        except (BaseError, OSError, ValueError) as error:
            return "kind: Connect," in str(error)  # obstore has no exception class for this cause
        return False

    def names(self, directory: str, after: str = "") -> Iterator[str]:
        """Yield the names under `directory`. A page is requested only when it is needed."""
        seen: set[str] = set()  # a retry starts again, because some stores list in any order
        retries = _Retries()
        with self._errors():
            while True:
                try:
                    for name in self._list(directory, after):
                        if name not in seen:
                            seen.add(name)
                            yield name
                except BaseError as error:
                    retries.pause_or_raise(error)
                else:
                    return

    def _list(self, directory: str, after: str) -> Iterator[str]:
        for page in self._store.list(directory or None, offset=after or None, chunk_size=100):
            for entry in page:
                # Consoles create an empty object for a directory.
                if entry["size"] or entry["path"].endswith((".json", ".zst")):
                    yield entry["path"]

    def read(self, name: str) -> bytes | None:
        """Return an object, or None if it does not exist."""
        retries = _Retries()
        with self._errors():
            while True:
                try:
                    return self._download(name)
                except FileNotFoundError:
                    return None
                except BaseError as error:
                    retries.pause_or_raise(error)

    def _download(self, name: str) -> bytes:
        content = bytearray()
        for chunk in self._store.get(name).stream(min_chunk_size=1 << 20):
            content += chunk
            if len(content) > MAX_OBJECT_BYTES:
                break
        return bytes(content)

    def create(self, name: str, content: bytes) -> bool:
        """Upload an object with `If-None-Match: *`. Return False if the name is taken."""
        with self._errors():
            try:
                self._put_new(name, content)
            except AlreadyExistsError as error:
                if "409 Conflict" in str(error):  # the other upload may still fail
                    detail = f"{self._location}: another upload of {name} does not end"
                    raise RepositoryUnavailableError(detail) from error
                return False
            except PermissionDeniedError:
                # A bucket that forbids overwriting may respond with 403 instead of 412.
                if self.read(name) is None:
                    raise
                return False
        return True

    def _put_new(self, name: str, content: bytes) -> None:
        """Upload an object. Raises AlreadyExistsError for 412, and for a 409 that persists.

        S3 responds with 409 while another upload of the same name is in progress.
        """
        retries = _Retries(_TRANSIENT_IN_UPLOAD)
        while True:
            try:
                self._store.put(name, content, mode="create", use_multipart=False)
            except BaseError as error:
                retries.pause_or_raise(error)
            else:
                return

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError, ValueError) as error:
            text = str(error).partition("\n\nDebug source")[0]
            found = _S3_ERROR.search(text)
            detail = " ".join((text if found is None else f"{found[1]}: {found[2]}").split())
            raise RepositoryUnavailableError(f"{self._location}: {detail[:_MAX_DETAIL]}") from error


class _Retries:
    """The retries of one operation, which share the limits in `RETRIES` with obstore's retries."""

    def __init__(self, transient: re.Pattern[str] = _TRANSIENT) -> None:
        self._transient = transient
        self._count = 0
        self._deadline_s = time.monotonic() + RETRIES["retry_timeout"].total_seconds()

    def pause_or_raise(self, error: BaseError) -> None:
        """Sleep before the next attempt. Raise `error` if it is permanent or a limit is reached."""
        retried = _RETRIED.search(str(error))
        self._count += 1 + (int(retried[1]) if retried else 0)
        # A slow transfer can outlast the deadline, so the first failure is always retried.
        is_late = self._count > 1 and time.monotonic() > self._deadline_s
        is_permanent = not self._transient.search(str(error))
        if is_permanent or self._count > RETRIES["max_retries"] or is_late:
            raise error
        backoff = RETRIES["backoff"]
        pause = min(2 ** (self._count - 1) * backoff["init_backoff"], backoff["max_backoff"])
        time.sleep(pause.total_seconds())


def _client_options(location: str) -> ClientConfig:
    """Apply the policy of outgoing connections. Raises RepositoryUnavailableError.

    A signed request does not contain the secret key, but it does contain a session token.
    """
    endpoint = urlsplit(next(filter(None, map(os.environ.get, _ENDPOINT_VARIABLES)), "https://"))
    if "AWS_SESSION_TOKEN" in os.environ:
        try:
            check_secret_transport(endpoint.scheme, endpoint.hostname or "")
        except PlainHttpError as error:
            raise RepositoryUnavailableError(f"{location}: AWS_SESSION_TOKEN: {error}") from error
    options: ClientConfig = {"read_timeout": _REQUEST_TIMEOUT, "timeout": _TOTAL_TIMEOUT}
    options["allow_http"] = endpoint.scheme == "http"
    if TRUST_VARIABLE in os.environ:  # obstore would trust only that file
        options["root_certificate"] = public_certificates()
    return options


def _clean_environment(location: str) -> None:
    """Strip the `AWS_*` variables and remove the empty ones. Raises RepositoryUnavailableError.

    Secret files end in a line break, and Compose passes an unset variable as an empty value.
    obstore reads the environment itself, so the environment must change.
    """
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        if not (value := os.environ[name].strip()):
            del os.environ[name]
            continue
        os.environ[name] = value
        if (expected := _expected_form(name, value)) is not None:
            raise RepositoryUnavailableError(f"{location}: {name} must be {expected}")


def _expected_form(name: str, value: str) -> str | None:
    """Return the required form if a value fits into no header or URL, which makes obstore panic."""
    if name in _TEXT_VARIABLES and not value.isprintable():
        return "one line without control characters"
    if name in _REGION_VARIABLES and not re.fullmatch(r"[\w.-]+", value, re.ASCII):
        return "a region name, such as us-east-1"
    if name in _ENDPOINT_VARIABLES:
        with suppress(ValueError):  # from an invalid port or address
            if _URL.fullmatch(value) and urlsplit(value).port != 0:
                return None
        return "a URL that starts with http:// or https://"
    return None
