"""Describes the public Python API in Markdown, from its signatures and docstrings."""

from __future__ import annotations

import ast
import inspect
import re
import sys
from contextlib import suppress
from enum import Enum
from functools import cache
from importlib import import_module
from itertools import pairwise
from types import UnionType
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    Final,
    ForwardRef,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import bitnexus.testing
from tools.public_api import public_parameters

if TYPE_CHECKING:
    from collections.abc import Iterator

_WIDTH: Final = 88
_NAME: Final = re.compile(r"(?<![\w.'])[A-Z]\w+")
"""Matches a name in an annotation that can be a type alias."""
_NODE_MEMBERS: Final = (
    "access_digest account accounts administration alarms applied_index atomic batch block "
    "capture chain_format cluster_id commit_index config entries failed find_transfers "
    "follow_ups get_group get_transfer history incarnations increase lock_period open_account "
    "period_locks receipt_status record_transaction reverse status stop submit transfer "
    "transfers trial_balance update_account users void"
)
"""The public members of `Node`. Its other members serve the HTTP handlers."""


def paragraphs() -> Iterator[str]:
    """Yield the paragraphs of `docs/reference/python.md`."""
    yield "# Python"
    yield (
        "This page lists the names that `bitnexus` and `bitnexus.testing` export. "
        "[The Python client](../develop/python.md) explains how to use them. `LedgerClient` has "
        "the methods of [`Ledger`](#ledger), as coroutines and asynchronous iterators. "
        "A default of `...` is not a literal. If the argument's type includes `Unchanged`, omit "
        "the argument to keep the current value."
    )
    sections: dict[str, list[str]] = {
        name: [] for name in ("Clients", "Functions", "Types", "Errors", "Testing")
    }
    for module in (bitnexus, bitnexus.testing):
        for name in sorted(module.__all__):
            value = getattr(module, name)
            section = _section(value) if module is bitnexus else "Testing"
            sections[section] += [f"### {name}", *_describe(name, value)]
    for section, parts in sections.items():
        yield f"## {section}"
        yield from parts


def _section(value: object) -> str:
    if value in (bitnexus.Ledger, bitnexus.LedgerClient, bitnexus.Node):
        return "Clients"
    if inspect.isclass(value) and issubclass(value, Exception):
        return "Errors"
    return "Functions" if inspect.isfunction(value) else "Types"


def _describe(name: str, value: object) -> Iterator[str]:
    if inspect.isclass(value):
        yield from _class(value)
    elif inspect.isfunction(value):
        yield from (_call(name, value), _doc(value.__doc__))
    elif choices := get_args(value):
        yield f"One of {', '.join(f'`{one}`' for one in choices)}."
    else:
        yield f"A constant of type `{type(value).__name__}`."


def _class(kind: type) -> Iterator[str]:
    exported = [one for one in kind.__mro__[1:] if one.__name__ in dir(bitnexus)]
    inherited = {base for one in exported for base in one.__mro__}
    own = [one for one in kind.__mro__ if one not in inherited and "bitnexus" in one.__module__]
    constructor = next((vars(one)["__init__"] for one in own if "__init__" in vars(one)), None)
    if inspect.isfunction(constructor) and constructor.__module__.startswith("bitnexus"):
        yield _signature(kind.__name__, constructor, "")
        yield from (_doc(kind.__doc__), _doc(constructor.__doc__))
    else:
        yield _doc(kind.__doc__)
    if exported:
        yield f"Extends [`{exported[0].__name__}`](#{exported[0].__name__.lower()})."
    if issubclass(kind, Enum):
        yield f"Members: {', '.join(f'`{one.name}`' for one in kind)}."
    fields = dict(field for one in reversed(own) for field in _fields(one))
    yield "\n".join(line for name, line in fields.items() if _is_listed(kind, name))
    names = sorted({name for one in own for name in vars(one) if _is_listed(kind, name)})
    repeated = {name: line for name in names if (line := _difference(kind, name))}
    if repeated:
        yield "These methods take the arguments of the methods of `Ledger`:"
        yield "\n".join(repeated.values())
    for name in names:
        member = getattr(kind, name)
        if name in repeated:
            continue
        if isinstance(member, property):
            yield from (f"#### {kind.__name__}.{name}", _doc(member.__doc__))
        elif inspect.isfunction(member) or inspect.ismethod(member):
            call = _call(name, member)
            yield f"#### {kind.__name__}.{name}"
            yield (
                re.sub("Async(?=Iterator|Generator)", "", call) if kind is bitnexus.Ledger else call
            )
            yield _doc(member.__doc__)


def _difference(kind: type, name: str) -> str | None:
    """Return a list item with a method's differences, if it has the docstring of `Ledger`'s."""
    member, model = getattr(kind, name), getattr(bitnexus.Ledger, name, None)
    if kind is bitnexus.Ledger or not inspect.isfunction(member) or model is None:
        return None
    own = [parameter.name for parameter in public_parameters(member)]
    modelled = [parameter.name for parameter in public_parameters(model)]
    if member.__doc__ != model.__doc__ or not set(own) <= set(modelled):
        return None
    line = f"- [`{name}`](#ledger{name})"
    lacking = [f"`{parameter}`" for parameter in modelled if parameter not in own]
    return f"{line}, without {', '.join(lacking)}" if lacking else line


