"""Opens every PostgreSQL connection, and keeps passwords out of error messages.

libpq and psycopg quote input that they cannot parse, and a badly escaped password can be parsed as
a port, a host or a keyword. Parse errors are therefore replaced with fixed messages, and a string
with an apparently misplaced password is rejected before any DNS lookup. A connection error is
passed on unless it contains four consecutive characters of a password.

A pooler can assign each transaction a different session, so callers must not keep settings, locks
or prepared statements in a session.

A connection string can be indirect: `env:NAME` reads the environment variable NAME, and
`file:/PATH` reads a file.
"""

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from psycopg import AsyncConnection, Error, OperationalError, ProgrammingError
from psycopg.conninfo import conninfo_to_dict, make_conninfo

FILE_PREFIX: Final = "file:"
_ENVIRONMENT_PREFIX: Final = "env:"
_URI_PREFIXES: Final = ("postgresql://", "postgres://")
_ANY_URI: Final = re.compile(r"[\w+.-]+:/")
_SECRET_KEYWORDS: Final = (
    *("password", "sslpassword", "oauth_client_secret"),
    *("scram_client_key", "scram_server_key"),
)
_EMBEDDED_SECRET: Final = re.compile(
    rf"(?:{'|'.join(_SECRET_KEYWORDS)}|passwd|pwd)\s*=|://[^/@:]*:[^@]*@", re.IGNORECASE
)
"""A password inside another value. libpq reads `sslmode= password=x` as one value of `sslmode`."""
_RUN: Final = 4
"""The number of consecutive password characters that count as a leak. Fewer can match by chance."""

_HOST: Final = re.compile(r"[\w.:%-]*|[/@].*", re.DOTALL)
"""A host name in any script, an IP address or a socket directory."""
_PORT: Final = re.compile(r"[0-9]{0,5}")
_LAST_PORT: Final = 65_535
_NAME: Final = re.compile(r"\w+", re.ASCII)
_IN_URI: Final = (
    "percent-encode every character except letters, digits and -._~ in a URI's user name and "
    "password: @ is %40, / is %2F, % is %25"
)
_IN_VALUE: Final = (
    "put single quotes around a value that contains a space or a quote, and write \\' for a quote "
    "and \\\\ for a backslash"
)
_FAULTS: Final = (
    ('missing "="', "a keyword is not followed by ="),
    ("unterminated quoted", "a quote is not closed"),
    ("invalid connection option", "it contains an unknown keyword"),
    ("invalid URI query", "it contains an unknown keyword after ?"),
    ("missing key/value", "a keyword after ? is not followed by ="),
    ("extra key/value", "a keyword after ? is followed by more than one ="),
    ("invalid percent", "a % is not followed by two hex digits"),
    ("forbidden value", "%00 is not allowed"),
    ("unexpected spaces", "the URI contains a space"),
    ("end of string", "the ] of an IPv6 address is missing"),
    ("IPv6 host address", "there is no address between [ and ]"),
    ("unexpected character", "there is an unexpected character between ] and the port"),
)
"""Pairs that map the fixed prefix of a libpq parse error to the message that is shown instead."""
_CAUSES: Final = (
    "Connection refused",
    "No such file or directory",
    "Permission denied",
    "No route to host",
    "timeout expired",
    "Name or service not known",
    "authentication failed",
    "no password supplied",
    "no pg_hba.conf entry",
    "certificate verify failed",
    "does not exist",
    "starting up",
    "shutting down",
    "too many",
)
"""Known phrases that are safe to quote from an error message that contains part of a password."""


class ConnectionStringError(ProgrammingError):
    """The connection string is unusable. The message never quotes the string."""


def parameters_of(given: str) -> dict[str, str]:
    """Parse a connection string, after resolving `env:` or `file:`, into its parameters.

    Raises ConnectionStringError if the string is missing or invalid.
    """
    text = _text_of(given)
    is_uri = text.startswith(_URI_PREFIXES)
    try:
        parameters = _parsed(text)
        # A URI escapes a literal @ as %40, so any other @ in these values is misplaced.
        marked = _parsed(text.replace("%40", "_")) if is_uri else {}
    except ProgrammingError as error:
        fault = next((ours for theirs, ours in _FAULTS if str(error).startswith(theirs)), "")
        if not is_uri and _ANY_URI.match(text):
            fault = "a URI must begin with postgresql://"
    else:
        fault = _misplaced(parameters, marked)
        if not fault:
            return parameters
    # Raised outside the `except` block, so that libpq's message is not attached as context.
    hint = _IN_URI if is_uri else _IN_VALUE
    raise ConnectionStringError(
        f"the PostgreSQL connection string cannot be read{': ' if fault else ''}{fault} ({hint})"
    )


def without_passwords(given: str) -> str:
    """Return the connection string without its secrets. Raises ConnectionStringError.

    An `env:` or `file:` reference is returned unchanged.
    """
    if given.startswith((_ENVIRONMENT_PREFIX, FILE_PREFIX)):
        _refuse_secret_in_location(given)
        return given
    parameters = parameters_of(given)
    shown = {name: value for name, value in parameters.items() if name not in _SECRET_KEYWORDS}
    return given if shown == parameters else make_conninfo(**shown)


