"""Runs docs/books/reconciliation.md and its cases in a shell, and compares the output."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.manual import code_blocks, text_of, write_files

PAGE = text_of("books/reconciliation.md") + text_of("examples/reconciliation-cases.md")


def test_the_commands_print_what_the_page_shows(served, command, tmp_path, monkeypatch):
    def run(line):
        code = int(line.partition("# exit code")[2] or 0)
        return command(line.removeprefix("bitnexus "), code).stdout

    monkeypatch.chdir(tmp_path)
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "BITNEXUS_NODES": served.url,
        "BITNEXUS_TOKEN": served.tokens["admin"],
    }
    write_files(PAGE)
    for language, text in code_blocks(PAGE, "sh|console"):
        if " > " in text:
            subprocess.run(["sh", "-c", text], env=environment, check=True, timeout=120)
            if "march.xlsx" in text:  # A second run fails, and must keep the report for April.
                again = subprocess.run(["sh", "-c", text], env=environment, check=False, timeout=60)
                assert 21 == again.returncode
        elif language == "sh":
            for line in text.splitlines():
                run(line)
        else:
            line, _, shown = text.partition("\n")
            output = run(line.removeprefix("$ "))
            pattern = ".*".join(map(re.escape, shown.split("…")))
            assert re.fullmatch(pattern, output, re.DOTALL), output
    assert Path("march.xlsx").exists()
    assert "2026-05-04" == json.loads(Path("last.json").read_text())["to"]
