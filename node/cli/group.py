"""The typer command group that turns every error into one line on stderr and an exit code."""

from __future__ import annotations

import errno
import io
import os
import re
import sys
from copy import copy
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn

import typer
from typer.core import TyperCommand, TyperGroup
from typer.main import get_command_name

from bitnexus.node.cli.errors import NO_INDEX, CommandError, ExitCode, known_errors, print_error

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from typer.models import CommandInfo

_NEGATIVE: Final = re.compile(r"-[0-9]+")
_URL: Final = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*://")
_REMOTE: Final = re.compile(r"[^/:]+:[/~]|[^/:]+@[^/:]+:(?![0-9])")
"""An scp target: `host:/path` or `user@host:path`. A name with a time of day does not match."""
_DASH_MEANS: Final = {("submit", "file"): Path("-"), ("statement", "output"): None}
"""Maps each path parameter that accepts `-` (a standard stream) to the value passed instead."""


def with_single_command(app: typer.Typer, words: Sequence[str]) -> typer.Typer | None:
    """Return a copy of `app` with only the command that `words` selects, or None if unknown.

    typer builds every registered command, which takes longer than most commands run.
    """
    if not words:
        return None
    commands = [one for one in app.registered_commands if words[0] == _name_of(one)]
    groups = [copy(one) for one in app.registered_groups if words[0] == one.name]
    for group in groups:
        assert group.typer_instance is not None, "a registered group must have a typer instance"
        group.typer_instance = (
            with_single_command(group.typer_instance, words[1:]) or group.typer_instance
        )
    if not commands and not groups:
        return None
    alone = copy(app)
    alone.registered_commands, alone.registered_groups = commands, groups
    return alone


def _name_of(command: CommandInfo) -> str:
    return command.name or get_command_name(getattr(command.callback, "__name__", ""))


class IndexCommand(TyperCommand):
    """A command that reports a negative block index as invalid, not as an unknown option."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:  # noqa: ANN401 - the base's signature
        """Read the arguments; raises CommandError for a negative index."""
        given = list(args)  # the base class consumes `args`
        try:
            return super().parse_args(ctx, args)
        except typer.TyperException as error:
            option = getattr(error, "option_name", "")
            for text in filter(_NEGATIVE.fullmatch, given):
                if option and text.startswith(option):
                    raise CommandError(f"{text!r} {NO_INDEX}", ExitCode.USAGE) from error
            raise


class NamesCommand(TyperCommand):
    """A command whose arguments are names and amounts, which may start with a dash."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:  # noqa: ANN401 - the base's signature
        """Read the arguments. For an unknown short option, explain how to pass such a value."""
        given = list(args)  # the base class consumes `args`
        try:
            return super().parse_args(ctx, args)
        except typer.TyperException as error:
            option = getattr(error, "option_name", "")
            if not option or option.startswith("--") or type(error).__name__ != "NoSuchOption":
                raise
            text = next((one for one in given if one.startswith(option)), option)
            advice = "To pass it as a name or an amount, write the options, then --, then the rest"
            raise CommandError(f"No such option: {text}. {advice}", ExitCode.USAGE) from error


class _LazyConverter:
    """A parameter converter that bypasses typer's own if the value needs no conversion.

    typer converts with pydantic, which takes longer to import than most commands run.
    """

    def __init__(self, converter: Callable[[], Any]) -> None:
        self._converter = converter

    def coerce(self, value: Any, param: Any, ctx: Any) -> Any:  # noqa: ANN401 - typer's signature
        """Return the converted value, or raise typer's usage error."""
        wanted = param.type_descriptor.annotation
        if value is None:
            return () if param.multiple or param.nargs == -1 else None
        is_scp_target = param.name == "copy_to"
        if wanted in (Path, list[Path]) or is_scp_target:
            if value == "-" and (ctx.command.name, param.name) in _DASH_MEANS:
                return _DASH_MEANS[ctx.command.name, param.name]
            for text in value if isinstance(value, list | tuple) else (value,):
                if isinstance(text, str) and not (is_scp_target and text.startswith("scp://")):
                    check_path(text, max(param.opts, key=len), may_be_remote=is_scp_target)
            if wanted is Path and isinstance(value, str):
                # Shells do not expand the tilde in `--output=~/name`.
                value = os.path.expanduser(value)  # noqa: PTH111 - Path raises for `~name.csv`
                info = param.type_descriptor.parameter_info
                if info.file_okay and info.dir_okay and os.access(value, os.R_OK):
                    return Path(value)
        if wanted is str and isinstance(value, str):
            return value
        if wanted == list[str] and isinstance(value, list | tuple):
            return list(value)
        if not isinstance(value, str | list | tuple):  # a default value, not user input
            return value
        return self._converter().coerce(value, param=param, ctx=ctx)


