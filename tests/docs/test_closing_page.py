"""Runs docs/books/reports.md#close-a-month and its year-end audit, and compares the output."""

import csv
import io
import re
import subprocess
from collections import Counter
from decimal import Decimal
from pathlib import Path

from bitnexus.cluster.errors import ExitCode
from tests.programs import require_program
from tests.support.manual import code_blocks, text_of, write_files

_REPORTS, CLOSING = text_of("books/reports.md").split("\n## Close a month\n")
PAGE = CLOSING + text_of("examples/year-end.md")


def test_the_commands_print_what_the_page_shows(command, tmp_path, monkeypatch):
    def run(line):
        line = re.sub(r"\$\((.*?)\)", lambda found: run(found[1]).strip(), line)
        line += " --yes" * (" prepared sign " in line)
        program, _, arguments = line.partition(" ")
        if program != "bitnexus":
            return subprocess.check_output(line.split(), encoding="utf-8-sig")
        arguments, _, saved = arguments.partition(" > new.json && mv new.json ")
        output = command(arguments, int(line.partition("# exit code")[2] or 0)).stdout
        if saved:
            Path(saved).write_text(output)
        return output

    require_program("hledger")
    command("cluster upgrade")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LC_ALL", "C.UTF-8")
    write_files(PAGE)
    for language, text in code_blocks(PAGE, "sh|console"):
        if language == "sh":
            for line in text.replace("\\\n", "").splitlines():
                run(line)
        else:
            line, _, shown = text.partition("\n")
            output = run(line.removeprefix("$ "))
            pattern = ".*".join(map(re.escape, shown.rstrip().split("…")))
            assert re.fullmatch(pattern, output.rstrip(), re.DOTALL), output
    command("transfer assets:bank income:commission 1 EUR --date 2025-12-31", ExitCode.DECLINED)
    alone = "transfer expenses:write-offs assets:bank 1 EUR --sign clerk.pem"
    assert "signature" in command(alone, ExitCode.DECLINED).stderr
    check_journal(run)


def check_journal(run):
    """The auditor's queries select the right entries, and the sums equal the year's totals."""

    def memos(query):
        return {row["description"] for row in listed(query)}

    def listed(query):
        return list(
            csv.DictReader(io.StringIO(run(f"hledger -f books.journal print -O csv {query}")))
        )

    run("hledger -f books.journal check --strict")
    clerk, controller = (run(f"bitnexus key show {name}.pem") for name in ("clerk", "controller"))
    assert {"Goodwill"} == memos(f"tag:signer={clerk} tag:signer={controller}")
    queries = re.findall(r"`((?:not:|tag:|date:)[^`]*)`", PAGE)
    empty = ["tag:signer=KEY", "tag:recorded not:tag:^author$"]
    assert empty == [query for query in queries if not listed(query)]
    assert ({"Accrued fee"}, set()) == (memos("tag:after-lock"), memos("date2:2025"))
    run("bitnexus trial-balance --from 2025-01-01 --at 2025-12-31 --depth 2 --output year.csv")
    totals = list(csv.DictReader(io.StringIO(Path("year.csv").read_text(encoding="utf-8-sig"))))
    for side in ("debit", "credit"):
        sums = Counter()
        for row in listed("date:2025"):
            sums[":".join(row["account"].split(":")[:2])] += Decimal(row[side] or 0)
        assert {row["account"]: Decimal(row[side]) for row in totals if Decimal(row[side])} == +sums
