"""A proof warns if its period changed after a lock had covered it."""

import json
from contextlib import suppress

import pytest

from bitnexus import ProofError
from bitnexus.testing import MemoryLedger
from tests.browser.proof_cases import VECTORS
from tests.node.cli_stage import run
from tests.node.proofs.reopenings import generated, holders_edits
from tests.node.proofs.short_cases import reopened_vectors
from tests.support.own_cluster import trusting, verify_statement

SEEDS = [0, 1, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(2, 40))]
CAVEAT = "cannot show that a period is closed, or that it stayed closed"


@pytest.fixture(scope="module")
def adjusted():
    """One group reopens Ada's December, debits her and locks it again. Bob is not affected."""
    with MemoryLedger() as ledger:
        for name in ("ada", "bob", "fees"):
            ledger.open_account(name, currency="EUR", floor=None)
        ledger.transfer("bob", "ada", "1000", "EUR", date="2025-12-01")
        ledger.lock_period("2025-12-31")
        with ledger.atomic() as group:
            group.lock_period(None)
            group.transfer("ada", "fees", "700", "EUR", date="2025-12-31")
            group.lock_period("2025-12-31")
        ledger.lock_period("2026-01-31")
        ledger.transfer("bob", "ada", "1", "EUR", date="2026-02-01")
        yield ledger


def prove(ledger, short, name="ada", since="2025-12-01", until="2025-12-31"):
    return ledger.statement_proof(name, since=since, until=until, by="date", short=short)


def test_format_matches_its_vectors():
    assert json.loads((VECTORS / "reopened.json").read_text(encoding="utf-8")) == reopened_vectors()


@pytest.mark.parametrize("seed", SEEDS)
def test_warning_equals_the_oracle_and_other_proofs_keep_their_format(seed):
    _, samples = generated(seed)
    for proved, warning in samples:
        assert warning == proved.warnings.get("changed_after_lock")
        version = (4 if warning else 2) + proved.short
        assert f'"format":"bitnexus-statement/{version}"'.encode() in proved.document
        assert bool(warning) == (b"first_lock" in proved.document)


def test_quick_seeds_have_whole_partial_and_no_changes():
    warnings = [warning for seed in SEEDS[:2] for _, warning in generated(seed)[1]]
    assert {None, "was", "up"} == {warning and warning.split()[2] for warning in warnings}


@pytest.mark.parametrize("short", [True, False])
def test_adjusted_month_warns_and_no_other_proof_does(adjusted, short):
    proved = prove(adjusted, short)
    assert short == proved.locked
    assert "The period was first closed" in proved.warnings["changed_after_lock"]
    assert "changed_after_lock" not in prove(adjusted, short, "bob").warnings
    january = prove(adjusted, short, since="2026-01-01", until="2026-01-31")
    assert "changed_after_lock" not in january.warnings


@pytest.mark.parametrize("short", [True, False])
def test_longer_period_does_not_hide_the_change(adjusted, short):
    warning = prove(adjusted, short, until="2026-01-31").warnings["changed_after_lock"]
    assert warning.startswith("The period up to 2025-12-31 was first closed")


def verdicts(proved):
    found = {}
    for name, text in holders_edits(proved).items():
        try:
            found[name] = "changed_after_lock" in verify_statement(text).warnings
        except ProofError as error:
            found[name] = error.field
    return found


def test_no_edit_removes_the_warning_from_a_short_proof(adjusted):
    assert {
        "removed": "format",
        "relabelled": "format",
        "removed and relabelled": "summary.note",
        "null": "$",
        "without its result": "booking.first_lock",
        "undated balance": "summary.note",
        "newest lock": "summary.note",
        "newest lock without an end": "summary.note",
    } == verdicts(prove(adjusted, short=True))


def test_whole_history_warns_only_if_its_entries_follow_its_first_lock(adjusted):
    assert {
        "removed": "format",
        "relabelled": "format",
        "removed and relabelled": False,
        "null": "$",
        "without its result": "booking.first_lock",
        "undated balance": False,
        "newest lock": False,
        "newest lock without an end": False,
    } == verdicts(prove(adjusted, short=False))


@pytest.mark.parametrize("seed", SEEDS)
def test_no_edit_of_a_changed_period_is_locked_without_the_warning(seed):
    changed = [proved for proved, warning in generated(seed)[1] if warning]
    for text in (text for proved in changed for text in holders_edits(proved).values()):
        with suppress(ProofError):
            edited = verify_statement(text)
            assert not edited.locked or "changed_after_lock" in edited.warnings


def test_command_prints_the_warning_or_what_a_whole_history_cannot_show(adjusted, tmp_path):
    file = tmp_path / "proof.jsonl"
    for short in (True, False):
        proved = prove(adjusted, short)
        file.write_bytes(proved.document)
        result = run("proof", "verify", file, trusting(file))
        assert 0 == result.code
        assert f"WARNING: {proved.warnings['changed_after_lock']}" in result.stdout
        assert short == (CAVEAT not in result.stdout)
        assert (
            proved.warnings
            == run("proof", "verify", file, trusting(file), "--json").document["warnings"]
        )
    file.write_text(holders_edits(proved)["removed and relabelled"], encoding="utf-8")
    assert CAVEAT in run("proof", "verify", file, trusting(file)).stdout
