"""The generated pages in docs/reference/ and the TypeScript types are up to date."""

import ast
import re

import bitnexus
from tools import typescript_types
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
    assert [] == [(function, node.arg) for function, node in arguments if node.annotation is None]
    assert [] == re.findall(r"\w+(?<!Path)Like\b|Unpack\[", "".join(signatures))
