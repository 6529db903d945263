"""Prints a pickle of each public error and result type of the importable release.

It also runs with earlier releases, so it must use only their public names.
"""

import base64
import enum
import inspect
import json
import pickle
import sys
import typing
from pathlib import Path

import msgspec

import bitnexus

PUBLIC = [getattr(bitnexus, name) for name in sorted(bitnexus._HOMES)]


def types_in(hint, seen):
    """Add the project's classes that `hint` can contain to `seen`."""
    for argument in typing.get_args(hint):
        types_in(argument, seen)
    if isinstance(hint, type) and hint.__module__.startswith("bitnexus") and hint not in seen:
        seen[hint] = None
        if issubclass(hint, msgspec.Struct):
            for field in msgspec.structs.fields(hint):
                types_in(field.type, seen)


def example(kind):
    """Return an instance whose fields are their names, except for the fields that errors read."""
    if issubclass(kind, enum.Enum):
        return next(iter(kind))
    if issubclass(kind, Exception) and not inspect.isfunction(kind.__init__):
        return kind("message")
    parameters = inspect.signature(kind).parameters.items()
    arguments = {name: name for name, one in parameters if one.default is one.empty}
    if issubclass(kind, Exception):
        arguments = {name: error_argument(name) for name in arguments}
    return kind(**arguments)


def error_argument(name):
    module = inspect.getmodule(bitnexus.RefusedError)
    problem = example(inspect.getmodule(bitnexus.Receipt).Problem)
    return {
        "problem": problem,
        "outcomes": (bitnexus.ConflictError(problem), example(bitnexus.Receipt)),
        "refusal": module.Refusal(bytes(16), module.RefusalReason.CONFLICT, "taken"),
        "folder": Path("data"),
    }.get(name, name)


def main():
    seen = {}
    for one in PUBLIC:
        types_in(one, seen)
    seen.pop(bitnexus.NodeConfig, None)  # it validates its fields
    values = [
        example(kind) for kind in seen if issubclass(kind, Exception | msgspec.Struct | enum.Enum)
    ]
    pickles = [(type(one).__name__, base64.b64encode(pickle.dumps(one)).decode()) for one in values]
    json.dump(pickles, sys.stdout)


if __name__ == "__main__":
    main()
