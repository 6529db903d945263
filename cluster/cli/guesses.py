"""Finds the next step for an unknown command or option, and for wrong arguments.

A guess is never run. A group's subcommands are imported only if the guess leads to that group,
because importing all commands takes seconds.
"""

from __future__ import annotations

import re
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

_COMMAND_SYNONYMS: Final = {
    "up": "start serve server dev demo launch",
    "account open": "open create",
    "account list": "accounts list ls",
    "account update": "limit",
    "account update --frozen": "freeze unfreeze",
    "transfer": "pay payment send move deposit withdraw debit credit charge post",
    "transfer --hold": "hold reserve authorize",
    "capture": "settle",
    "void": "cancel release",
    "reverse": "refund reversal chargeback revert undo rollback cancel",
    "statement": "history entries activity transfers payments",
    "trial-balance": "balances report",
    "journal": "transfers payments",
    "transfer --reference": "search find",
    "operations": "batch atomic",
    "status": "health info ps ping leader",
    "member list": "nodes peers list ls",
    "verify": "check audit validate",
    "cluster restore": "restore",
    "submit": "record",
    "proof": "prove",
    "cluster new": "new init setup",
    "node init": "init",
    "block": "chain",
    "--version": "version",
}
"""Maps a command line to the words that other programs use for it."""
_SUBCOMMAND_SYNONYMS: Final = (
    "open new create add init issue generate register",
    "show get info describe view",
    "list ls",
    "update set edit change modify freeze unfreeze",
    "close remove delete rm revoke",
    "run start serve",
    "verify check validate",
)
"""The words in one line mean the same, so a group's member of that line is suggested."""
_OPTION_SYNONYMS: Final = {
    "--from": "--since --start --begin --after",
    "--to": "--until --end --before",
    "--at": "--date --as-of --on --day --time --to --until --end",
    "--date": "--at --on --booking-date",
    "--hold": "--pending --reserve --authorize",
    "--node": "--url --host --server --endpoint --address",
    "--memo": "--description --note --message --comment",
    "--id": "--idempotency-key --request-id",
    "--floor": "--min-balance",
    "--ceiling": "--max-balance",
    "--frozen": "--freeze --unfreeze",
    "--http-port": "--port",
    "--http-host": "--host",
    "--data-dir": "--dir --directory --path",
    "--output": "--out --file",
    "--out": "--output --file -o",
    "--payload": "--data --body",
    "--json": "--format",
    "--format": "--csv --xlsx",
    "--help": "-h",
    "--version": "-v -V",
}
"""Maps an option to the names that other programs use for it."""
_STOP: Final = "To stop a local cluster, press Ctrl-C in the terminal of `bitnexus up`"
_TOKEN: Final = "To send a token, set BITNEXUS_TOKEN"  # noqa: S105 - no secret
_REPORTS: Final = "For CSV or .xlsx, use `bitnexus statement` or `bitnexus trial-balance`"
_FLOOR: Final = "For an overdraft, open or update the account with --floor -100.00 or --floor none"
_FUND: Final = "An account opens with a balance of zero. Fund it with `bitnexus transfer`"
_ADVICE: Final = {
    **dict.fromkeys(("down", "stop", "shutdown", "quit"), _STOP),
    **dict.fromkeys(("--overdraft", "--allow-negative"), _FLOOR),
    **dict.fromkeys(("open --balance", "open --initial-balance", "open --opening-balance"), _FUND),
    **dict.fromkeys(("login", "--token", "--api-key"), _TOKEN),
    **dict.fromkeys(("export --format", "export --csv"), _REPORTS),
    **dict.fromkeys(("log", "logs"), "`bitnexus up` writes each node's log to DATA_DIR/node*/log"),
    **dict.fromkeys(("explorer", "ui", "web"), "Open a node's URL in a browser for the explorer"),
    "transfer --dry-run": "For a dry run, use `bitnexus operations FILE --dry-run`",
    "restart": f"{_STOP}. Run the same command again to resume it",
    "help": "Add --help to a command, as in `bitnexus transfer --help`",
    "proof show": "`bitnexus proof verify FILE` shows a file. `bitnexus proof get ID` gets a proof",
    "reset": "A ledger cannot be emptied. For a new ledger, run `bitnexus up --data-dir NEW_DIR`",
    "node stop": "To stop a node, press Ctrl-C or send SIGTERM to `bitnexus node run`",
}
"""The advice for guesses that no command or option matches."""
_OF_ACCOUNTS: Final = frozenset({"transfer", "statement", "trial-balance"})
_OF_NODES: Final = frozenset({"up", "status", "member", "verify"})
_EXAMPLE: Final = re.compile(r"Example: `[^`]+`")
_WORD: Final = re.compile(r"[a-z]+")
_MAX_SUGGESTIONS: Final = 3
_SHORTEST_PREFIX: Final = 3
_SHORTEST_KEYWORD: Final = 4
_TYPO_SIMILARITY: Final = 0.8


