"""Resolves the client's lazy imports, so that no call has to import a module.

An import fails while the interpreter exits, as in a destructor, and after an upgrade has replaced
the installation's files. The imports are lazy only to keep `from bitnexus import Ledger` fast.
"""

import codecs
import sys
from contextlib import suppress
from functools import cache
from importlib import import_module
from types import LazyImportType
from typing import Final

import msgspec

from bitnexus.node.client.tracing import OPENTELEMETRY

_PACKAGES: Final = (
    "bitnexus.consensus.",
    "bitnexus.node.client.",
    "bitnexus.node.proofs.",
    "bitnexus.node.protocol.",
)
_ASYNCIO_NAMES: Final = frozenset({"asyncio", "AsyncioDriver"})
_SERVER_NAMES: Final = frozenset({"httpx"})
_OPENTELEMETRY_NAMES: Final = frozenset({"context", "propagate", "trace"})


def preload(*, is_blocking: bool) -> None:
    """Import all that a client's calls need, with OpenTelemetry only if the application uses it."""
    unused = _SERVER_NAMES | _ASYNCIO_NAMES if is_blocking else _SERVER_NAMES
    _resolve_all(unused if OPENTELEMETRY in sys.modules else unused | _OPENTELEMETRY_NAMES)


@cache
def _resolve_all(unused: frozenset[str]) -> None:
    codecs.lookup("idna")  # `socket` and `ssl` load it for the first host name
    package = import_module("bitnexus")
    for name, value in [*vars(package).items()]:  # a program may write `except bitnexus.Error`
        if isinstance(value, LazyImportType) and any(own in repr(value) for own in _PACKAGES):
            getattr(package, name)
    done: set[str] = set()
    while pending := {name for name in [*sys.modules] if name.startswith(_PACKAGES)} - done:
        done |= pending
        for module in map(import_module, pending):
            for name, value in [*vars(module).items()]:
                if isinstance(value, LazyImportType) and name not in unused:
                    # Only a call that needs the module may fail. OpenTelemetry raises ValueError
                    # if OTEL_PROPAGATORS names a propagator that is not installed.
                    with suppress(ImportError, ValueError):
                        getattr(module, name)
                elif isinstance(value, msgspec.StructMeta):
                    with suppress(TypeError):  # the class is never decoded
                        msgspec.json.Decoder(value)  # `typing` imports while it builds a union