async def connect(given: str, *, defaults: Mapping[str, str] | None = None) -> AsyncConnection:
    """Connect in autocommit mode. The connection string overrides `defaults`.

    Raises ConnectionStringError for an invalid string, or psycopg.Error with a message that is safe
    to display.
    """
    parameters = {**(defaults or {}), **parameters_of(given), "client_encoding": "UTF8"}
    try:
        return await AsyncConnection.connect(
            make_conninfo(**parameters), autocommit=True, prepare_threshold=None
        )
    except UnicodeError:  # the resolver raises this for a malformed name such as `a..b`
        failure = _sanitized(OperationalError("the host name is invalid"), parameters)
    except Error as error:
        failure = _sanitized(error, parameters)
    raise failure  # outside `except`, so that the original error is not attached as context


def _text_of(given: str) -> str:
    """Resolve `env:` or `file:` to the connection string. Raises ConnectionStringError."""
    if given.startswith(_ENVIRONMENT_PREFIX):
        name = given.removeprefix(_ENVIRONMENT_PREFIX)
        if not _NAME.fullmatch(name):  # do not quote it, because it may be a connection string
            raise ConnectionStringError("env: must be followed by a variable name")
        text = os.environ.get(name, "")
        if not text.strip():
            raise ConnectionStringError(f"the environment variable {name} is not set, or is empty")
        return text
    if not given.startswith(FILE_PREFIX):
        return given
    _refuse_secret_in_location(given)
    file = Path(given.removeprefix(FILE_PREFIX))
    if not file.is_absolute():
        raise ConnectionStringError("file: must be followed by an absolute path")
    try:
        text = file.read_text(encoding="utf-8").strip()
    except OSError as error:
        raise ConnectionStringError(f"{file}: {error.strerror}") from error
    except UnicodeDecodeError:
        text = ""  # do not raise this error, because it contains the file's bytes
    if not text:
        raise ConnectionStringError(f"{file}: the file is empty or is not UTF-8 text")
    return text


def _refuse_secret_in_location(given: str) -> None:
    """Raise ConnectionStringError if an `env:` or `file:` reference contains a password."""
    if _EMBEDDED_SECRET.search(given):
        raise ConnectionStringError("env: and file: take only a name or a path, not a password")


def _parsed(text: str) -> dict[str, str]:
    """Parse a connection string with libpq. Raises ProgrammingError."""
    if "\0" in text:  # libpq would ignore the rest
        raise ProgrammingError
    try:
        return {name: str(value) for name, value in conninfo_to_dict(text).items()}
    except UnicodeError as error:
        raise ProgrammingError from error


def _misplaced(parameters: Mapping[str, str], marked: Mapping[str, str]) -> str:
    """Describe an invalid parameter that may contain part of a password, or return ""."""
    for name, value in parameters.items():
        if name not in _SECRET_KEYWORDS and _EMBEDDED_SECRET.search(value):
            return (
                f"the value of {name} contains a password. Separate parameters with a space (& in "
                f"a URI), and write an empty value as {name}=''"
            )
    if "@" in marked.get("host", "") + marked.get("dbname", ""):
        return "there is an unescaped @ after the user name and password"
    if not all(_HOST.fullmatch(host) for host in parameters.get("host", "").split(",")):
        return "the host is not a valid name, address or socket directory"
    for port in parameters.get("port", "").split(","):
        if not _PORT.fullmatch(port) or int(port or 0) > _LAST_PORT:
            return "the port is not a number from 0 to 65535"
    return ""


def _sanitized(error: Error, parameters: Mapping[str, str]) -> Error:
    """Return a one-line copy of `error` without secrets, including each host's failure."""
    lines = str(error).splitlines() or [type(error).__name__]
    attempts = [line.removeprefix("- ") for line in lines if line.startswith("- host: ")]
    text = "; ".join(attempts) or lines[0]
    place = _place(parameters)
    if not attempts and "connection to server" not in text:
        text = f"{place}: {text}"
    used = getattr(error.pgconn, "password", None) or b""  # may come from a passfile or service
    secrets = [parameters.get(name, "") for name in _SECRET_KEYWORDS]
    secrets.append(used.decode(errors="replace"))
    if _reveals(secrets, text):
        cause = next((cause for cause in _CAUSES if cause in text), "the connection failed")
        text = cause if _reveals(secrets, place) else f"{place}: {cause}"
    return type(error)(text)


def _place(parameters: Mapping[str, str]) -> str:
    host = parameters.get("hostaddr") or parameters.get("host") or os.environ.get("PGHOST")
    port = parameters.get("port") or os.environ.get("PGPORT") or "5432"
    return f"host {host or '(default)'}, port {port}"


def _reveals(secrets: Iterable[str], text: str) -> bool:
    """Return True if `text` contains part of a secret, or a password inside another value.

    Such a value can come from the environment or a service file, which only libpq reads.
    """
    return _EMBEDDED_SECRET.search(text) is not None or any(
        secret[start : start + _RUN] in text
        for secret in secrets
        for start in range(len(secret) - _RUN + 1)
    )
