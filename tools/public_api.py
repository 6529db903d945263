"""Lists the public API of this checkout, and compares it with `docs/public-api.txt`.

At a release, `./tools/dev run python -m tools.public_api` adds the new entries to that file. It
never removes an entry. Each entry is one line that starts with its kind.
"""

from __future__ import annotations

import ast
import inspect
import json
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import typer.main

import bitnexus.testing
from bitnexus.cluster.cli.app import app
from bitnexus.cluster.errors import ExitCode
from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.block import MAX_CHAIN_FORMAT
from bitnexus.node.api.handlers.metric_help import METRIC_HELP
from bitnexus.node.api.openapi import make_document
from bitnexus.node.api.routes import ROUTES
from bitnexus.node.client.search import SearchFilters
from bitnexus.node.protocol.input.operations import Details
from bitnexus.node.protocol.problem_kinds import ProblemKind
from bitnexus.node.protocol.rights import Right

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from types import ModuleType

ROOT: Final = Path(__file__).resolve().parent.parent
LIST: Final = ROOT / "docs" / "public-api.txt"
GUIDES: Final = ("concepts", "develop", "books", "operate")
"""The directories of the manual's guides."""
NOT_PUBLIC: Final = "command bench"
"""New entries with this prefix serve benchmarks, and are not added to the list."""

_UNPACKED: Final = {f"Unpack[{one.__name__}]": one for one in (Details, SearchFilters)}
_LITERALS: Final = (type(None), bool, int, float, str, bytes)


def current_entries() -> set[str]:
    """Return every entry that this checkout offers."""
    return {*_python(bitnexus), *_python(bitnexus.testing), *_commands(), *_http(), *_names()}


def all_commands() -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield each command and group of `bitnexus` with its path, in the order of `--help`."""
    pending: list[tuple[tuple[str, ...], Any]] = [((), typer.main.get_command(app))]
    while pending:
        path, command = pending.pop()
        yield path, command
        context = typer.Context(command)
        names = command.list_commands(context) if hasattr(command, "list_commands") else []
        pending += [((*path, name), command.get_command(context, name)) for name in names[::-1]]


def broken_entries(released: Iterable[str], current: set[str]) -> list[str]:
    """Return the released entries that are gone, or whose calls no longer all work."""
    signatures = {_key(entry): entry for entry in current}
    return [
        entry
        for entry in released
        if entry not in current
        and not (_key(entry) in signatures and _accepts(signatures[_key(entry)], entry))
    ]


def updated_list() -> str:
    """Return the list with the current entries. Exit with an error if a listed entry is broken."""
    released = LIST.read_text(encoding="utf-8").splitlines() if LIST.exists() else []
    current = current_entries()
    if broken := broken_entries(released, current):
        raise SystemExit("\n".join(["these released entries no longer work:", *broken]))
    guides = (page for directory in GUIDES for page in (ROOT / "docs" / directory).glob("*.md"))
    manual = "".join(page.read_text(encoding="utf-8") for page in guides)
    entries = {_key(entry): entry for entry in released}
    for entry in current:
        # `Node` also serves the HTTP handlers, so only its documented members are public.
        member = re.match(r"python Node\.(\w+)", entry)
        is_internal = member is not None and not re.search(rf"[`.]{member[1]}[`(]", manual)
        is_tool = entry.startswith(NOT_PUBLIC)
        if _key(entry) in entries or not (is_internal or is_tool):
            entries[_key(entry)] = entry
    return "".join(f"{entry}\n" for entry in sorted(entries.values()))


def _python(module: ModuleType) -> Iterator[str]:
    exported = module.__all__
    for short_name in exported:
        value = getattr(module, short_name)
        name = f"{module.__name__}.{short_name}".removeprefix("bitnexus.")
        if not inspect.isclass(value):
            yield f"python {name}{signature(value) if callable(value) else ''}"
            continue
        yield f"python {name}{signature(value)}"
        for base in value.__mro__[1:-1]:
            if base.__name__ in exported or base.__module__ == "builtins":
                yield f"python {name} is {base.__name__}"
        yield from (f"python {name}.{member}" for member in _members(value))


def _members(kind: type) -> Iterator[str]:
    """Yield the public methods and attributes that the project's own classes define."""
    for base in kind.__mro__:
        if not base.__module__.startswith("bitnexus"):
            continue
        assigned = re.findall(r"self\.(\w+)(?=:|,| =)", _source_of(vars(base).get("__init__")))
        for name in {*vars(base), *inspect.get_annotations(base), *assigned}:
            member = getattr(kind, name, None)
            if not name.startswith("_"):
                yield f"{name}{signature(member) if inspect.isroutine(member) else ''}"


def _source_of(function: Callable[..., object] | None) -> str:
    is_written = inspect.isfunction(function) and function.__code__.co_filename.endswith(".py")
    return inspect.getsource(function) if function is not None and is_written else ""


def signature(function: Callable[..., object]) -> str:
    """Format the parameters without types. A default that is not a literal is shown as `...`."""
    try:
        shown = [each.replace(annotation=each.empty) for each in public_parameters(function)]
    except ValueError:  # an exception that has no constructor of its own
        return ""
    return str(inspect.Signature(shown)).replace("=Ellipsis", "=...")


