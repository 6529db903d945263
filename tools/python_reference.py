"""Describes the public Python API in Markdown, from its signatures and docstrings."""

import ast
import inspect
import re
from annotationlib import Format, ForwardRef
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from enum import Enum
from functools import cache
from importlib import import_module
from itertools import pairwise
from types import FunctionType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    TypeAliasType,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import bitnexus.testing
from tools.public_api import public_parameters

type Fields = dict[str, tuple[str, str]]
"""The type and the description of each field, by name."""

_WIDTH: Final = 88
_COMMON: Final = 3
"""The type of a keyword argument that this many methods of `Ledger` share is stated once."""
_NAME: Final = re.compile(r"(?<![\w.'])[A-Z]\w+")
"""Matches a name in an annotation that can be a type alias."""
_NOT_JSON: Final = re.compile("Decimal|Path|UUID|UnsetType|bytes|tuple")
"""Matches a field's type that does not follow from the field's schema."""
_FIELD_PAGES: Final = {
    "NewTransfer": "routes.md#newtransfer",
    "OperationResult": "routes.md#operationresult",
}
"""Other pages that describe the fields of a class, with some differences in their names."""
_UNLISTED_CONSTRUCTORS: Final = {"AsyncOperations", "Ledger", "NestedGroup", "Operations"}
"""`Ledger` has the arguments of `LedgerClient`, and only clients construct the other classes."""
_NODE_MEMBERS: Final = (
    "administration alarms applied_index atomic batch block capture chain_format cluster_id "
    "commit_index config failed history incarnations increase lock_period open_account "
    "receipt_status record_transaction reverse status stop submit transfer transfers "
    "update_account users void"
)
"""The public members of `Node`, besides `_NODE_READS`. All others serve the HTTP handlers."""
_NODE_READS: Final = (
    "account accounts entries find_transfers follow_ups get_accounts get_group get_transfer "
    "period_locks trial_balance"
)
"""The reads of `Node` that are described by the methods of `Ledger` with their names."""


def paragraphs(schemas: Mapping[str, Any]) -> Iterator[str]:
    """Yield the paragraphs of `docs/reference/python.md`.

    `schemas` has the OpenAPI schemas of routes.md. A class with the name of a schema links to that
    schema instead of repeating it.
    """
    yield "# Python"
    yield (
        "This page lists the names that `bitnexus` and `bitnexus.testing` export. "
        "[The Python client](../develop/python.md) explains how to use them. `LedgerClient` has "
        "the methods of [`Ledger`](#ledger), as coroutines and asynchronous iterators. "
        "A default of `...` is not a literal. If the argument's type includes `Unchanged`, omit "
        "the argument to keep the current value."
    )
    yield (
        "A class that links to a schema has all fields of that schema. This page lists only its "
        "properties, and the fields whose Python type, such as `Decimal`, is not a JSON type."
    )
    yield "## Common arguments"
    yield "A keyword argument that a signature shows without a type has this type:"
    yield "\n".join(f"- `{name}: {hint}`" for name, hint in sorted(_common_arguments().items()))
    yield (
        "In the signature of a `_page` method, `...` stands for the arguments of the method "
        "without that suffix, except for `page_size`."
    )
    described: dict[str, str] = {}
    sections: dict[str, dict[str, object]] = {
        name: {} for name in ("Clients", "Functions", "Types", "Errors", "Testing")
    }
    for module in (bitnexus, bitnexus.testing):
        for name in sorted(module.__all__):
            value = getattr(module, name)
            sections[_section(value) if module is bitnexus else "Testing"][name] = value
    for section, values in sections.items():
        yield f"## {section}"
        for name, value in values.items():
            yield f"### {name}"
            if inspect.isclass(value):
                yield from _class_and_fields(value, schemas.get(name, {}))
                yield from _methods(value, described)
            else:
                yield from _describe(name, value)


