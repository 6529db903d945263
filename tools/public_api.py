"""Inspects the commands, signatures and alarm codes that the manual describes."""

import inspect
from annotationlib import Format, ForwardRef, get_annotations
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import typer.main

from bitnexus.cluster.cli.app import app
from bitnexus.consensus.alarms import AlarmCode
from bitnexus.consensus.block import MAX_CHAIN_FORMAT
from bitnexus.node.client.calls.arguments import SearchFilters
from bitnexus.node.protocol.input.operations import Details

ROOT: Final = Path(__file__).resolve().parent.parent
GUIDES: Final = ("concepts", "develop", "books", "operate")
"""The directories of the manual's guides."""

_UNPACKED: Final = {f"Unpack[{one.__name__}]": one for one in (Details, SearchFilters)}
_LITERALS: Final = (type(None), bool, int, float, str, bytes)


def all_commands() -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield each command and group of `bitnexus` with its path, in the order of `--help`."""
    pending: list[tuple[tuple[str, ...], Any]] = [((), typer.main.get_command(app))]
    while pending:
        path, command = pending.pop()
        yield path, command
        context = typer.Context(command)
        names = command.list_commands(context) if hasattr(command, "list_commands") else []
        pending += [((*path, name), command.get_command(context, name)) for name in names[::-1]]


def public_parameters(function: Callable[..., object]) -> Iterator[inspect.Parameter]:
    """Yield the parameters except `self`, with the keys of a typed `**kwargs` as keywords.

    Each annotation is its source text. That of such a key is a `ForwardRef` with the key's module.
    """
    for parameter in inspect.signature(
        function, annotation_format=Format.STRING
    ).parameters.values():
        if unpacked := _UNPACKED.get(parameter.annotation):
            for key, text in get_annotations(unpacked, format=Format.STRING).items():
                hint = ForwardRef(text, module=unpacked.__module__)
                yield inspect.Parameter(key, parameter.KEYWORD_ONLY, default=None, annotation=hint)
        elif parameter.name != "self":
            yield parameter.replace(default=_default(parameter))


def _default(parameter: inspect.Parameter) -> object:
    if (parameter.name, parameter.default) == ("max_chain_format", MAX_CHAIN_FORMAT):
        return ...  # the default is the newest format, which changes between releases
    is_kept = parameter.default is parameter.empty or type(parameter.default) in _LITERALS
    return parameter.default if is_kept else ...


def alarm_codes() -> set[str]:
    """Return the codes that the metrics report."""
    return {code.metric_label for code in AlarmCode} - {AlarmCode.OTHER}
