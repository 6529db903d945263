"""The sample data is reproducible, consistent, and full of edge cases."""

import hashlib
import json
import os
import subprocess
import sys
import unicodedata
import uuid
from collections import Counter
from decimal import Decimal
from itertools import islice, pairwise

import pytest

from tests.house_rules import ROOT
from tools import sample

COUNT = 5_000
GOLDEN_SHA256 = "046ce5d915e4be614d525bdde81cb51f51e5331f24b5818167e900dddcd9dde1"
"""The hash of the first 1,000 lines of seed 1. A change invalidates all figures measured on it."""


@pytest.fixture(scope="module")
def lines():
    return list(sample.transactions(COUNT, seed=7))


def run(*arguments, **variables):
    """The command line of the sample, with other environment variables."""
    return subprocess.run(
        [sys.executable, "-m", "tools.sample", *arguments],
        cwd=ROOT,
        env={**os.environ, **variables},
        capture_output=True,
        check=False,
    )


def test_the_same_seed_gives_the_same_bytes_in_every_process():
    """The data depends on neither the hash seed nor the locale."""
    arguments = ("--count", "300", "--seed", "3")
    plain = run(*arguments, PYTHONHASHSEED="1")
    other = run(*arguments, PYTHONHASHSEED="2", LC_ALL="C", PYTHONUTF8="0")

    assert (0, b"") == (plain.returncode, plain.stderr)
    assert plain.stdout == other.stdout
    assert 300 == len(plain.stdout.splitlines())


def test_the_bytes_of_seed_one_never_change():
    """This keeps figures comparable between versions."""
    text = b"".join(sample.encode(each) + b"\n" for each in sample.transactions(1_000, seed=1))

    assert hashlib.sha256(text).hexdigest() == GOLDEN_SHA256


def test_another_seed_gives_other_transactions():
    """Two seeds share no id, so their samples can go into one ledger."""
    first = {each["id"] for each in sample.transactions(1_000, seed=1)}
    second = {each["id"] for each in sample.transactions(1_000, seed=2)}

    assert set() == first & second


def test_a_longer_run_begins_with_the_shorter_one(lines):
    assert lines[:100] == list(islice(sample.transactions(10**9, seed=7), 100))


def test_a_file_holds_what_stdout_would(tmp_path):
    """`--output` writes the same bytes to a file, and nothing to stdout."""
    target = tmp_path / "sample.jsonl"
    written = run("--count", "50", "--output", str(target))

    assert (0, b"", b"") == (written.returncode, written.stdout, written.stderr)
    assert run("--count", "50").stdout == target.read_bytes()


def test_a_negative_count_is_refused():
    refused = run("--count", "-1")

    assert 2 == refused.returncode
    assert b"--count must not be negative" in refused.stderr


def test_ids_are_uuid7_and_rise(lines):
    """RFC 9562 section 5.7: version 7, the standard variant, and ordered by time."""
    ids = [uuid.UUID(each["id"]) for each in lines]

    assert {7} == {each.version for each in ids}
    assert {uuid.RFC_4122} == {each.variant for each in ids}
    assert all(earlier.bytes < later.bytes for earlier, later in pairwise(ids))


def test_every_kind_is_there(lines):
    """Each kind makes up more than 2 % of the lines."""
    kinds = Counter(line["kind"] for line in lines)

    assert {"deposit", "transfer", "withdrawal", "reversal"} == set(kinds)
    assert min(kinds.values()) > COUNT // 50


def test_activity_is_heavy_tailed(lines):
    """With Zipf's law over 2,000 accounts, the busiest has one line in eight and most have few."""
    activity = [count for _, count in Counter(line["user_id"] for line in lines).most_common()]

    assert 0.08 < activity[0] / COUNT < 0.2
    assert len(activity) > 500
    assert activity[len(activity) // 2] <= 3


def test_payloads_keep_their_bounds(lines):
    """Payloads have 50 bytes to 4 KB of JSON. Most are small, and some are near the limit."""
    sizes = sorted(len(sample.encode(line["payload"])) for line in lines)

    assert sample.MIN_PAYLOAD_BYTES <= sizes[0]
    assert 3_500 < sizes[-1] <= sample.MAX_PAYLOAD_BYTES
    assert sizes[len(sizes) // 2] < 300


def test_text_is_awkward_but_legal(lines):
    """Text has many scripts, emoji, marks and controls, but no NUL, which PostgreSQL rejects."""
    text = "".join(sample.encode(line).decode() + line["payload"].get("memo", "") for line in lines)
    scripts = {unicodedata.name(letter, "").split()[0] for letter in set(text) if letter.isalpha()}

    assert {"LATIN", "GREEK", "CYRILLIC", "ARABIC", "HEBREW", "CJK", "THAI"} <= scripts
    assert any(unicodedata.combining(letter) for letter in text)
    assert any(ord(letter) > 0xFFFF for letter in text)
    assert "\n" in text
    assert "\0" not in text
    assert not unicodedata.is_normalized("NFC", text)


def test_some_amounts_are_beyond_floats():
    """A reader that converts amounts to floats loses a cent."""
    amounts = [Decimal(line["payload"]["amount"]) for line in sample.transactions(2_000, seed=1)]

    assert any(round(Decimal(float(amount)), 2) != amount for amount in amounts)


def test_money_out_is_negative_and_a_reversal_cancels_its_original(lines):
    amounts = {line["id"]: Decimal(line["payload"]["amount"]) for line in lines}
    for line in lines:
        if line["kind"] == "reversal":
            assert 0 == amounts[line["id"]] + amounts[line["payload"]["reverses"]]
        else:
            assert (line["kind"] == "deposit") == (amounts[line["id"]] > 0)


def test_each_line_is_json_that_reads_back(lines):
    for line in lines:
        encoded = sample.encode(line)
        assert b"\n" not in encoded
        assert line == json.loads(encoded)
        assert ["id", "user_id", "kind", "payload"] == list(line)
