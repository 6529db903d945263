"""Runs both READMEs, the tutorial and docs/concepts/accounts.md against `bitnexus up`.

`tools/packages.py` runs the commands that install the ledger or run its tests, in a fresh clone.
"""

import json
import os
import re
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from bitnexus.cluster.cli.start.up import _psql_command
from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.local.postgres import find_programs
from tests.support.manual import code_blocks, examples, text_of
from tests.support.subprocesses import run_captured
from tools.packages import cluster

PROGRAMS = Path(sys.executable).parent
FAILURES = {"declined": ExitCode.DECLINED, "error": ExitCode.VERIFY_FAILED}
"""The exit code of an example, by the first word of its output."""
VARYING = re.compile(
    r"\w{8}-\w{4}-7\w{3}-\w{4}-\w{12}"  # a generated id
    r"|\d{4}-\d\d-\d\dT[\d:.]+Z"
    r'|(?:(?<=block )|(?<=index":)|(?<=term )|(?<=node))\d+'
    r"|(?<=local \()\w+"  # the cluster id
    r"|(?<=  )[\d,]+$|[\d,]+(?= operations| rules)",  # the counts of a chaos run
    re.MULTILINE,
)
"""Matches the values in the README's output that differ between runs."""


class Terminal:
    """Runs commands in the directory of a local cluster, whose ports replace 8001 to 8003."""

    def __init__(self, directory):
        self._directory, self._running = directory, ExitStack()
        self.variables = {"PATH": f"{PROGRAMS}{os.pathsep}{os.environ['PATH']}"}
        (directory / ".venv").symlink_to(sys.prefix)

    def up(self, *options):
        ready = self._running.enter_context(cluster(PROGRAMS, self._directory, *options))
        self._urls = [node["http"] for node in ready["nodes"]]
        self.variables["BITNEXUS_NODES"] = ",".join(self._urls)
        self.variables["CLUSTER_ID"] = json.loads(self.run("bitnexus status --json"))["cluster_id"]
        return ready

    def close(self):
        self._running.close()

    def run(self, command, code=0):
        """Run a shell command, check its exit code, and return its output or its error."""
        ended = run_captured(
            ["/bin/sh", "-c", self._with_real_ports(command)],
            cwd=self._directory,
            env=os.environ | self.variables,
        )
        assert code == ended.returncode, f"{command}\n{ended.stdout}{ended.stderr}"
        assert not (code == ExitCode.DECLINED and ended.stdout)
        return ended.stderr if code else ended.stdout

    def expect(self, command, shown):
        """Run a command, and compare its output with `shown`, in which `...` matches any text."""
        output = self.run(command, FAILURES.get(shown.partition(":")[0], 0))
        pattern = re.escape(shown.strip()).replace(r"\.\.\.", "(?s:.*)")
        assert re.fullmatch(pattern, output.strip()), f"{command}\n{output}"
        return output

    def run_program(self, program):
        """Run a Python program, and compare what it prints with its comments."""
        (self._directory / "program.py").write_text(self._with_real_ports(program))
        expected = re.findall(r"print\(.*  # (.*)", program)
        assert expected == self.run("python program.py").splitlines()

    def wait_for(self, command, text):
        deadline = time.monotonic() + 60
        while text not in self.run(command):
            assert time.monotonic() < deadline, f"{command} did not print {text}"
            time.sleep(0.1)

    def _with_real_ports(self, text):
        return re.sub(r"\b800([1-3])\b", lambda m: self._urls[int(m[1]) - 1].split(":")[-1], text)


@pytest.fixture
def terminal():
    """The path is short enough for PostgreSQL's socket, and has a space that needs quotes."""
    with tempfile.TemporaryDirectory(" x") as directory, closing(Terminal(Path(directory))) as one:
        yield one


def comparable(output):
    """Mask the varying values, and remove whitespace because the README wraps long lines."""
    return "".join(VARYING.sub("#", output).split())


def current_term(terminal):
    return json.loads(terminal.run("bitnexus status --json"))["term"]


@pytest.mark.postgres
@pytest.mark.timeout(400)
def test_the_readmes_and_the_accounts_page(terminal):
    ready = terminal.up()
    terminal.variables["PATH"] += f"{os.pathsep}{find_programs()}"
    (_, setup), *sessions = code_blocks(text_of("../README.md"), "sh|console")
    assert ["up", "test"] == re.findall(r"(?m)^\./tools/dev (\S+) +#", setup)
    term = current_term(terminal)
    for language, session in sessions:
        if language == "sh":
            terminal.run("set -e\n" + session)
            continue
        for command, shown in re.findall(r"(?m)^\$ ((?:.*\\\n)*.*)\n((?:[^$].*\n)*)", session):
            if command.startswith("leader="):
                terminal.variables["leader"] = terminal.run(f'{command} && printf %s "$leader"')
                continue
            if command.startswith("psql"):  # the copy lags behind the ledger
                terminal.wait_for(_psql_command(ready["postgres_dsn"]), "80.01")
            output = terminal.run(command)
            pattern = ".*".join(re.escape(comparable(part)) for part in shown.split("..."))
            assert re.fullmatch(pattern, comparable(output)), f"{command}\n{output}"
    assert term < current_term(terminal)
    assert "2\n" == terminal.run('grep -c event=node_started "data/$leader/log"')

    for program in examples("../tools/client/README.md", "python"):
        terminal.run_program(program)

    for text in examples("concepts/accounts.md", "sh"):
        terminal.run("set -e\n" + text.replace("HEX", "$CLUSTER_ID"))


@pytest.mark.timeout(400)
def test_the_tutorial(terminal):
    for language, text in code_blocks(text_of("tutorial.md"), "sh|console|python"):
        if re.search(r"pip install|bitnexus simulate|ledger_cluster", text):
            continue
        if "data.mdb" in text:
            terminal.close()
        if text == "bitnexus up\n":
            terminal.up("--postgres", "none")
        elif language == "python":
            # The same total in fewer payments. The long loop gives a reader time to kill a node.
            terminal.run_program(text.replace("(3000)", "(30)").replace('"0.01"', '"1.00"'))
        elif language == "sh":
            terminal.run("set -e\n" + text)
        else:
            for command, shown in re.findall(r"(?m)^\$ (.*)\n((?:[^$].*\n)*)", text):
                terminal.expect(command, shown)
