"""Runs docs/books/reports.md#close-a-month and its year-end audit, each step with its token.

The tests then try the recipes as the people whom they should restrict.
"""

import csv
import io
import json
import re
import shlex
import shutil
import subprocess
import sys
from collections import Counter
from decimal import Decimal
from functools import partial
from pathlib import Path

import pytest

from bitnexus import AccessError, FileSigner
from bitnexus.cluster.errors import ExitCode
from tests.node.books_thread import _serve
from tests.node.cli_stage import run as run_command
from tests.programs import require_program
from tests.support.manual import DOCS, code_blocks, examples, text_of, write_files
from tests.support.own_cluster import trusting

_REPORTS, CLOSING = text_of("books/reports.md").split("\n## Close a month\n")
AUDIT = text_of("examples/year-end.md")
PAGE = CLOSING + AUDIT
WRITE_OFFS = "expenses:write-offs"
SELLER = "liabilities:sellers:2"


@pytest.fixture
def served(tmp_path_factory):
    yield from _serve(tmp_path_factory)


@pytest.fixture
def run(served, tmp_path, monkeypatch):
    """Run a line of the manual, whose comment can name a token and an exit code."""

    def run_line(line, token="admin"):  # noqa: S107 - a name
        line = re.sub(r"\$\((.*?)\)", lambda found: run_line(found[1]).strip(), line)
        line = line.replace("$CLUSTER_ID", cluster_id).replace("$NODE", served.url)
        line, _, comment = line.partition("#")
        token = found[1] if (found := re.match(r" as (\w+)", comment)) else token
        monkeypatch.setenv("BITNEXUS_TOKEN", served.tokens[token])
        line, _, saved = line.partition(" > new.json && mv new.json ")
        program, *words = shlex.split(line)
        if program == "bitnexus":
            result = run_command(*words, *(["--yes"] if "sign" in words else []))
            code = result.code
        else:
            words.insert(0, sys.executable if program == "python" else program)
            result = subprocess.run(words, capture_output=True, encoding="utf-8-sig", check=False)
            code = result.returncode
        assert int(comment.partition("exit code")[2] or 0) == code, (line, result.stderr)
        if words[:2] == ["token", "issue"] and not code:
            served.tokens[words[2]] = re.search(r"bnx_\S+", result.stdout)[0]
        if saved:
            Path(saved).write_text(result.stdout)
        return result.stdout + result.stderr if code else result.stdout

    with served.ledger() as ledger:
        ledger.upgrade_chain()
        cluster_id = ledger.cluster().cluster_id
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LC_ALL", "C.UTF-8")
    monkeypatch.setenv("BITNEXUS_NODES", served.url)
    return run_line


def test_the_commands_print_what_the_page_shows_and_the_controls_hold(run, served):
    require_program("hledger")
    write_files(PAGE)
    shutil.copy(DOCS / "examples/overrides.py", ".")
    Path("safeguarding.py").write_text(*examples("examples/year-end.md", "python"))
    opening, closing = re.split(r"(?<=--may lock\n```)", CLOSING)
    for text, token in ((opening, "admin"), (closing, "closer"), (AUDIT, "admin")):
        follow(text, run, token)
    check_journal(run)
    check_lock(run)
    for person in ("clerk", "controller"):
        check_one_person_moves_no_money(run, served, person)
    check_administrator(run, served)
    check_incomplete_exports(run)
    check_payments_into_the_protected_account(run, served)
    check_shortfall(run)
    check_unread_sellers(run)


def test_repeating_the_short_proof_finds_the_changes_that_an_adjustment_masks(run, served):
    with served.ledger() as ledger:
        for name in ("bank", "ada"):
            ledger.open_account(name, currency="EUR", floor=None)
        ledger.transfer("bank", "ada", "1000", "EUR", date="2025-02-02")
        with ledger.atomic() as group:
            group.lock_period("2025-02-28")
            group.lock_period(None)
            group.transfer("ada", "bank", "50", "EUR", date="2025-02-28")
        for day, amount in (("2025-03-31", "700"), ("2025-12-31", "0.01")):
            ledger.lock_period(day, reopen=True)
            ledger.lock_period(None)
            ledger.transfer("ada", "bank", amount, "EUR", date=day)
            ledger.lock_period(day, reopen=True)
        index = ledger.block("latest").index
    balances = []
    while True:
        year = f"ada --from 2025-01-01 --to 2025-12-31 --short --at-index {index}"
        run(f"bitnexus statement {year} --proof {index}.jsonl")
        trust = trusting(f"{index}.jsonl")
        proved = json.loads(run(f"bitnexus proof verify {index}.jsonl {trust} --json"))
        balances.append(proved["closing_balance"])
        if (warning := proved["warnings"].get("changed_after_lock")) is None:
            break
        named = int(re.search(r"Block (\d+)", warning)[1])
        index = index - 1 if named == index else named
    assert ["249.99", "250.00", "950.00", "950.00", "1000.00"] == balances