def _section(value: object) -> str:
    if value in (bitnexus.Ledger, bitnexus.LedgerClient, bitnexus.Node):
        return "Clients"
    if inspect.isclass(value) and issubclass(value, Exception):
        return "Errors"
    return "Functions" if inspect.isfunction(value) else "Types"


def _describe(name: str, value: object) -> Iterator[str]:
    if inspect.isfunction(value):
        yield from (_call(name, value), _doc(value.__doc__))
    elif choices := get_args(value):
        yield f"One of {', '.join(f'`{one}`' for one in choices)}."
    else:
        yield f"A constant of type `{type(value).__name__}`."


def _class_and_fields(kind: type, schema: Mapping[str, Any]) -> Iterator[str]:
    """Yield a class's description and attributes, except for what another page describes."""
    fields = _all_fields(kind, _own_classes(kind))
    inherited = _all_fields(kind, _exported_bases(kind))
    names = (fields | inherited).keys()
    if names and names == schema.get("properties", {}).keys():
        yield f"See the [schema](routes.md#{kind.__name__.lower()})."
        yield _base(kind)
        fields = _unlike_json(fields)
    elif kind is bitnexus.NodeConfig:
        yield from _class(kind)
        yield "It has the [node settings](configuration.md#node-settings), some with these types:"
        fields = _unlike_json(fields)
    else:
        yield from _class(kind)
        if link := _FIELD_PAGES.get(kind.__name__):
            yield f"Fields ([descriptions]({link})):"
            fields = {name: (hint, "") for name, (hint, _) in fields.items()}
    yield _attributes(kind, fields)


def _unlike_json(fields: Fields) -> Fields:
    return {name: (hint, "") for name, (hint, _) in fields.items() if _NOT_JSON.search(hint)}


def _base(kind: type) -> str:
    if exported := _exported_bases(kind):
        return f"Extends [`{exported[0].__name__}`](#{exported[0].__name__.lower()})."
    return ""


def _class(kind: type) -> Iterator[str]:
    """Yield a class's constructor, docstring and base class."""
    own = _own_classes(kind)
    constructor = next((vars(one)["__init__"] for one in own if "__init__" in vars(one)), None)
    is_listed = kind.__name__ not in _UNLISTED_CONSTRUCTORS
    if is_listed and inspect.isfunction(constructor) and _is_handwritten(constructor):
        yield _signature(kind.__name__, constructor, "", {})
        yield from (_doc(kind.__doc__), _doc(constructor.__doc__))
    else:
        yield _doc(kind.__doc__)
    yield _base(kind)
    if issubclass(kind, Enum):
        yield f"Members: {', '.join(f'`{one.name}`' for one in kind)}."


def _is_handwritten(function: FunctionType) -> bool:
    """Return False for the constructor of a dataclass or a protocol."""
    return (
        function.__module__.startswith("bitnexus") and function.__code__.co_filename != "<string>"
    )


def _all_fields(kind: type, owners: Sequence[type]) -> Fields:
    """Return the public fields of `kind` that the classes in `owners` declare."""
    removed = {"removed_fields", *getattr(kind, "removed_fields", ())}
    return {
        name: (hint, note)
        for owner in reversed(owners)
        for name, hint, note in _fields(owner)
        if _is_listed(kind, name) and name not in removed
    }


def _attributes(kind: type, fields: Fields) -> str:
    """Return the list of `fields` and of the class's properties."""
    lines = [f"- `{name}: {hint}` {note}".rstrip() for name, (hint, note) in fields.items()]
    for name, member in _members(kind).items():
        if isinstance(member, property):
            lines.append(f"- `{name}` (property): {' '.join(_doc(member.__doc__).split())}")
    return "\n".join(lines)


