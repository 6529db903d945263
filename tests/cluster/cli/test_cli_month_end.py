"""Closing a month on the command line."""

import datetime as dt
import io
import sys

import httpx
import pytest

from bitnexus.cluster.bookkeeping.far_dates import far_date_text
from bitnexus.cluster.cli.accounts.far_dates import question_dates
from bitnexus.cluster.errors import CommandError, ExitCode
from tests.cluster.cli.tables import csv_rows, sheet_rows
from tests.support.own_cluster import trusting

MARCH = "--from 2020-03-01 --at 2020-03-31"


def test_march_is_reported_and_issued_again(command, tmp_path):
    for name in ("bank", "shop", "shop:tips"):
        command(f"account open {name} --currency EUR --floor none")
    for route, day in (("bank shop 100", "02-29"), ("shop shop:tips 7", "03-31")):
        paid = command(f"transfer {route} EUR --date 2020-{day} --json")
        assert f"the booking date 2020-{day} is" in paid.stderr
    index = paid.document["index"]
    statement = "statement shop --from 2020-03-01 --to 2020-03-31 --format csv"
    first, table = command(statement).stdout, command(f"trial-balance {MARCH}").stdout
    assert f"as of block {index}" in first
    assert [
        "account opening in out balance currency",
        "bank -100.00 0.00 0.00 -100.00 EUR",
        "shop 100.00 7.00 7.00 100.00 EUR",
        "shop (own) 100.00 0.00 7.00 93.00 EUR",
        "shop:tips 0.00 7.00 0.00 7.00 EUR",
        "",
        "sum 0.00 7.00 7.00 0.00 EUR",
        f"3 accounts as of block {index}, booked from 2020-03-01 through 2020-03-31",
    ] == [" ".join(line.split()) for line in table.splitlines()]
    command("transfer bank shop 1 EUR --date 2020-03-20")
    command("lock-period 2020-03-31")
    assert first != command(statement).stdout
    assert first == command(f"{statement} --at-index {index}").stdout
    assert table == command(f"trial-balance {MARCH} --at-index {index}").stdout
    groups = command("trial-balance shop --json").document["groups"]
    assert ("101.00", "94.00") == (groups[0]["balance"], groups[0]["own"]["balance"])
    for name in ("march.csv", "march.xlsx"):
        command(f"trial-balance {MARCH} --match shop --output {tmp_path / name}")
    (line,) = csv_rows((tmp_path / "march.csv").read_bytes().decode("utf-8-sig"))
    cells = f"shop,EUR,100.00,1.00,7.00,94.00,2020-03-01,2020-03-31,{line['block']},yes"
    assert cells == ",".join(line.values())
    (row,) = sheet_rows(tmp_path / "march.xlsx")
    assert (94, dt.date(2020, 3, 31), int(line["block"])) == (
        row["balance"],
        row["to"],
        row["block"],
    )
    for wrong in (
        f"{MARCH} --by time",
        f"-o {tmp_path}/a.pdf",
        "--from 2021-01-01 --at 2020-01-01",
    ):
        command(f"trial-balance {wrong}", code=ExitCode.USAGE)


def test_moving_the_lock_back_names_the_reopened_dates(command):
    assert "reopened" not in command("lock-period 2020-11-30").stderr
    for day, before in (("2020-01-30 --reopen", "2020-11-30"), ("none", "2020-01-30")):
        assert f"reopened booking dates through {before}" in command(f"lock-period {day}").stderr


def test_a_replayed_lock_reports_the_lock_in_force(command):
    lock, lift = "lock-period 2020-12-31 --id close-2020", "lock-period none --id reopen-2020"
    first = command(f"{lock} --json").document
    assert "warning" not in command(lock).stderr
    command(lift)
    assert command(lock).stdout.startswith("no booking date is locked")
    replay = command(f"{lock} --json")
    assert (first, True) == (replay.document, "a later lock has replaced it" in replay.stderr)
    command(f"{lock}-again")
    replay = command(lift)
    assert "through 2020-12-31 are locked" in replay.stdout
    assert "this reopened" not in replay.stderr
    command("lock-period none")


