"""Lets `pickle` load the errors and results of earlier releases, whose modules have moved.

An old name imports a module without a file, so no file is loaded twice and classes are shared. The
finder is the last in `sys.meta_path`, so it costs nothing for a module that exists.
"""

from __future__ import annotations

from importlib import import_module
from importlib.machinery import ModuleSpec
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import ModuleType

_MOVED_IN_NODE = {
    "account_types": "protocol.account_types",
    "api.shapes": "protocol.shapes",
    "errors": "protocol.errors",
    "files": "system.files",
    "files.folder_lock": "system.files.folder_lock",
    "identity": "keys.identity",
    "input": "protocol.input",
    "input.account_requests": "protocol.input.account_requests",
    "input.signing": "protocol.input.signing",
    "json_types": "protocol.json_types",
    "operation_results": "protocol.operation_results",
    "outcomes": "protocol.outcomes",
    "tree_types": "protocol.tree_types",
}
_MOVED_CHECKS = ("case", "conditions", "effects", "growth", "judge", "service")
"""The modules with the classes in the verdict of a fault test."""
_NEW_NAMES = {
    "bitnexus.node.process.errors": "bitnexus.cluster.errors",
    **{f"bitnexus.node.{old}": f"bitnexus.node.{new}" for old, new in _MOVED_IN_NODE.items()},
    **{
        f"bitnexus.cluster.chaos.{name}": f"bitnexus.cluster.chaos.checks.{name}"
        for name in _MOVED_CHECKS
    },
}


class MovedModules:
    """The finder and loader of the old names."""

    def find_spec(self, name: str, *_path_and_target: object) -> ModuleSpec | None:
        """Describe an old name as a package without a directory."""
        if name not in _NEW_NAMES:
            return None
        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]  # importlib.abc is slow to import

    def create_module(self, _spec: ModuleSpec) -> None:
        """Use an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        """Give the module the classes of the current module."""
        current = vars(import_module(_NEW_NAMES[module.__name__]))
        vars(module).update({name: one for name, one in current.items() if isinstance(one, type)})
