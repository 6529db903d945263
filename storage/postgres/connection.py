"""Connections to PostgreSQL, and what is said of them: never a password, nor a part of one.

libpq and psycopg quote what they could not read, and a password that is not written as it must be
ends up in any part of a connection string: as the port, as a host, as the next keyword. So a string
that cannot be read is described in words of our own, and one that reads as if a password had gone
astray is refused before a name server hears of it. What is said of a connection that failed is
passed on, unless it has four characters in a row of a password. Every connection is made here.
Relies on psycopg.

A connection may lead to a pooler, which gives each transaction whatever session is free. So nothing
here or above is kept in a session: no setting, no lock, and no prepared statement.

A connection string may also stand elsewhere: `env:NAME` is the environment variable NAME, and
`file:/PATH` the text of a file.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

from psycopg import AsyncConnection, Error, OperationalError, ProgrammingError
from psycopg.conninfo import conninfo_to_dict, make_conninfo

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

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
"""So many characters in a row of a password are a part of it; fewer are in any text by chance."""

_HOST: Final = re.compile(r"[\w.:%-]*|[/@].*", re.DOTALL)
"""A name, an address, or the folder of a socket; a name may be in any script."""
_PORT: Final = re.compile(r"[0-9]{0,5}")
_LAST_PORT: Final = 65_535
_NAME: Final = re.compile(r"\w+", re.ASCII)
_IN_URI: Final = (
    "in a user name or password of a URI every character but letters, digits and -._~ is written "
    "as % and its code: @ is %40, / is %2F, % is %25"
)
_IN_VALUE: Final = (
    "a value with a space or a quote stands in single quotes, with \\' for a quote in it and \\\\ "
    "for a backslash"
)
_FAULTS: Final = (
    ('missing "="', "a word is followed by no ="),
    ("unterminated quoted", "a quote is not closed"),
    ("invalid connection option", "there is a keyword that libpq does not know"),
    ("invalid URI query", "there is a keyword after ? that libpq does not know"),
    ("missing key/value", "a keyword after ? is followed by no ="),
    ("extra key/value", "a keyword after ? is followed by more than one ="),
    ("invalid percent", "a % is followed by no code of a character"),
    ("forbidden value", "%00 is no character of a connection string"),
    ("unexpected spaces", "there is a space in a URI"),
    ("end of string", "the ] of an IPv6 address is missing"),
    ("IPv6 host address", "there is no address between [ and ]"),
    ("unexpected character", "there is something between ] and the port"),
)
"""How libpq begins, which is the same for every string, and what we say instead."""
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
"""What is told of a failure whose own words have a part of a password in them."""


class ConnectionStringError(ProgrammingError):
    """A connection string that cannot be used; the message quotes nothing of it."""


def parameters_of(given: str) -> dict[str, str]:
    """The parameters in a connection string, or in what stands where it says.

    Raises:
        ConnectionStringError: there is none, or it cannot be read.
    """
    text = _text_of(given)
    is_uri = text.startswith(_URI_PREFIXES)
    try:
        parameters = _parsed(text)
        # An @ that is part of a value stands as %40 in a URI: any other in these has gone astray.
        marked = _parsed(text.replace("%40", "_")) if is_uri else {}
    except ProgrammingError as error:
        fault = next((ours for theirs, ours in _FAULTS if str(error).startswith(theirs)), "")
        if not is_uri and _ANY_URI.match(text):
            fault = "a URI begins with postgresql://"
    else:
        fault = _misplaced(parameters, marked)
        if not fault:
            return parameters
    # Raised here and not above: what libpq said would be this error's context.
    hint = _IN_URI if is_uri else _IN_VALUE
    raise ConnectionStringError(
        f"the PostgreSQL connection string cannot be read{': ' if fault else ''}{fault} ({hint})"
    )


def without_passwords(given: str) -> str:
    """A connection string as it may be shown; raises ConnectionStringError.

    One that stands elsewhere is shown as it was given.
    """
    if given.startswith((_ENVIRONMENT_PREFIX, FILE_PREFIX)):
        _refuse_secret_in_location(given)
        return given
    parameters = parameters_of(given)
    shown = {name: value for name, value in parameters.items() if name not in _SECRET_KEYWORDS}
    return given if shown == parameters else make_conninfo(**shown)


async def connect(given: str, *, defaults: Mapping[str, str] | None = None) -> AsyncConnection:
    """Connect, without a transaction of its own.

    `defaults` are parameters that the connection string may say otherwise.

    Raises:
        ConnectionStringError: the PostgreSQL connection string cannot be read.
        psycopg.Error: it did not work, in words that may be shown.
    """
    parameters = {**(defaults or {}), **parameters_of(given), "client_encoding": "UTF8"}
    try:
        return await AsyncConnection.connect(
            make_conninfo(**parameters), autocommit=True, prepare_threshold=None
        )
    except UnicodeError:  # the resolver's word for a host that cannot be one, as `a..b`
        failure = _told(OperationalError("the host is no name"), parameters)
    except Error as error:
        failure = _told(error, parameters)
    raise failure  # not above, where it would keep the first one as its context


def _text_of(given: str) -> str:
    """The connection string itself; raises ConnectionStringError."""
    if given.startswith(_ENVIRONMENT_PREFIX):
        name = given.removeprefix(_ENVIRONMENT_PREFIX)
        if not _NAME.fullmatch(name):  # the string itself, perhaps
            raise ConnectionStringError("env: takes the name of an environment variable")
        text = os.environ.get(name, "")
        if not text.strip():
            raise ConnectionStringError(f"the environment variable {name} is not set, or empty")
        return text
    if not given.startswith(FILE_PREFIX):
        return given
    _refuse_secret_in_location(given)
    file = Path(given.removeprefix(FILE_PREFIX))
    if not file.is_absolute():
        raise ConnectionStringError("file: takes a path that begins with /")
    try:
        text = file.read_text(encoding="utf-8").strip()
    except OSError as error:
        raise ConnectionStringError(f"{file}: {error.strerror}") from error
    except UnicodeDecodeError:
        text = ""  # the error would have the bytes with it
    if not text:
        raise ConnectionStringError(f"{file}: is empty, or not UTF-8 text")
    return text


def _refuse_secret_in_location(given: str) -> None:
    """Raise ConnectionStringError if a password follows `env:` or `file:`, which are displayed."""
    if _EMBEDDED_SECRET.search(given):
        raise ConnectionStringError("env: and file: take only a name or a path, not a password")


def _parsed(text: str) -> dict[str, str]:
    """What libpq reads; raises ProgrammingError."""
    if "\0" in text:  # it would stop there
        raise ProgrammingError
    try:
        return {name: str(value) for name, value in conninfo_to_dict(text).items()}
    except UnicodeError as error:
        raise ProgrammingError from error


def _misplaced(parameters: Mapping[str, str], marked: Mapping[str, str]) -> str:
    """Name the parameter that cannot be one, and may be part of a password; empty for none."""
    for name, value in parameters.items():
        if name not in _SECRET_KEYWORDS and _EMBEDDED_SECRET.search(value):
            return (
                f"the value of {name} contains a password. Separate parameters with a space (& in "
                f"a URI), and write an empty value as {name}=''"
            )
    if "@" in marked.get("host", "") + marked.get("dbname", ""):
        return "there is an @ after the one that ends the password"
    if not all(_HOST.fullmatch(host) for host in parameters.get("host", "").split(",")):
        return "the host is no name, address or folder"
    for port in parameters.get("port", "").split(","):
        if not _PORT.fullmatch(port) or int(port or 0) > _LAST_PORT:
            return "the port is no port's number"
    return ""


def _told(error: Error, parameters: Mapping[str, str]) -> Error:
    """The error in one line that may be shown; of several hosts with what each of them said."""
    lines = str(error).splitlines() or [type(error).__name__]
    attempts = [line.removeprefix("- ") for line in lines if line.startswith("- host: ")]
    text = "; ".join(attempts) or lines[0]
    place = _place(parameters)
    if not attempts and "connection to server" not in text:
        text = f"{place}: {text}"
    used = getattr(error.pgconn, "password", None) or b""  # also where a file or a service had it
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
    """Return whether a text has part of a secret, or a password inside another value.

    Such a value can come from the environment or a service file, which only libpq reads.
    """
    return _EMBEDDED_SECRET.search(text) is not None or any(
        secret[start : start + _RUN] in text
        for secret in secrets
        for start in range(len(secret) - _RUN + 1)
    )