@pytest.mark.parametrize(
    ("change", "undo", "term"),
    [
        ("update --frozen all", "update --frozen none", "frozen"),
        ("close", "reopen", "closed"),
        ("update --floor -5 --ceiling none", "update --floor 0", "floor"),
        ("update --metadata '{\"a\": 1.5}'", "update --metadata {}", "metadata"),
    ],
)
def test_a_replayed_update_warns_that_it_was_undone(served, command, change, undo, term):
    shop = served.open()[2]
    line = f"account {change} {shop} --id change-{shop}"
    assert ["", ""] == [command(line).stderr for _ in range(2)]
    assert "" == command(f"account {undo} {shop}").stderr
    replay = command(line)
    assert (
        f"{shop} is open: balance 0.00 EUR, floor 0.00 (text id change-{shop})\n" == replay.stdout
    )
    assert f"a later update has changed `{term}`." in replay.stderr


def test_a_replayed_hold_shows_its_current_status(served, command):
    _, ada, shop = served.open()
    line = f"transfer {ada} {shop} 5 EUR --hold 600 --id hold-{ada}"
    assert ["", ""] == [command(line).stderr for _ in range(2)]
    command(f"void hold-{ada}")
    assert "voided" in command(line).stdout
    replay = command(f"{line} --json")
    assert ("held", True) == (replay.document["status"], "now voided" in replay.stderr)


def test_plain_text_is_not_written_to_a_workbook(served, command, tmp_path):
    for line in ("journal", f"export --node {served.url}"):
        assert "plain text" in command(f"{line} -o {tmp_path}/j.XLSX", ExitCode.USAGE).error
    assert [] == list(tmp_path.iterdir())


def test_an_auditors_mistakes_are_explained(served, command, tmp_path):
    command("account open bank --currency EUR --floor none")
    command("account open Müller --currency EUR")
    command("transfer bank Müller 5 EUR --date 2020-03-20 --reference INV-3")
    proof, export, report = (tmp_path / name for name in ("p.jsonl", "all.jsonl", "march.csv"))
    statement = "statement Müller --from 2020-03-01 --to 2020-03-31"
    proved = command(f"{statement} --proof {proof}").stdout
    assert "no entry is missing from 2020-03-01 to 2020-03-31" in proved
    command(f"{statement} --output {report}")
    command(f"export --node {served.url} --output {export}")
    trust = trusting(proof)
    proof.write_bytes(proof.read_bytes()[:500])
    export.write_bytes(export.read_bytes().replace(b"\n", b"\r\n"))
    for line, advice in (
        (f"proof verify {proof}", "is truncated"),
        (f"proof verify {report}", "a report contains no proof"),
        (f"proof verify {export}", "verify --export"),
        (f"proof verify {export}.proof", "verify --export"),
        (f"verify --export {export}", "CRLF"),
    ):
        assert advice in command(f"{line} {trust}", code=ExitCode.VERIFY_FAILED).stderr
    assert "not a reference" in command("proof get INV-3", code=ExitCode.NOT_FOUND).stderr
    invalid = command("statement bank --to 2020-11-31", code=16)
    assert "2020-11-31 does not exist" in invalid.stderr
    url = f"{served.url}/api/v1/ledger/accounts?contains=MULLER"
    found = httpx.get(url, auth=("any", served.tokens["admin"]), timeout=60).json()
    assert ["Müller"] == [one["account"] for one in found["accounts"]]


@pytest.mark.parametrize(("days", "is_far"), [(364, 0), (366, 1), (-728, 0), (-730, 1)])
def test_far_dates(days, is_far):
    day = dt.datetime.now(dt.UTC).date() + dt.timedelta(days=days)
    assert is_far == bool(far_date_text(day.isoformat()))


def test_terminal_must_confirm_a_far_date(monkeypatch):
    class Terminal(io.StringIO):
        def isatty(self):
            return True

    monkeypatch.setattr(sys, "stdin", Terminal("y\n\n"))
    monkeypatch.setattr(sys, "stderr", Terminal())
    question_dates([None, "2962-03-01"])
    assert "years in the future. Use it anyway? [y/N]" in sys.stderr.getvalue()
    with pytest.raises(CommandError, match="nothing was recorded"):
        question_dates(["2962-03-01"])