def test_the_recipes_for_test_systems_and_booking_dates_restrict_their_tokens(run, served):
    for heading in ("Tokens for a test system", "Booking dates"):
        follow(text_of("operate/access.md", heading).replace("issue ada", "issue eva"), run)
    run("bitnexus account open ada:main --currency USD --floor none")
    refused(run, "transfer test:bank ada:main 1 TEST_USD", "ci", ExitCode.DECLINED)
    refused(run, "account open test:usd --currency USD --floor none", "ci")
    with served.ledger("eva") as ledger:
        ledger.open_account("ada:savings", currency="USD")
        with pytest.raises(AccessError, match="too far from today"):
            ledger.transfer("ada:main", "ada:savings", "1", "USD", date="2099-01-01")


def follow(page, run, token="admin"):  # noqa: S107 - a name
    for language, text in code_blocks(page, "sh|console"):
        if language == "sh":
            for line in text.replace("\\\n", "").splitlines():
                run(line, "teller" if line.startswith("bitnexus import") else token)
        else:
            line, _, shown = text.partition("\n")
            output = run(line.removeprefix("$ "), token)
            pattern = ".*".join(map(re.escape, shown.rstrip().split("…")))
            assert re.fullmatch(pattern, output.rstrip(), re.DOTALL), output


def refused(run, line, token, code=ExitCode.NOT_ALLOWED):
    return run(f"bitnexus {line} # as {token}, exit code {code.value}")


def approved_hold(served):
    with served.ledger("clerk", signer=[FileSigner("clerk.pem"), FileSigner("spare.pem")]) as both:
        return both.transfer(WRITE_OFFS, SELLER, "5", "EUR", hold_s=600).id


def check_lock(run):
    """The closer can only close, and a bookkeeper cannot change a locked month."""
    for line in (
        "lock-period 2025-12-30",
        "lock-period none",
        "token issue payer --may pay --all-accounts",
        f"transfer assets:bank {SELLER} 1 EUR",
        f"account update {SELLER} --floor none",
    ):
        refused(run, line, "closer")
    for command, code in (("issue", ExitCode.REFUSED), ("new --file a.toml", ExitCode.CONFIG)):
        error = refused(run, f"token {command} scoped --may lock --user ada", "admin", code)
        assert "cannot be combined with the lock right" in error
    for line in (
        f"transfer assets:bank {SELLER} 1 EUR --date 2025-12-31",
        "import bank-2025-11.csv --account assets:bank --from book --undo",
    ):
        assert "locked" in refused(run, line, "teller", ExitCode.DECLINED)


def check_one_person_moves_no_money(run, served, person):
    hold = approved_hold(served)
    for line in (
        f"transfer income:commission {SELLER} 30 EUR",
        f"transfer {SELLER} {WRITE_OFFS} 30 EUR",
        f"reverse {WRITE_OFFS}:goodwill-1",
        f"void {hold}",
        f"capture {hold}",
        f"account open {WRITE_OFFS}-2 --currency EUR",
        f"account update {WRITE_OFFS} --keys $(bitnexus key show {person}.pem)",
        f"transfer {WRITE_OFFS} {SELLER} 1 EUR --date 2026-01-15 --sign clerk.pem --sign spare.pem",
        "lock-period 2025-12-30",
    ):
        refused(run, line, person)
    alone = f"transfer {WRITE_OFFS} {SELLER} 1 EUR --sign {person}.pem"
    run(f"bitnexus key new {person}-2.pem")
    for line in (alone, f"{alone} --sign {person}-2.pem"):
        assert "signature" in refused(run, line, person, ExitCode.DECLINED)


