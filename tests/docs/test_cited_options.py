"""Every command and option that the manual cites exists."""

import re

import typer

from bitnexus.cluster.cli.app import app
from tests.house_rules import ROOT

PAGES = {ROOT / "README.md", *ROOT.glob("docs/**/*.md")} - {*ROOT.glob("docs/development/*")}
PROGRAM = typer.main.get_command(app)
CONTEXT = typer.Context(PROGRAM)
FENCED = re.compile(r"(?s)```(\w*)\n(.*?)```")
OPTION = re.compile(r"(?<![^\s\[])--[a-z][a-z0-9-]*")
FOREIGN_OPTIONS = """--delete-emptydir-data --force-reinstall --join-output --ledger-*
    --location-trusted --preload --server-side --set""".split()
"""The options of other programs that the manual cites without their command."""


def options_of(command):
    return {"--help", *(name for one in command.params for name in one.opts + one.secondary_opts)}


def commands_in(command, path=()):
    yield path, command
    for name in command.list_commands(CONTEXT) if hasattr(command, "list_commands") else ():
        yield from commands_in(command.get_command(CONTEXT, name), (*path, name))


OPTIONS = {path: options_of(command) for path, command in commands_in(PROGRAM)}
GROUPS = {path[:-1] for path in OPTIONS}


def unknown_words(call):
    """Return the unknown command, or the unknown options, in the arguments of `bitnexus`."""
    path = ()
    for word in call.split():
        if path not in GROUPS or not re.fullmatch(r"[a-z][a-z-]*", word):
            break
        if (path := (*path, word)) not in OPTIONS:
            return [word]
    known = set().union(*(names for one, names in OPTIONS.items() if one[: len(path)] == path))
    return [option for option in OPTION.findall(call) if option not in known]


def wrong_citations(text):
    spans = re.findall(r"`([^`]+)`", FENCED.sub("", text))
    scripts = [code for language, code in FENCED.findall(text) if language in {"sh", "console"}]
    code = "\n".join(spans + scripts).replace("\\\n", " ")
    code = re.sub(r"'[^'\n]*'|\"[^\"\n]*\"", "TEXT", code)
    start = r"(?m)(?:^ *|\$ |[(|&;] ?|bin/|-u bitnexus )bitnexus "
    calls = re.findall(start + r"([^|&;#()\n]+)", code)
    calls += [one for one in spans if tuple(one.split()[:1]) in OPTIONS and OPTION.search(one)]
    calls += [one for one in spans if OPTION.match(one) and one.split()[0] not in FOREIGN_OPTIONS]
    return [f"{word} in {call}" for call in calls for word in unknown_words(call)]


def test_the_manual_cites_only_commands_and_options_that_exist():
    assert [] == [
        f"{page.relative_to(ROOT)}: {wrong}"
        for page in sorted(PAGES)
        for wrong in wrong_citations(page.read_text("utf-8"))
    ]


def test_wrong_citations_are_reported():
    page = (
        "`bitnexus doctor --data-dir DIR`, `token issue --demo`, `--gone` and `up --demo`\n"
        "```sh\nbitnexus account create ada\nbitnexus status \\\n  --floor | jq --raw-output\n```"
    )
    expected = ["--data-dir", "create", "--floor", "--demo", "--gone"]
    assert expected == [one.split()[0] for one in wrong_citations(page)]
