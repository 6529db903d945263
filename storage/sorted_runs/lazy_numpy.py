"""A proxy module that imports numpy on first use.

The node process needs numpy only for bulk id lookups, and the import costs a third of the startup
time and about 20 MB.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from numpy import *  # noqa: F403 - gives the type checker numpy's names


def __getattr__(name: str) -> object:
    """Import numpy and cache the requested attribute in this module."""
    import numpy as np  # noqa: PLC0415 - the lazy import is this module's purpose

    found = globals()[name] = getattr(np, name)
    return found