def check_administrator(run, served):
    """An administrator can do what the page says, and the auditor's list shows each step."""
    key = run("bitnexus key show clerk.pem").strip()
    refused(run, f"transfer {WRITE_OFFS} {SELLER} 1 EUR", "admin", ExitCode.DECLINED)
    refused(run, f"account update {WRITE_OFFS} --keys {key}", "admin", ExitCode.DECLINED)
    with served.ledger() as ledger:
        ledger.revoke_token("controller")
        served.tokens["impostor"] = ledger.issue_token(
            "controller", may=["pay", "force"], all_accounts=True
        ).secret
        with served.ledger("impostor") as impostor:
            impostor.transfer("income:commission", SELLER, "30", "EUR", force=True)
            impostor.reverse(f"{WRITE_OFFS}:goodwill-1")
            impostor.capture(approved_hold(served))
            impostor.void(approved_hold(served))
        ledger.open_account("overdraft", currency="EUR", floor="-5")
        ledger.update_account("overdraft", closed=True)
        ledger.update_account("overdraft", closed=False)
        ledger.update_account(WRITE_OFFS, frozen="all")
        with ledger.atomic() as group:
            group.lock_period(None)
            group.update_account(SELLER, floor="-1", ceiling="9000", keys=[key])
            group.transfer("income:commission", SELLER, "7", "EUR", date="2025-11-02")
            group.transfer("income:commission", "assets:bank", "8", "EUR", date="2026-01-01")
            group.lock_period("2025-12-31")
    run("bitnexus export --node $NODE --what blocks --output ledger.jsonl --resume")
    listed = re.sub(r"block \d+,? | [0-9a-f-]{36}", "", run("python overrides.py ledger.jsonl"))
    moved = f"'income:commission' -7.00 EUR, '{SELLER}' 7.00 EUR"
    assert [
        "  lock_period by admin: moved the lock from 2025-12-31 to none",
        f"    admitted on 2025-11-02: transfer by admin: {moved}",
        "Accounts opened with a negative floor or no floor",
        "  open by admin: 'assets:bank' with floor none",
        "  open by admin: 'income:commission' with floor none",
        "  open by admin: 'expenses:bank-fees' with floor none",
        f"  open by admin: '{WRITE_OFFS}' with floor none",
        "  open by admin: 'overdraft' with floor -5.00",
        "Changed controls",
        "  update by admin: closed of 'overdraft': False -> True",
        "  update by admin: closed of 'overdraft': True -> False",
        f"  update by admin: frozen of '{WRITE_OFFS}': None -> all",
        f"  update by admin: keys of '{SELLER}': None -> ['{key}']",
        f"  update by admin: threshold of '{SELLER}': None -> 1",
        f"  update by admin: floor of '{SELLER}': 0.00 -> -1.00",
        f"  update by admin: ceiling of '{SELLER}': None -> 9000.00",
        "Forced operations",
        f"  transfer by controller: 'income:commission' -30.00 EUR, '{SELLER}' 30.00 EUR",
        "Entries without an account's threshold",
        f"  reverse by controller: '{WRITE_OFFS}' 30.00 EUR, 0 of 2 signatures",
        f"  capture by controller: '{WRITE_OFFS}' -5.00 EUR, 0 of 2 signatures",
        f"  void by controller: '{WRITE_OFFS}' 0.00 EUR, 0 of 2 signatures",
        f"  update by admin: '{WRITE_OFFS}' 0.00 EUR, 0 of 2 signatures",
        f"  transfer by admin: '{SELLER}' 7.00 EUR, 0 of 1 signatures",
        "Token names that were issued twice",
        "  controller: issued in by admin",
        "  controller: issued in by admin",
        "Authors without a valid token in the chain",
    ] == listed.splitlines()[4:-2]
    assert ["admin", "teller"] == re.findall(r"(\w+): \d+ operations", listed)