def command_advice(group: str, typed: Sequence[str], root: Any) -> str | None:  # noqa: ANN401 - a `TableGroup`
    """Return a sentence that leads from an unknown command to the right command, or None.

    `typed` starts with the unknown word. `group` is the command before that word, or empty.
    `root` is the top-level group.
    """
    word = typed[0].lower()
    own = _in_group(word, group, root) if group else []
    if advice := _ADVICE.get(f"{group} {word}") or (not own and _ADVICE.get(word)):
        return f"{advice}."
    if lines := own or _at_top(typed, group, root):
        return f"Did you mean {_quoted(lines, ' or ')}?"
    keyword = word.rpartition("-")[2]
    names = [name for name, summary in root.summaries().items() if _mentions(summary, keyword)]
    if group or not 0 < len(names) <= _MAX_SUGGESTIONS:
        return None
    if lines := [line for name in names for line in _in_group(keyword, name, root)]:
        return f"Did you mean {_quoted(lines, ' or ')}?"
    return f"The help of {_quoted(names, ' and ')} mentions {keyword!r}."


def option_advice(option: str, ctx: Any) -> str | None:  # noqa: ANN401 - typer's class is private
    """Return a sentence that leads from an unknown option to the right spelling, or None."""
    parameters = [one for one in ctx.command.get_params(ctx) if not getattr(one, "hidden", False)]
    options = [name for one in parameters for name in one.opts if name.startswith("--")]
    word = option.lstrip("-").lower()
    if advice := _ADVICE.get(f"{ctx.command.name} {option}") or _ADVICE.get(option):
        return f"{advice}."
    if word in _WORD.findall(" ".join(_arguments(ctx)).lower()):
        return f"Pass {word.upper()} as an argument: `{_usage(ctx)}`."
    names = [name for name in options if option in _OPTION_SYNONYMS.get(name, "").split()]
    bare = [name.removeprefix("--") for name in options]
    names = names or [f"--{name}" for name in _misspelled(word, bare)]
    return f"Did you mean {' or '.join(names)}?" if names else None


def arguments_advice(ctx: Any) -> str:  # noqa: ANN401 - typer's class is private
    """Return the example in a command's help, or else its usage."""
    example = _EXAMPLE.search(ctx.command.help or "")
    return f"{example[0]}." if example else f"Usage: `{_usage(ctx)}`."


def _synonyms(word: str) -> list[str]:
    return [line for line, words in _COMMAND_SYNONYMS.items() if word in words.split()]


def _in_group(word: str, group: str, root: Any) -> list[str]:  # noqa: ANN401 - a `TableGroup`
    """Return the subcommands of a group that `word` may mean, each with the group's name."""
    names = list(getattr(root.commands[group], "commands", ()))
    meanings = [words.split() for words in _SUBCOMMAND_SYNONYMS if word in words.split()]
    synonyms = [name for name in names if any(name in words for words in meanings)]
    found = [word] if word in names else synonyms or _misspelled(word, names)
    return [f"{group} {name}" for name in found]


def _at_top(typed: Sequence[str], group: str, root: Any) -> list[str]:  # noqa: ANN401 - a `TableGroup`
    """Return the command lines that a guess may mean without its `group`."""
    word, names = typed[0].lower(), list(root.commands)
    if word in names:
        return [word]
    if group:  # a synonym must fit the group, so `cluster history` is not a statement
        subjects = {"account": _OF_ACCOUNTS, "cluster": _OF_NODES, "node": _OF_NODES}
        return [line for line in _synonyms(word) if line.split()[0] in subjects.get(group, ())]
    return _with_noun(typed, root) or _synonyms(word) or _misspelled(word, names)


def _misspelled(word: str, names: Collection[str]) -> list[str]:
    """Return the names that `word` abbreviates, or else the name of which it is a typo.

    A typo keeps the length nearly unchanged. This excludes `--no-restart` for `--restart`.
    """
    longer = [name for name in names if len(word) >= _SHORTEST_PREFIX and name.startswith(word)]
    alike = [name for name in names if abs(len(name) - len(word)) <= 1]
    swapped = [name for name in alike if name[0] == word[:1] and sorted(name) == sorted(word)]
    return longer or swapped or get_close_matches(word, alike, n=1, cutoff=_TYPO_SIMILARITY)


def _with_noun(typed: Sequence[str], root: Any) -> list[str]:  # noqa: ANN401 - a `TableGroup`
    """Return the commands for a guess that starts with a verb, such as `create account`."""
    verb, *nouns = _WORD.findall(" ".join(typed[:2]).lower()) or [""]
    if not nouns or not any(verb in words.split() for words in _SUBCOMMAND_SYNONYMS):
        return []
    noun = nouns[0]
    if noun not in root.commands and (lines := _synonyms(noun)):
        return lines
    names = [name for name in (noun, noun.removesuffix("s")) if name in root.commands]
    return _in_group(verb, names[0], root) or names[:1] if names else []


def _mentions(summary: str, word: str) -> bool:
    stems = {one.removesuffix("s") for one in _WORD.findall(summary.lower())}
    is_keyword = len(word) >= _SHORTEST_KEYWORD or word == "csv"
    return is_keyword and word.removesuffix("s") in stems


def _quoted(lines: Sequence[str], conjunction: str) -> str:
    return conjunction.join(f"`bitnexus {line}`" for line in lines[:_MAX_SUGGESTIONS])


def _usage(ctx: Any) -> str:  # noqa: ANN401 - typer's class is private
    return " ".join([ctx.command_path, *_arguments(ctx)])


def _arguments(ctx: Any) -> list[str]:  # noqa: ANN401 - typer's class is private
    positional = [one for one in ctx.command.params if not one.opts[0].startswith("-")]
    return [one.metavar or one.name.upper() for one in positional]