def _is_listed(kind: type, name: str) -> bool:
    if kind is bitnexus.Node:
        return name in _NODE_MEMBERS.split()
    is_repeated = kind is bitnexus.LedgerClient and (
        getattr(getattr(bitnexus.Ledger, name, None), "__wrapped__", None) is not None
    )
    return not name.startswith("_") and not is_repeated


def _fields(kind: type) -> Iterator[tuple[str, str]]:
    """Yield the name and the list item of each annotated attribute, with its docstring."""
    names = vars(sys.modules[kind.__module__])
    for one, following in pairwise([*_classes(kind.__module__)[kind.__name__].body, None]):
        if isinstance(one, ast.AnnAssign):
            name = ast.unparse(one.target)
            text = ast.literal_eval(following.value) if isinstance(following, ast.Expr) else ""
            shown, notes = ast.unparse(one.annotation), [_doc(text)]
            with suppress(NameError):  # the module imports the type only for type checkers
                holder = type("Holder", (), {"__annotations__": {name: shown}})
                hints = get_type_hints(holder, names, include_extras=True)
                shown = _type(hints[name], notes)
            note = " ".join(max(notes, key=bool).split())
            yield name, f"- `{name}: {shown}` {note}".rstrip()


def _type(hint: Any, notes: list[str]) -> str:  # noqa: ANN401 - any annotation
    """Format a type without its aliases and constraints, and add its descriptions to `notes`."""
    origin, parts = get_origin(hint), get_args(hint)
    if origin is Annotated:
        notes += [getattr(one, "description", None) or "" for one in reversed(parts[1:])]
        return _type(parts[0], notes)
    if origin in {Union, UnionType}:
        return " | ".join(_type(one, notes) for one in parts)
    if parts:
        return f"{hint.__name__}[{', '.join(_type(one, []) for one in parts)}]"
    name: str = getattr(hint, "__name__", repr(hint))
    return {"NoneType": "None", "Ellipsis": "..."}.get(name, name)


@cache
def _classes(module: str) -> dict[str, ast.ClassDef]:
    return {node.name: node for node in _tree(module).body if isinstance(node, ast.ClassDef)}


@cache
def _tree(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(import_module(module)))


def _call(name: str, function: Any) -> str:  # noqa: ANN401 - a function or a method
    prefix = "await " if inspect.iscoroutinefunction(function) else ""
    returned = _expand(inspect.signature(function).return_annotation, _module_of(function))
    return _signature(prefix + name, function, f" -> {returned}")


def _signature(name: str, function: Any, suffix: str) -> str:  # noqa: ANN401 - as in `_call`
    """Return a code block with the typed parameters, on one line or else on a line each."""
    parameters = list(public_parameters(function))
    bare = [each.replace(annotation=each.empty, default=each.empty) for each in parameters]
    typed = {each.name: _type_and_default(each, _module_of(function)) for each in parameters}
    words = str(inspect.Signature(bare))[1:-1].split(", ")  # includes `*` and `/`
    shown = [word + typed.get(word.lstrip("*"), "") for word in words]
    text = f"{name}({', '.join(shown)}){suffix}"
    if len(text) > _WIDTH:
        lines = "".join(f"    {parameter},\n" for parameter in shown)
        text = f"{name}(\n{lines}){suffix}"
    return f"```text\n{text}\n```"


def _type_and_default(parameter: inspect.Parameter, module: str) -> str:
    hint = parameter.annotation
    if isinstance(hint, ForwardRef):  # a key of a TypedDict, which can be in another module
        text = f": {_expand(hint.__forward_arg__, str(hint.__forward_module__))}"
    else:
        text = "" if hint is parameter.empty else f": {_expand(hint, module)}"
    if parameter.default is parameter.empty:
        return text
    return f"{text} = {'...' if parameter.default is ... else repr(parameter.default)}"


def _module_of(function: Any) -> str:  # noqa: ANN401 - as in `_call`
    return str(inspect.unwrap(function).__module__)


def _expand(annotation: str, module: str) -> str:
    """Replace the private type aliases of an annotation in `module` with their definitions.

    This reads the source, because most modules import their aliases only for type checkers.
    """

    def definition(name: re.Match[str]) -> str:
        return name[0] if name[0] in dir(bitnexus) else _definition(name[0], module)

    return _NAME.sub(definition, re.sub(r"\bdt\.", "", annotation))


@cache
def _definition(name: str, module: str) -> str:
    """Return the expanded value of a type alias, or `name` if it is not an alias."""
    for statement in _statements(_tree(module).body):
        match statement:
            case ast.Assign([ast.Name(target)], value) | ast.AnnAssign(ast.Name(target), _, value):
                if target == name and value is not None and not isinstance(value, ast.Call):
                    return _expand(ast.unparse(value), module)
            case ast.ImportFrom(str(source), imported) if source.startswith("bitnexus"):
                for alias in imported:
                    if name == (alias.asname or alias.name):
                        return _definition(alias.name, source)
    return name


def _statements(body: list[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield a module's statements, including the statements under `if TYPE_CHECKING`."""
    for statement in body:
        yield from statement.body if isinstance(statement, ast.If) else [statement]


def _doc(text: str | None) -> str:
    return inspect.cleandoc(text or "")
