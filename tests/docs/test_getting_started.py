"""Runs the examples of both READMEs, the tutorial and docs/accounts.md against `bitnexus up`."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from bitnexus.node.process.errors import ExitCode
from tools.packages import cluster

pytestmark = pytest.mark.cluster

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(sys.executable).parent


class Terminal:
    """Runs commands in the directory of a local cluster, whose ports replace 8001 to 8003."""

    def __init__(self, directory, urls):
        self._directory, self._urls = directory, urls
        self._variables = {
            "PATH": f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}",
            "BITNEXUS_NODES": ",".join(urls),
        }
        self._variables["CLUSTER_ID"] = json.loads(self.run("bitnexus status --json"))["cluster_id"]

    def run(self, command, code=0):
        """Run a shell command, check its exit code, and return its output or its error."""
        ended = subprocess.run(
            ["/bin/sh", "-c", self._with_real_ports(command)],
            cwd=self._directory,
            env=os.environ | self._variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert code == ended.returncode, f"{command}\n{ended.stderr}"
        assert not (code and ended.stdout)
        return ended.stderr if code else ended.stdout

    def run_program(self, program):
        """Run a Python program, and compare what it prints with its comments."""
        (self._directory / "program.py").write_text(self._with_real_ports(program))
        expected = re.findall(r"print\(.*  # (.*)", program)
        assert expected == self.run("python program.py").splitlines()

    def _with_real_ports(self, text):
        return re.sub(r"\b800([1-3])\b", lambda m: self._urls[int(m[1]) - 1].split(":")[-1], text)


@pytest.fixture
def terminal(tmp_path):
    with cluster(PROGRAMS, tmp_path, "--postgres", "none") as ready:
        yield Terminal(tmp_path, [node["http"] for node in ready["nodes"]])


def blocks(page, languages):
    text = (ROOT / page).read_text(encoding="utf-8")
    return re.findall(rf"(?s)```({languages})\n(.*?)```", text)


def test_the_readmes_and_the_accounts_page(terminal):
    (quick_start,) = (text for _, text in blocks("README.md", "sh") if "order-17" in text)
    *lines, conclusion = filter(None, quick_start.splitlines())
    outputs = [terminal.run(line, ExitCode.DECLINED * ("# declined" in line)) for line in lines]
    *_, payment, _, declined, balance, _, verified = outputs
    assert declined.startswith(lines[-4].partition("# ")[2])
    assert lines[-3].partition("# ")[2] + "\n" == balance
    assert verified.splitlines()[-1].startswith(conclusion.removeprefix("# "))
    replay, _, after_refund = terminal.run(lines[-6]).rpartition("\n\n")
    assert (payment, True) == (f"{replay}\n", "remaining" in after_refund)
    assert balance == terminal.run(lines[-3])

    for _, program in blocks("README.md", "python") + blocks("tools/client/README.md", "python"):
        terminal.run_program(program)

    for _, text in blocks("docs/accounts.md", "sh"):
        terminal.run("set -e\n" + text.replace("HEX", "$CLUSTER_ID"))


def test_the_tutorial(terminal):
    """tools/packages.py covers the installation and the section on testing."""
    for language, text in blocks("docs/tutorial.md", "sh|console|python"):
        if re.search(r"pip install|bitnexus up|bitnexus simulate|ledger_cluster", text):
            continue
        if language == "python":
            terminal.run_program(text)
        elif language == "sh":
            terminal.run("set -e\n" + text)
        else:
            for command, shown in re.findall(r"(?m)^\$ (.*)\n((?:[^$].*\n)*)", text):
                output = terminal.run(command, ExitCode.DECLINED * shown.startswith("declined"))
                assert re.fullmatch(re.escape(shown).replace(r"\.\.\.", "(?s:.*)"), output)
