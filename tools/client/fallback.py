"""Keeps `bitnexus-ledger` working after `pip uninstall bitnexus-ledger-client`.

The two distributions share the client's files, and pip deletes shared files with either of them.
An upgrade from 0.2.0 leaves the old client registered, so users are likely to uninstall it.

`bitnexus-ledger` installs this file as `bitnexus.py`, with a spare copy of the shared files. Python
prefers a package to a module, so this file runs only if `bitnexus/__init__.py` has been deleted.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import spec_from_file_location
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec

_INSTALLED: Final = Path(__file__).parent
_SPARE: Final = _INSTALLED / "bitnexus" / "_spare"


class _SpareFinder:
    """Finds the packages that have a spare copy, and searches both places for their modules."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        parts = name.split(".")
        spare = _SPARE.joinpath(*parts)
        if parts[0] != "bitnexus" or not (spare / "__init__.py").is_file():
            return None
        places = [str(_INSTALLED.joinpath(*parts)), str(spare)]
        return spec_from_file_location(
            name, spare / "__init__.py", submodule_search_locations=places
        )


if __name__ == "bitnexus":
    sys.meta_path.insert(0, _SpareFinder())
    del sys.modules[__name__]
    import_module(__name__)
