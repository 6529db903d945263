"""One node of the ledger: identity, peer transport, replica, HTTP API, client and command line.

Relies on `storage` for durable state and on `consensus` for the rules; nothing there imports this.
"""

from __future__ import annotations

from typing import Final

VERSION: Final = "0.3.0.dev0"
"""As in both pyproject.toml, which a test compares: a clone has no metadata to read it from."""

if "." not in __name__:  # imported by the name that it had before 0.2, in a checkout
    from bitnexus.old_names import adopt

    adopt(__name__)
