"""`journal --authors` shows originals, approvals and controls. `token issue` warns of reuse."""

import csv
import os
import re
import subprocess

import pytest

from tests.programs import require_program
from tests.support.approval_cases import record_cases

NEW_TAGS = "original|hold-key|unlisted-key|group-account|group-period"


@pytest.fixture(scope="module")
def cases(served, tmp_path_factory):
    return record_cases(served, tmp_path_factory.mktemp("keys"))


def hledger(file, query):
    """Return the ids of the entries that a query selects."""
    words = [require_program("hledger"), "-f", file, "print", "-O", "csv", "--strict", query]
    text = subprocess.check_output(words, text=True, env=os.environ | {"LC_ALL": "C.UTF-8"})
    return {row["code"] for row in csv.DictReader(text.splitlines())}


def test_each_entry_has_exactly_its_tags(command, cases):
    journal = command("journal --authors").stdout
    listed = [("hold-key", key) for key in cases.listed]
    foreign = [("unlisted-key", key) for key in cases.foreign]
    expected = {
        "approved": [],
        "capture": [("original", cases.hold.id), *listed],
        "reversal": [("original", cases.entries["approved"].id), *foreign],
        "foreign capture": [
            ("original", cases.foreign_hold.id),
            *(("hold-key", key) for key in cases.foreign),
            *foreign,
        ],
        "idle source": [],
        "posting of zero": [("original", cases.entries["idle source"].id), *foreign],
        "capture of a group": [
            ("original", cases.entries["capture of a group"].original),
            ("group-account", "bob"),
        ],
        "before the keys": foreign,
        "unfrozen": [("group-account", "ada%2C kind: x")],
        "reopened": [("group-period", "none"), ("group-period", "2020-01-31")],
        "only metadata": [],
    }
    assert expected.keys() == cases.entries.keys()
    for name, transfer in cases.entries.items():
        (heading,) = re.findall(rf".*\({transfer.id}\).*", journal)
        assert expected[name] == re.findall(rf"[,;] ({NEW_TAGS}): ([^,]*)", heading), name


def test_queries_on_the_former_tags_keep_their_results(command, cases, tmp_path):
    journal = command("journal --authors").stdout
    (tmp_path / "new.journal").write_text(journal)
    (tmp_path / "old.journal").write_text(re.sub(rf"({NEW_TAGS}): [^,]*, ", "", journal))
    for query in (
        *("reference", "kind", "reversed-by", "recorded", "backdated", "after-lock", "author"),
        *("signer", f"signer={cases.listed[0]}", f"signer={cases.foreign[0]}", "kind=x"),
    ):
        old = hledger(tmp_path / "old.journal", f"tag:{query}")
        assert old == hledger(tmp_path / "new.journal", f"tag:{query}"), query
    capture = cases.entries["capture"].id
    assert {capture} == hledger(tmp_path / "new.journal", f"tag:hold-key={cases.listed[0]}")


def test_a_journal_without_authors_has_no_new_tag(command, cases):
    assert re.search(NEW_TAGS, command("journal").stdout) is None


def test_an_earlier_journal_ignores_later_changes(command, cases):
    index = cases.entries["unfrozen"].index
    journal = command(f"journal --authors --at-index {index}").stdout
    assert ["group-account"] == re.findall(r"group-\w+", journal)


def test_token_issue_warns_about_a_former_name(command, cases):
    first = command("token issue leaver --may read --json")
    assert "" == first.stderr
    assert first.document["name_reused"] is False
    for name in ("leaver", "old"):  # a token of the chain, and a token of the access file
        command(f"token revoke {name}")
        again = command(f"token issue {name} --may read --json")
        assert f"a former token was also named {name}" in again.stderr
        assert again.document["name_reused"] is True
