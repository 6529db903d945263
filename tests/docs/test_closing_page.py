"""Runs the commands of docs/closing.md, including hledger, and compares their output."""

import re
import subprocess
from pathlib import Path

import pytest

from bitnexus.node.process.errors import ExitCode
from tests.house_rules import ROOT
from tests.node.books_thread import command, node_log, served
from tests.programs import require_program

__all__ = ["command", "node_log", "served"]

PAGE = (ROOT / "docs/closing.md").read_text(encoding="utf-8")


@pytest.mark.cluster
@pytest.mark.usefixtures("node_log")
def test_the_commands_print_what_the_page_shows(command, tmp_path, monkeypatch):
    def run(line):
        program, _, arguments = line.partition(" ")
        if program != "bitnexus":
            return subprocess.check_output(line.split(), encoding="utf-8-sig")
        arguments, _, saved = arguments.partition(" > new.json && mv new.json ")
        output = command(arguments, int(line.partition("# exit code")[2] or 0)).stdout
        if saved:
            Path(saved).write_text(output)
        return output

    require_program("hledger")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LC_ALL", "C.UTF-8")
    for name, text in re.findall(r"(?s)`(\w+\.\w+)`:\n\n```(?:csv|text)\n(.*?)```", PAGE):
        Path(name).write_text(text)
    for language, text in re.findall(r"(?s)```(sh|console)\n(.*?)```", PAGE):
        if language == "sh":
            for line in text.splitlines():
                run(line)
        else:
            line, _, shown = text.partition("\n")
            output = run(line.removeprefix("$ "))
            pattern = ".*".join(map(re.escape, shown.rstrip().split("…")))
            assert re.fullmatch(pattern, output.rstrip(), re.DOTALL), output
    command("transfer assets:bank income:commission 1 EUR --date 2025-12-31", ExitCode.DECLINED)