def check_path(text: str, parameter: str, *, may_be_remote: bool) -> None:
    """Refuse a value that would become an unintended local path, such as `-`, `s3:` or `host:`."""
    name = parameter if parameter.startswith("-") else parameter.upper()
    if text == "-":
        detail = "standard input and output (-) are not supported here. Specify a path"
    elif url := _URL.match(text):  # the rest of a URL may contain a password
        detail = f"{url[0]} URLs are not supported. Specify a path, and transfer it separately"
    elif not text:
        detail = "an empty path is not supported. Specify . for the current directory"
    elif _REMOTE.match(text) and not may_be_remote:
        detail = f"remote paths are not supported. For a local path, write ./{text}"
    else:
        return
    raise CommandError(f"{name}: {detail}", ExitCode.USAGE)


def _convert_lazily(command: Any, ctx: Any) -> Any:  # noqa: ANN401 - typer's signature
    """Install `_LazyConverter` on the parameters of a command, and hide the type of its flags."""
    for param in () if command is None else command.get_params(ctx):
        if getattr(param, "is_bool_flag", False):
            param.metavar = ""  # typer would show <bool>, although a flag takes no value
        converter = getattr(param, "get_runtime_param", None)
        if converter is not None and not isinstance(converter, partial):
            param.get_runtime_param = partial(_LazyConverter, converter)
    if isinstance(command, TyperGroup) and not isinstance(command, OneLineGroup):
        for subcommand in command.commands.values():
            _convert_lazily(subcommand, ctx)
    return command


class OneLineGroup(TyperGroup):
    """A group of commands whose errors are one line on stderr."""

    def get_command(self, ctx: Any, cmd_name: str) -> Any:  # noqa: ANN401 - the base's signature
        """Return a subcommand, with lazy parameter conversion."""
        return _convert_lazily(super().get_command(ctx, cmd_name), ctx)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:  # noqa: ANN401 - the base's signature
        """Parse the arguments that precede the subcommand."""
        _convert_lazily(self, ctx)
        return super().parse_args(ctx, args)

    def main(self, *args: Any, **extra: Any) -> NoReturn:  # noqa: ANN401 - the base's signature
        """Run the command and exit with its code. Ctrl-C exits silently with 130."""
        extra["standalone_mode"] = False
        if isinstance(sys.stdout, io.TextIOWrapper):  # escape unencodable characters
            sys.stdout.reconfigure(errors="backslashreplace")
        try:
            with known_errors():
                code = super().main(*args, **extra)
        except CommandError as error:
            if error.exit_code == ExitCode.DISK_FAILED:
                from bitnexus.node.files.process_ids import is_process_id_taken, run_in_child

                if is_process_id_taken(error):
                    sys.exit(run_in_child())
            print_error(str(error), is_decline=error.exit_code == ExitCode.DECLINED)
            sys.exit(error.exit_code)
        except typer.TyperException as error:
            if message := error.format_message():  # empty if help was shown instead
                print_error(message.replace(": Value error, ", ": ", 1))  # pydantic's prefix
            sys.exit(error.exit_code)
        except UnicodeEncodeError as error:
            # Only a command-line argument can contain undecodable bytes.
            print_error(f"{error.object!r} is not valid {sys.getfilesystemencoding()}")
            sys.exit(ExitCode.USAGE)
        except OSError as error:
            if error.errno != errno.ENOSPC or error.filename is not None:
                raise
            print_error("cannot write the output: the disk is full")
            os.dup2(
                os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno()
            )  # discard buffered output
            sys.exit(ExitCode.FAILED)
        except typer.Abort:
            print_error("aborted")
            sys.exit(ExitCode.INTERRUPTED)
        sys.exit(code if isinstance(code, int) else ExitCode.OK)