def check_incomplete_exports(run):
    """The list fails for a damaged export, and shows where a shortened export ends."""
    lines = Path("ledger.jsonl").read_text(encoding="utf-8").splitlines(keepends=True)
    for error, kept in {
        "the file is empty": [],
        "block 0 is missing": lines[1:],
        "block 2 is missing": lines[:2] + lines[3:],
        "line 3 is incomplete": [*lines[:2], lines[2][:100]],
        "line 1 is not a block": ["{}"],
    }.items():
        Path("cut.jsonl").write_text("".join(kept), encoding="utf-8")
        output = run("python overrides.py cut.jsonl # exit code 1")
        assert output.startswith(f"Cannot read cut.jsonl: {error}")
    assert run("python overrides.py absent.jsonl # exit code 1").startswith("Cannot read")
    assert run("python overrides.py # exit code 2").startswith("usage:")
    Path("cut.jsonl").write_text("".join(lines[:3]), encoding="utf-8")
    heading = f"Blocks 0 to 2, the last recorded at {json.loads(lines[2])['timestamp']}\n"
    assert run("python overrides.py cut.jsonl").startswith(heading)


def check_payments_into_the_protected_account(run, served):
    """One person can end a hold that pays into the account, but cannot reverse a transfer."""
    run(f"bitnexus account update {WRITE_OFFS} --frozen none")
    with served.ledger() as ledger:
        credit = partial(ledger.transfer, "income:commission", WRITE_OFFS, "5", "EUR")
        for command in ("capture", "void"):
            run(f"bitnexus {command} {credit(hold_s=600).id} # as clerk")
        alone = f"reverse {credit().id} --sign clerk.pem"
    assert "signature" in refused(run, alone, "clerk", ExitCode.DECLINED)


def check_shortfall(run):
    """Neither a false deposit nor another seller's debt hides a shortfall."""
    run("bitnexus account open liabilities:sellers:3 --currency EUR --floor none")
    for source in ("assets:bank", "liabilities:sellers:3"):
        run(f"bitnexus transfer {source} liabilities:sellers:1 200 EUR")
        assert "surplus -" in run("python safeguarding.py 1495.50 # exit code 3")
        run(f"bitnexus transfer liabilities:sellers:1 {source} 200 EUR")
    run("python safeguarding.py 1495.50")


def check_unread_sellers(run):
    """A check that cannot read every seller fails, with another exit code than a shortfall."""
    run("bitnexus token issue partial --may read --user liabilities:sellers:1")
    for token in ("clerk", "partial"):
        assert "AccessError" in run(f"python safeguarding.py 9999 # as {token}, exit code 1")
    program = Path("safeguarding.py").read_text()
    for right, wrong in (("sellers:", "seller:"), ('"EUR"', '"USD"')):
        Path("mistyped.py").write_text(program.replace(right, wrong))
        assert run("python mistyped.py 9999 # exit code 1").startswith("No account matches")


def check_journal(run):
    """The auditor's queries select the right entries, and the sums equal the year's totals."""

    def memos(query):
        return {row["description"] for row in listed(query)}

    def listed(query):
        return list(
            csv.DictReader(io.StringIO(run(f"hledger -f books.journal print -O csv {query}")))
        )

    run("hledger -f books.journal check --strict")
    clerk, controller = (
        run(f"bitnexus key show {name}.pem").strip() for name in ("clerk", "controller")
    )
    assert {"Goodwill"} == memos(f"tag:signer={clerk} tag:signer={controller}")
    queries = re.findall(r"`((?:not:|tag:|date:)[^`]*)`", PAGE)
    unused = ["original", "hold-key", "unlisted-key", "group-account", "group-period"]
    empty = ["tag:signer=KEY", *(f"tag:{name}" for name in unused), "tag:recorded not:tag:^author$"]
    assert empty == [query for query in queries if not listed(query)]
    assert ({"Accrued fee"}, set()) == (memos("tag:after-lock"), memos("date2:2025"))
    run("bitnexus trial-balance --from 2025-01-01 --at 2025-12-31 --depth 2 --mirrored -o year.csv")
    totals = list(csv.DictReader(io.StringIO(Path("year.csv").read_text(encoding="utf-8-sig"))))
    for side in ("debit", "credit"):
        sums = Counter()
        for row in listed("date:2025"):
            sums[":".join(row["account"].split(":")[:2])] += Decimal(row[side] or 0)
        assert {row["account"]: Decimal(row[side]) for row in totals if Decimal(row[side])} == +sums
