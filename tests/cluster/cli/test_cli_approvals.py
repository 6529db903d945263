"""`journal --authors` shows originals, approvals and controls. `token issue` warns of reuse."""

import csv
import os
import re
import subprocess

import pytest

from tests.programs import require_program
from tests.support.approval_cases import Cases
from tests.support.seeded_approvals import seeded_cases

NEW_TAGS = "original|hold-key|unlisted-key|group-account|group-period"


@pytest.fixture(scope="module")
def cases(served, tmp_path_factory):
    return Cases(served, tmp_path_factory.mktemp("keys"))


def hledger(file, query):
    """Return the ids of the entries that a query selects."""
    words = [require_program("hledger"), "-f", file, "print", "-O", "csv", "--strict", query]
    text = subprocess.check_output(words, text=True, env=os.environ | {"LC_ALL": "C.UTF-8"})
    return {row["code"] for row in csv.DictReader(text.splitlines())}


def check_tags(journal, case, name):
    (heading,) = re.findall(rf".*\({case.entry.id}\).*", journal)
    tags = {
        "original": [case.entry.original] if case.entry.original else [],
        "hold-key": case.hold_keys,
        "unlisted-key": case.unlisted,
        "group-account": case.accounts,
        "group-period": case.periods,
    }
    expected = sorted((tag, value) for tag, values in tags.items() for value in values)
    assert expected == sorted(re.findall(rf"[,;] ({NEW_TAGS}): ([^,]*)", heading)), name


def test_each_entry_has_exactly_its_tags(command, cases):
    journal = command("journal --authors").stdout
    for name, case in cases.named.items():
        check_tags(journal, case, name)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.thorough) for n in (1, 2))]
)
def test_seeded_entries_have_the_tags_of_the_model(served, command, cases, tmp_path, seed):
    seeded = seeded_cases(served, tmp_path, seed, rounds=200)
    journal = command("journal --authors").stdout
    for case in seeded:
        check_tags(journal, case, case.entry)
    assert any(case.hold_keys and not case.unlisted for case in seeded)


def test_text_cannot_imitate_tags_and_prose_is_unchanged(served, command, cases, tmp_path):
    bank, ada, _ = served.open()
    prose = (
        "\u03c4\u03b9\u037e \u03bd\u03b1\u03b9",
        "\u7532\uff1b\u4e59\uff0c10:30",
        "\u05d0\u200f1",
        "\u7532 \uff1b\u4e59",
    )
    imitations = (
        "x\u037e signer: k",
        "x\uff0c author: k",
        "x\u202ek",
        "\u2067k",
    )
    with served.ledger() as ledger:
        ids = {
            text: ledger.transfer(bank, ada, "1", "EUR", memo=text, reference=text).id
            for text in (*prose, *imitations)
        }
    journal = command("journal --authors").stdout
    (tmp_path / "books.journal").write_text(journal)
    for text in prose:
        assert {ids[text]} == hledger(tmp_path / "books.journal", f"desc:^{text}$")
        assert {ids[text]} == hledger(tmp_path / "books.journal", f"tag:reference=^{text}$")
    for text in imitations:
        (heading,) = re.findall(rf".*\({ids[text]}\).*", journal)
        assert heading.isascii()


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
    captures = {case.entry.id for case in cases.named.values() if case.hold_keys == cases.listed}
    assert captures == hledger(tmp_path / "new.journal", f"tag:hold-key={cases.listed[0]}")


def test_a_journal_without_authors_has_no_new_tag(command, cases):
    assert re.search(NEW_TAGS, command("journal").stdout) is None


def test_an_earlier_journal_ignores_later_changes(command, cases):
    index = cases.named["increase of a group"].entry.index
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