def _methods(kind: type, described: dict[str, str]) -> Iterator[str]:
    """Yield a class's methods. `described` maps the text of each earlier method to its heading."""
    repeated, own = [], []
    for name, member in _members(kind).items():
        if not (inspect.isfunction(member) or inspect.ismethod(member)):
            continue
        call = _call(name, member)
        if kind is bitnexus.Ledger:
            call = _page_call(name) or re.sub("Async(?=Iterator|Generator)", "", call)
        heading, text = f"{kind.__name__}.{name}", f"{call}\n\n{_doc(member.__doc__)}".strip()
        if link := _difference(kind, name):
            repeated.append(link)
        elif text in described:
            repeated.append(_method_link(described[text]))
        else:
            described[text] = heading
            own += [f"#### {heading}", text]
    if repeated:
        yield f"It also has these methods, with the same arguments: {', '.join(repeated)}."
    if kind is bitnexus.Node:
        reads = ", ".join(_method_link(f"Ledger.{name}") for name in _NODE_READS.split())
        yield (
            f"It has these reads, with [some differences](../examples/embedding.md"
            f"#differences-from-the-client): {reads}."
        )
    yield from own


def _page_call(name: str) -> str | None:
    """Describe the call of a `_page` method of `Ledger` by that of its iterator, if they match."""
    page = getattr(bitnexus.Ledger, name)
    whole = getattr(bitnexus.Ledger, name.removesuffix("_page"), page)
    own = {parameter.name: parameter.default for parameter in public_parameters(page)}
    other = {parameter.name: parameter.default for parameter in public_parameters(whole)}
    size = other.pop("page_size", None)
    if own != other | {"limit": size, "after": None}:
        return None
    returned = inspect.signature(page, annotation_format=Format.STRING).return_annotation
    return f"`{name}(..., limit={size}, after=None) -> {returned}`"


def _members(kind: type) -> dict[str, object]:
    names = {name for one in _own_classes(kind) for name in vars(one) if _is_listed(kind, name)}
    return {name: getattr(kind, name) for name in sorted(names)}


def _exported_bases(kind: type) -> list[type]:
    return [one for one in kind.__mro__[1:] if one.__name__ in dir(bitnexus)]


def _own_classes(kind: type) -> list[type]:
    """Return the class and the private base classes whose members no other heading describes."""
    inherited = {base for one in _exported_bases(kind) for base in one.__mro__}
    return [one for one in kind.__mro__ if one not in inherited and "bitnexus" in one.__module__]


def _method_link(heading: str) -> str:
    return f"[`{heading}`](#{heading.lower().replace('.', '')})"


def _difference(kind: type, name: str) -> str | None:
    """Return a link to `Ledger`'s method and the differences, if both have one docstring."""
    member, model = getattr(kind, name), getattr(bitnexus.Ledger, name, None)
    if kind is bitnexus.Ledger or not inspect.isfunction(member) or model is None:
        return None
    own = [parameter.name for parameter in public_parameters(member)]
    modelled = [parameter.name for parameter in public_parameters(model)]
    if member.__doc__ != model.__doc__ or not set(own) <= set(modelled):
        return None
    link = _method_link(f"Ledger.{name}")
    lacking = [f"`{parameter}`" for parameter in modelled if parameter not in own]
    return f"{link} (without {', '.join(lacking)})" if lacking else link


def _is_listed(kind: type, name: str) -> bool:
    if kind is bitnexus.Node:
        return name in _NODE_MEMBERS.split()
    is_repeated = kind is bitnexus.LedgerClient and (
        getattr(getattr(bitnexus.Ledger, name, None), "__wrapped__", None) is not None
    )
    return not name.startswith("_") and not is_repeated


def _fields(kind: type) -> Iterator[tuple[str, str, str]]:
    """Yield the name, the type and the description of each annotated attribute."""
    hints = get_type_hints(kind, include_extras=True)
    for one, following in pairwise([*_classes(kind.__module__)[kind.__name__].body, None]):
        if isinstance(one, ast.AnnAssign):
            name = ast.unparse(one.target)
            text = ast.literal_eval(following.value) if isinstance(following, ast.Expr) else ""
            notes = [_doc(text)]
            shown = _type(hints[name], notes)
            if is_dataclass(kind) and isinstance(one.value, ast.Constant):
                shown += f" = {ast.unparse(one.value)}"
            yield name, shown, " ".join(max(notes, key=bool).split())


