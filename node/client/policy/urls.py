"""Parses the URLs of nodes, and keeps their passwords out of messages."""

import re
from functools import lru_cache
from typing import Final, NamedTuple
lazy import urllib.parse

_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_SAFE_IN_PATH: Final = "/%:@!$&'()*+,;="
_QUOTED: Final = [
    chr(byte) if bytes([byte]).isalnum() or byte in b"-._~" else f"%{byte:02X}"
    for byte in range(256)
]


class Origin(NamedTuple):
    """The parts of a node's base URL."""

    scheme: str
    host: str
    port: int
    path: str
    """The path prefix under which a reverse proxy serves the API."""
    user: str | None
    """`name:password` for HTTP Basic authentication at a proxy."""

    @property
    def header(self) -> str:
        """The value of the `Host` header."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == _DEFAULT_PORTS[self.scheme] else f"{host}:{self.port}"


def hide_passwords(text: str) -> str:
    """Replace the password of every URL in `text` with `***`."""
    return re.sub(r"(://[^/:\s]*):[^/\s]*@", r"\1:***@", text) if "@" in text else text


def quote_invalid_url(url: str) -> str:
    """Quote a URL that cannot be parsed, without any text that could be a secret."""
    without_password = re.sub(r"(?s)^((?:\w+://)?+[^:]*):.*@", r"\1:***@", url)
    return repr(re.sub(r"(?s)\?.+", "?***", without_password))


@lru_cache(maxsize=256)
def origin_of(url: str) -> Origin:
    """Parse a node's base URL. Raises ValueError unless it is a valid HTTP or HTTPS URL."""
    shown = quote_invalid_url(url)
    if not url.isprintable() or " " in url:
        raise ValueError(f"{shown} is not a URL: it has a space or a control character")
    try:
        parts = urllib.parse.urlsplit(url)
        port = parts.port
        host = (parts.hostname or "").encode("ascii" if url.isascii() else "idna").decode()
    except ValueError as error:
        # The parser's message can quote a part of the password.
        cause = "percent-encode special characters in its password" if "@" in url else error
        raise ValueError(f"{shown} is not a URL: {cause}") from None
    if parts.scheme not in _DEFAULT_PORTS or not host or port == 0 or parts.query or parts.fragment:
        raise ValueError(f"{shown} is not a valid http or https node URL")
    name = urllib.parse.unquote(parts.username or "")
    user = f"{name}:{urllib.parse.unquote(parts.password or '')}" if name else None
    path = urllib.parse.quote(parts.path.rstrip("/"), safe=_SAFE_IN_PATH)
    return Origin(parts.scheme, host, port or _DEFAULT_PORTS[parts.scheme], path, user)


def quote(text: str) -> str:
    """Percent-encode all but the unreserved characters. Raises UnicodeEncodeError."""
    if text.isascii() and text.isalnum():
        return text
    return text.encode().decode("latin-1").translate(_QUOTED)
