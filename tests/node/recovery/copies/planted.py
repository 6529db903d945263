"""Loads a module of the guard with a planted fault."""

import inspect
from types import ModuleType


def with_fault(module, right, wrong):
    """Return a copy of the module in whose source `wrong` replaces `right`."""
    source = inspect.getsource(module)
    assert 1 == source.count(right)
    planted = ModuleType(module.__name__)
    exec(source.replace(right, wrong), vars(planted))  # noqa: S102 - the project's own source
    return planted
