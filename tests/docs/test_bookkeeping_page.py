"""Runs docs/books/importing.md and the reports of docs/books/reports.md, and checks the output."""

import re
import shutil
import subprocess
from pathlib import Path

from tests.support.manual import code_blocks, text_of

REPORTS, _CLOSING = text_of("books/reports.md").split("\n## Close a month\n")
BLOCKS = code_blocks(text_of("books/importing.md") + REPORTS, r"\w+")


def test_the_commands_print_what_the_page_shows(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("march.csv").write_text(dict(BLOCKS)["csv"])
    for language, text in BLOCKS:
        if language == "console":
            line, _, shown = text.partition("\n")
            pattern = ".*".join(map(re.escape, shown.split("…")))
            output = command(line.removeprefix("$ bitnexus ")).stdout
            assert re.fullmatch(pattern, output, re.DOTALL), output
        elif language == "sh":
            for program, _, arguments in (line.partition(" ") for line in text.splitlines()):
                if program == "bitnexus":
                    command(arguments)
                elif path := shutil.which(program):
                    subprocess.run([path, *arguments.split()], check=True)
    assert {"march.csv", "bank.xlsx", "books.journal"} == {path.name for path in tmp_path.iterdir()}
