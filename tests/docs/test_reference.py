"""The generated pages in docs/reference/ and the TypeScript types are up to date."""

import ast
import json
import re

import bitnexus
from bitnexus.node.api.openapi import make_document
from bitnexus.node.api.routes import ROUTES
from tools import typescript_types
from tools.public_api import all_commands
from tools.reference import COMMAND, DIRECTORY, pages


def test_the_reference_is_up_to_date():
    written = {page.name: page.read_text(encoding="utf-8") for page in DIRECTORY.glob("*.md")}
    written = {name: text for name, text in written.items() if text.startswith("<!-- Generated")}
    expected = pages()
    outdated = sorted(
        name for name in written | expected if written.get(name) != expected.get(name)
    )
    assert not outdated, f"docs/reference/ is outdated ({', '.join(outdated)}). Run: {COMMAND}"


def test_the_typescript_types_are_up_to_date():
    is_current = typescript_types.module(COMMAND) == typescript_types.PATH.read_text("utf-8")
    assert is_current, f"{typescript_types.PATH} is outdated. Run: {COMMAND}"


def test_the_python_reference_has_every_public_name():
    headings = set(re.findall(r"(?m)^#+ (\S+)$", (DIRECTORY / "python.md").read_text("utf-8")))
    methods = {f"Ledger.{name}" for name in dir(bitnexus.Ledger) if not name.startswith("_")}
    assert set() == {*bitnexus.__all__, *methods} - headings


def test_the_python_reference_has_the_type_of_every_argument():
    page = (DIRECTORY / "python.md").read_text("utf-8")
    signatures = re.findall(r"(?s)```text\n(?:await )?(.*?)\n```", page)
    arguments = [
        (text.partition("(")[0], node)
        for text in signatures
        for node in ast.walk(ast.parse(f"def {text}: ..."))
        if isinstance(node, ast.arg)
    ]
    assert len(arguments) > len(signatures)
    section = page.partition("## Common arguments")[2].partition("\n## ")[0]
    common = re.findall(r"(?m)^- `(\w+): .+`$", section)
    untyped = [(function, node.arg) for function, node in arguments if node.annotation is None]
    assert [] == [(function, name) for function, name in untyped if name not in common]
    assert [] == re.findall(r"\w+(?<!Path)Like\b|Unpack\[", "".join([*signatures, section]))


def plain(text):
    return " ".join(text.replace("\\", "").split()).rstrip(".")


def descriptions(part):
    if isinstance(part, dict):
        if isinstance(part.get("description"), str):
            yield part["description"]
        part = [value for key, value in part.items() if key != "headers"]
    for child in part if isinstance(part, list) else ():
        yield from descriptions(child)


def test_the_command_reference_has_every_help_text():
    page = plain((DIRECTORY / "commands.md").read_text("utf-8"))
    helps = [
        one.help
        for _, command in all_commands()
        for one in (command, *command.params)
        if "--json" not in getattr(one, "opts", ()) and not one.hidden
    ]
    assert [] == [text for text in helps if plain(text) not in page]


def test_the_route_reference_has_every_description():
    page = plain((DIRECTORY / "routes.md").read_text("utf-8")).replace("`", "")
    document = json.loads(make_document(ROUTES, version=""))
    whole = descriptions([document["paths"], document["components"]["schemas"]])
    texts = {paragraph for text in whole for paragraph in text.split("\n\n")}
    lists_of_values = {text for text in texts if re.fullmatch(r"(\w+, )+\w+ or \w+", text)}
    assert [] == [
        text for text in texts - lists_of_values if plain(text).replace("`", "") not in page
    ]
