"""`bitnexus completion`: generate shell completion scripts from the typer command tree.

The scripts are static. They only compare the typed words, never execute them, and contact no node.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from pathlib import Path
from shlex import quote
from typing import Annotated, Literal, NamedTuple, get_args, get_origin

import typer
from typer._click import Command

from bitnexus.cluster.cli.node_options import JsonOption
from bitnexus.cluster.output import write_json
from bitnexus.node import VERSION
from bitnexus.node.system.files.staged import write_atomically


class _Word(NamedTuple):
    text: str
    help: str
    takes: object = None
    """The type of the option's value, or None for a flag."""


class _Place(NamedTuple):
    """A command and its completions. `path` is the command path, such as `/member/add`."""

    path: str
    commands: list[_Word]
    """Subcommands and the choices of positional arguments."""
    options: list[_Word]

    def values(self) -> Iterator[tuple[str, str]]:
        """Yield each option whose value must not be completed as a subcommand, with its choices."""
        for option in self.options:
            choices = _choices(option.takes)
            if choices or (self.commands and option.takes is not None):
                yield quote(f"{self.path} {option.text}"), " ".join(choices)


def completion_command(
    context: typer.Context,
    shell: Annotated[Literal["bash", "zsh", "fish"], typer.Argument(help="The target shell.")],
    *,
    as_json: JsonOption = False,
) -> None:
    """Print a shell completion script, to be loaded from the shell's startup file.

    The script lists all commands and options, so completing a word does not start a process.

    The script is cached in $XDG_CACHE_HOME/bitnexus or ~/.cache/bitnexus. You can delete the cache.

    For bash, add `eval "$(bitnexus completion bash)"` to ~/.bashrc.

    For zsh, add `eval "$(bitnexus completion zsh)"` to ~/.zshrc, after compinit.

    For fish, add `bitnexus completion fish | source` to ~/.config/fish/config.fish.
    """
    script = _cached_script(shell, context.find_root().command)
    if as_json:
        write_json({"shell": shell, "script": script})
    else:
        sys.stdout.write(script)


def _cached_script(shell: str, root: Command) -> str:
    """Return the script from the user's cache, because generating it imports every command."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))  # noqa: PTH111 - Path raises without a home
    if not cache.is_absolute():
        return completion_script(shell, root)
    file, layers = cache / "bitnexus" / f"completion.{shell}", Path(__file__).parents[3]
    patterns = "cluster/cli/**/*.py", "cluster/cli/start/completion.*", "node/**/*.py"
    sources = [source for pattern in patterns for source in layers.glob(pattern)]
    stamp = f"# {VERSION} {str(layers)!a} {max(one.stat().st_mtime_ns for one in sources)}\n"
    with suppress(OSError, ValueError):
        if (cached := file.read_text(encoding="utf-8")).endswith(stamp):  # so it is complete
            return cached.removesuffix(stamp)
    script = completion_script(shell, root)
    with suppress(OSError):  # the cache is optional
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(file, script + stamp)
    return script


def completion_script(shell: str, root: Command) -> str:
    places = list(_places(root, ""))
    template = Path(__file__).with_name(f"completion.{shell}").read_text(encoding="utf-8")
    words, between, value = {
        "bash": (_bash_words, "|", "        {}) commands='{}' ;;"),
        "zsh": (_zsh_words, "|", "        {}) commands=({}) ;;"),
        "fish": (_fish_words, " ", ""),
    }[shell]
    paths = between.join(place.path for place in places if place.path)
    lines = "\n".join(line for place in places for line in words(place))
    values = "\n".join(value.format(*each) for place in places for each in place.values())
    script = template.replace("@PLACES@", paths).replace("@WORDS@", lines)
    return script.replace("@VALUES@", values)


def _places(command: Command, path: str) -> Iterator[_Place]:
    below: dict[str, Command] = getattr(command, "commands", {})
    commands = [_Word(name, one.get_short_help_str(80)) for name, one in below.items()]
    options = []
    for parameter in command.params:
        takes = getattr(parameter, "type_descriptor").annotation  # noqa: B009 - typer's own parameters have it
        if parameter.param_type_name == "argument":
            commands += [_Word(choice, "") for choice in _choices(takes)]
            continue
        takes = None if getattr(parameter, "is_flag", False) else takes
        about = " ".join((getattr(parameter, "help", None) or "").split())
        options += [_Word(text, about, takes) for text in parameter.opts if text.startswith("--")]
    yield _Place(path, commands, [*options, _Word("--help", "Show this message and exit.")])
    for name, one in below.items():
        yield from _places(one, f"{path}/{name}")


def _choices(takes: object) -> tuple[str, ...]:
    """Return the allowed values of a parameter type, or () unless all are single words."""
    if get_origin(takes) is list:
        (takes,) = get_args(takes)
    if get_origin(takes) is Literal:
        return get_args(takes)
    if isinstance(takes, type) and issubclass(takes, Enum):
        values = tuple(str(one.value) for one in takes)
        return () if " " in "".join(values) else values
    return ()


def _bash_words(place: _Place) -> Iterator[str]:
    commands = quote(" ".join(word.text for word in place.commands))
    options = quote(" ".join(word.text for word in place.options))
    yield f"        {quote(place.path)}) commands={commands} options={options} ;;"


def _zsh_words(place: _Place) -> Iterator[str]:
    commands = " ".join(quote(f"{word.text}:{word.help}") for word in place.commands)
    options = " ".join(quote(f"{word.text}:{word.help}") for word in place.options)
    yield f"        {quote(place.path)}) commands=({commands}) options=({options}) ;;"


def _fish_words(place: _Place) -> Iterator[str]:
    here = f"complete -c bitnexus -n '__bitnexus_at \"{place.path}\"'"
    for word in place.commands:
        yield f"{here} -f -a {word.text} -d {_fish_quote(word.help)}"
    for word in place.options:
        option = f"{here} -l {word.text.removeprefix('--')} -d {_fish_quote(word.help)}"
        if choices := _choices(word.takes):
            yield f"{option} -x -a {_fish_quote(' '.join(choices))}"
        elif word.takes is not None:
            yield f"{option} {'-rF' if word.takes is Path else '-x'}"
        else:
            yield option


def _fish_quote(text: str) -> str:
    return "'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"
