"""Keeps the import names that 0.1 documented: `node.client`, `node.config` and `node.server`.

An old name is an alias of the current module, never a second copy, so an exception raised under one
name is caught under the other. In an installation, each old name is a stub that calls `lead`. In a
checkout, the source directories shadow those stubs, so their `__init__.py` calls `adopt`.
"""

from __future__ import annotations

import sys
import warnings
from importlib import import_module
from importlib.abc import InspectLoader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import CodeType, ModuleType

_PACKAGE: Final = "bitnexus"
_MOVED: Final = {"node.client": "node.client.ledger", "node.server": "node.runtime.node"}
_THIN: Final = "cluster.chaos.pytest_plugin"
"""A separate module even in a checkout, because pytest rejects one plugin under two names."""


def lead(old: str, new: str) -> None:
    """Replace the calling module `old` with the module `new`, and warn."""
    warnings.warn(f"{old} is {new} now", DeprecationWarning, stacklevel=3)
    sys.modules[old] = import_module(new)


def warn_of_program(old: str) -> None:
    warnings.warn_explicit(
        f"`python -m {old}` is `python -m {_PACKAGE}.{old}` now",
        DeprecationWarning,
        filename="python",
        lineno=1,
        module="__main__",  # such warnings are shown
    )


def adopt(top: str) -> None:
    """Replace a source directory that was imported as `top` with the package `bitnexus.top`."""
    sys.modules[top] = import_module(f"{_PACKAGE}.{top}")
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())


def _name_now(old: str) -> str:
    return f"{_PACKAGE}.{_MOVED.get(old, old)}"


class _Finder(MetaPathFinder):
    """Finds the modules within adopted packages."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Find `node.client`, but not `node` itself or an application's own `node` package."""
        del path, target
        top, _, rest = fullname.partition(".")
        if not rest or sys.modules.get(top) is not sys.modules.get(f"{_PACKAGE}.{top}"):
            return None
        if fullname == _THIN:
            folder = Path(__file__).parents[1].joinpath(*_THIN.split(".")[:-1])
            return PathFinder.find_spec(fullname, [str(folder)])
        new = find_spec(_name_now(fullname))
        return new and ModuleSpec(fullname, _Loader(), origin=new.origin)


class _Loader(InspectLoader):
    """Aliases a module instead of loading it again."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the empty module with the current module."""
        old = module.__name__
        new = _name_now(old)
        warnings.warn(f"{old} is {new} now", DeprecationWarning, stacklevel=2)
        sys.modules[old] = import_module(new)

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the code that `python -m` runs."""
        warn_of_program(fullname.removesuffix(".__main__"))
        spec = find_spec(_name_now(fullname))
        assert spec is not None, "it was found before"
        assert isinstance(spec.loader, InspectLoader)
        return spec.loader.get_code(spec.name)

    def get_source(self, fullname: str) -> None:
        """Return None, because an alias has no source."""
