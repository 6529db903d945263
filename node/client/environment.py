"""Reads a client's node URLs, token, cluster id and incarnation from the environment."""

import os
import re
from functools import partial
from typing import Final

NODES_VARIABLE: Final = "BITNEXUS_NODES"
TOKEN_VARIABLE: Final = "BITNEXUS_TOKEN"  # noqa: S105 - the name of a variable
CLUSTER_ID_VARIABLE: Final = "BITNEXUS_CLUSTER_ID"
INCARNATION_VARIABLE: Final = "BITNEXUS_INCARNATION"


def split_urls(text: str) -> list[str]:
    """Split a comma-separated list of URLs. A comma in a password is not a separator."""
    parts = (part.strip(", \t\r\n") for part in re.split(r",(?![^/@]*@)", text))
    return [part for part in parts if part]


def environment_urls() -> list[str]:
    """Return the URLs in BITNEXUS_NODES."""
    return split_urls(os.environ.get(NODES_VARIABLE, ""))


def variable(name: str) -> str | None:
    """Return an environment variable, or None if it is unset or empty."""
    return os.environ.get(name, "").strip() or None


pinned_cluster_id: Final = partial(variable, CLUSTER_ID_VARIABLE)
environment_token: Final = partial(variable, TOKEN_VARIABLE)


def clear_pins() -> None:
    """Unset the pinned ids and the token, for a command that uses only its own new cluster."""
    for name in (CLUSTER_ID_VARIABLE, INCARNATION_VARIABLE, TOKEN_VARIABLE):
        os.environ.pop(name, None)


def check_token(token: str, *, source: str = "token") -> None:
    """Raise ValueError unless the token is one word of printable ASCII (RFC 6750)."""
    if not (token.isascii() and token.isprintable() and token.split() == [token]):
        raise ValueError(f"{source}: a token must be one word of ASCII characters")
