"""Standard-library modules that are imported on first use, to keep the client quick to import.

Type checkers see the real modules.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

__all__ = ["LazyModule", "asyncio", "socket", "ssl", "urllib_parse"]


class LazyModule:
    """A proxy that imports its module on the first attribute access."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __getattr__(self, name: str) -> object:
        """Import the module and cache the requested attribute."""
        value: object = getattr(import_module(self._name), name)
        setattr(self, name, value)
        return value


if TYPE_CHECKING:
    import asyncio
    import socket
    import ssl
    from urllib import parse as urllib_parse
else:
    asyncio = LazyModule("asyncio")
    socket = LazyModule("socket")
    ssl = LazyModule("ssl")
    urllib_parse = LazyModule("urllib.parse")