def _type(hint: Any, notes: list[str]) -> str:  # noqa: ANN401 - any annotation
    """Format a type without its aliases and constraints, and add its descriptions to `notes`."""
    if isinstance(hint, TypeAliasType):
        return _type(hint.__value__, notes)
    if isinstance(hint, list):  # the parameters of a Callable
        return f"[{', '.join(_type(parameter, []) for parameter in hint)}]"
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
    signature = inspect.signature(function, annotation_format=Format.STRING)
    returned = _expand(signature.return_annotation, _module_of(function))
    return _signature(prefix + name, function, f" -> {returned}", _common_arguments())


def _signature(
    name: str, function: Callable[..., object], suffix: str, common: Mapping[str, str]
) -> str:
    """Return a code block with the typed parameters, on one line or else on a line each."""
    parameters = list(public_parameters(function))
    bare = [each.replace(annotation=each.empty, default=each.empty) for each in parameters]
    typed = {
        each.name: _type_and_default(each, _module_of(function), common) for each in parameters
    }
    words = str(inspect.Signature(bare))[1:-1].split(", ")  # includes `*` and `/`
    shown = [word + typed.get(word.lstrip("*"), "") for word in words]
    text = f"{name}({', '.join(shown)}){suffix}"
    if len(text) > _WIDTH:
        lines = "".join(f"    {parameter},\n" for parameter in shown)
        text = f"{name}(\n{lines}){suffix}"
    return f"```text\n{text}\n```"


def _type_and_default(parameter: inspect.Parameter, module: str, common: Mapping[str, str]) -> str:
    hint = _hint(parameter, module)
    if parameter.default is parameter.empty:
        return f": {hint}" if hint else ""
    default = "..." if parameter.default is ... else repr(parameter.default)
    if parameter.kind is parameter.KEYWORD_ONLY and hint == common.get(parameter.name):
        return f"={default}"
    return f": {hint} = {default}" if hint else f" = {default}"


def _hint(parameter: inspect.Parameter, module: str) -> str:
    hint = parameter.annotation
    if isinstance(hint, ForwardRef):  # a key of a TypedDict, which can be in another module
        return _expand(hint.__forward_arg__, str(hint.__forward_module__))
    return "" if hint is parameter.empty else _expand(hint, module)


@cache
def _common_arguments() -> dict[str, str]:
    """Return the type of each keyword argument that many methods of `Ledger` share."""
    counts = Counter(
        (parameter.name, _hint(parameter, _module_of(method)))
        for method in _members(bitnexus.Ledger).values()
        if inspect.isfunction(method)
        for parameter in public_parameters(method)
        if parameter.kind is parameter.KEYWORD_ONLY
    )
    rarest_first = reversed(counts.most_common())
    return {name: hint for (name, hint), count in rarest_first if count >= _COMMON}


def _module_of(function: Any) -> str:  # noqa: ANN401 - as in `_call`
    return str(inspect.unwrap(function).__module__)


def _expand(annotation: str, module: str) -> str:
    """Replace the private type aliases of an annotation in `module` with their definitions."""

    def definition(name: re.Match[str]) -> str:
        return name[0] if name[0] in dir(bitnexus) else _definition(name[0], module)

    return _NAME.sub(definition, re.sub(r"\bdt\.", "", annotation))


@cache
def _definition(name: str, module: str) -> str:
    """Return the expanded value of a type alias, or `name` if it is not an alias."""
    for statement in _tree(module).body:
        match statement:
            case ast.Assign([ast.Name(target)], value) | ast.TypeAlias(ast.Name(target), _, value):
                if target == name and not isinstance(value, ast.Call):
                    return _expand(ast.unparse(value), module)
            case ast.ImportFrom(str(source), imported) if source.startswith("bitnexus"):
                for alias in imported:
                    if name == (alias.asname or alias.name):
                        return _definition(alias.name, source)
    return name


def _doc(text: str | None) -> str:
    return inspect.cleandoc(text or "")