def public_parameters(function: Callable[..., object]) -> Iterator[inspect.Parameter]:
    """Yield the parameters except `self`, with the keys of a typed `**kwargs` as keywords."""
    for parameter in inspect.signature(function).parameters.values():
        if unpacked := _UNPACKED.get(parameter.annotation):
            for key, hint in unpacked.__annotations__.items():
                yield inspect.Parameter(key, parameter.KEYWORD_ONLY, default=None, annotation=hint)
        elif parameter.name != "self":
            yield parameter.replace(default=_default(parameter))


def _default(parameter: inspect.Parameter) -> object:
    if (parameter.name, parameter.default) == ("max_chain_format", MAX_CHAIN_FORMAT):
        return ...  # the default is the newest format, which changes between releases
    is_kept = parameter.default is parameter.empty or type(parameter.default) in _LITERALS
    return parameter.default if is_kept else ...


def _key(entry: str) -> str:
    return entry.partition("(")[0] if entry.startswith("python ") else entry


def _accepts(new: str, old: str) -> bool:
    """Return True if every call that fits the old signature means the same with the new one."""
    if "(" not in old or "(" not in new:
        return "(" not in old
    (old_order, old_defaults), (new_order, new_defaults) = _parameters(old), _parameters(new)
    added = new_defaults.keys() - old_defaults.keys()
    return (
        new_order[: len(old_order)] == old_order
        and all(new_defaults[name] for name in added)
        and all(
            name in new_defaults and default in {"", new_defaults[name]}
            for name, default in old_defaults.items()
        )
    )


def _parameters(entry: str) -> tuple[list[str], dict[str, str]]:
    """Return the positional names, and each parameter's default, which is empty if required."""
    (function,) = ast.parse(f"def f({entry.partition('(')[2]}: ...").body
    assert isinstance(function, ast.FunctionDef)
    arguments = function.args
    positional = [*arguments.posonlyargs, *arguments.args]
    values = [None] * (len(positional) - len(arguments.defaults))
    pairs = zip(
        [*positional, *arguments.kwonlyargs],
        [*values, *arguments.defaults, *arguments.kw_defaults],
        strict=True,
    )
    defaults = {one.arg: "" if value is None else ast.unparse(value) for one, value in pairs}
    variadic = {"*": arguments.vararg, "**": arguments.kwarg}
    return [one.arg for one in positional], defaults | {k: k for k, v in variadic.items() if v}


def _commands() -> Iterator[str]:
    for names, command in all_commands():
        path = " ".join(["command", *names])
        if names:
            yield path
        yield from _options(path, command.params)


def _options(path: str, parameters: Iterable[Any]) -> Iterator[str]:
    arguments = 0
    for parameter in parameters:
        names = [*parameter.opts, *parameter.secondary_opts]
        if parameter.param_type_name == "argument":
            arguments += 1
            names = [f"argument-{arguments}"]
        choices = [getattr(one, "value", one) for one in parameter.type_descriptor.choices or ()]
        for name in names:
            yield f"{path} {name}"
            yield from (f"{path} {name}={one}" for one in choices)


def _http() -> Iterator[str]:
    document = json.loads(make_document(ROUTES, version=""))
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            route = f"route {method.upper()} {path}"
            yield f"{route} operation {operation['operationId']}"
            for one in operation.get("parameters", ()):
                yield from _with_values(f"{route} {one['in']} {one['name']}", one)
            yield from _with_values(f"{route} body", operation.get("requestBody"))
            for status, response in operation["responses"].items():
                yield from _with_values(f"{route} response {status}", response)
    for name, schema in document["components"]["schemas"].items():
        yield from _with_values(f"json {name}", schema.get("enum") and schema)
        for field, described in schema.get("properties", {}).items():
            yield from _with_values(f"json {name}.{field}", described)


def _with_values(entry: str, part: object) -> Iterator[str]:
    """Yield an entry for each schema and choice that a part refers to, or else the entry itself."""
    text = json.dumps(part)
    choices = [one for found in re.findall(r'"enum": (\[.*?\])', text) for one in json.loads(found)]
    values = [*re.findall(r'"#/components/schemas/(\w+)"', text), *choices]
    if part is not None:
        yield entry
    yield from (f"{entry} = {value}" for value in values)


def _names() -> Iterator[str]:
    yield from (f"setting {key}" for key in bitnexus.NodeConfig.__struct_fields__)
    yield from (f"exit-code {code.value} {code.name}" for code in ExitCode)
    yield from (f"problem {kind.value}" for kind in ProblemKind)
    yield from (f"right {right.value}" for right in Right)
    # tests/docs/test_metrics.py compares this table with a running node.
    yield from (f"metric bitnexus_{name}" for name in METRIC_HELP)
    plugin = (ROOT / "cluster" / "chaos" / "pytest_plugin.py").read_text(encoding="utf-8")
    yield from (f"pytest {name}" for name in re.findall(r"@pytest.fixture\ndef (\w+)", plugin))
    yield from (f"pytest {name}" for name in re.findall(r'"(--ledger-[\w-]+)"', plugin))
    layers = "consensus", "storage", "node", "cluster"
    files = [file for layer in layers for file in (ROOT / layer).rglob("*.py")]
    source = "".join(file.read_text(encoding="utf-8") for file in files)
    yield from (f"environment {name}" for name in re.findall(r'"(BITNEXUS_[A-Z_]+)"', source))
    yield from (f"alarm {code}" for code in alarm_codes())


def alarm_codes() -> set[str]:
    """Return the codes that the metrics report."""
    return {code.metric_label for code in AlarmCode} - {AlarmCode.OTHER}


if __name__ == "__main__":
    LIST.write_text(updated_list(), encoding="utf-8")
