"""The Python verifier and the command line on short statement proofs."""

import asyncio
import json
import re
from unittest.mock import patch

import msgspec
import pytest

from bitnexus import ProofError
from bitnexus.cluster.errors import ExitCode
from bitnexus.node.proofs import disclosure
from bitnexus.node.proofs.anchor import Anchor
from bitnexus.node.proofs.make import DatedPeriod, StatementQuery
from bitnexus.node.protocol.input.operations import open_operation
from tests.browser.proof_cases import VECTORS
from tests.node.cli_stage import run
from tests.node.proofs.bank import Bank, lines, pay
from tests.node.proofs.payments_bank import by_date
from tests.node.proofs.short_cases import (
    RESERVING,
    short,
    tampered_short_proofs,
    true_period,
    vectors,
)
from tests.node.proofs.tampering import BACKDATED, DATED, INFLATED, LATE_COUNTS, NOVEMBER
from tests.support.own_cluster import trusting, verify_decision, verify_statement

TAMPERED = tampered_short_proofs()


def test_format_matches_its_vectors():
    assert json.loads((VECTORS / "short.json").read_text(encoding="utf-8")) == vectors()


@pytest.mark.parametrize("name", TAMPERED)
def test_tampered_proof_is_rejected(name):
    text, field = TAMPERED[name]
    with pytest.raises(ProofError) as caught:
        verify_statement(text, cluster_id=DATED.cluster_id)
    assert field == caught.value.field


@pytest.mark.parametrize(("kept_bytes", "hashed"), [(1 << 20, 2), (1_000, 4)])
def test_entries_that_alternate_between_blocks_hash_and_verify_each_block_once(
    monkeypatch, kept_bytes, hashed
):
    bank = Bank()
    bank.decide(**{name: open_operation(name, currency="EUR", floor=None) for name in ("ada", "b")})
    for block in "xy":
        days = (f"2025-11-{day:02}" for day in range(1, 21))
        bank.decide(**{block + day: pay(block + day, "b", "ada", "1", date=day) for day in days})
    query = StatementQuery("ada", len(bank.blocks), None, dates=DatedPeriod(*NOVEMBER))
    period, builder = true_period(bank, *NOVEMBER), bank.builder()
    monkeypatch.setattr(disclosure, "KEPT_TREE_BYTES", kept_bytes)
    with patch.object(disclosure, "_levels_of", wraps=disclosure._levels_of) as hash_block:
        pages = [asyncio.run(builder.short_statement(query, period)) for _ in range(2)]
    assert hashed == hash_block.call_count
    assert pages[0] == pages[1]
    with patch.object(
        Anchor, "check_block", autospec=True, side_effect=Anchor.check_block
    ) as check:
        assert 40 == len(verify_statement(msgspec.json.encode(pages[0])).entries)
    assert 2 == check.call_count
    page = msgspec.to_builtins(pages[0])
    page["blocks"][2]["signature"] = page["blocks"][1]["signature"]
    with pytest.raises(ProofError, match=r"blocks\[2\]"):
        verify_statement(lines([page]))


def test_whole_history_exposes_a_false_note_at_the_same_head():
    lie = {"opening": (5100, 0), "closing": (64800, 1200)}
    false = verify_statement(lines(short(DATED, *NOVEMBER, lie=lie)))
    true = verify_statement(lines(by_date(DATED, *NOVEMBER)))
    assert (true.head, ["node2"]) == (false.head, [one.name for one in false.attesters])
    assert (51, 50) == (false.opening_balance, true.opening_balance)


def test_highest_amounts_of_another_month_are_not_disclosed():
    (page,) = short(DATED, None, "2025-10-31")
    assert ("5000", "0") == (page["summary"]["highest"], page["summary"]["highest_held"])


@pytest.mark.parametrize("prove", [short, by_date])
def test_held_amount_that_was_never_recorded_causes_a_warning(prove):
    def warnings(*period):
        return verify_statement(lines(prove(RESERVING, *period, limit=2))).warnings

    assert "amount_never_reserved" not in warnings(None, "2025-11-20")
    for period in NOVEMBER, (None, None), ("2025-12-01", None):
        message = warnings(*period)["amount_never_reserved"]
        assert "never reserved 2500.00 EUR" in message
        assert "never above 500.00 EUR" in message


@pytest.mark.parametrize("prove", [short, by_date])
def test_command_shows_warnings_references_and_the_recorded_balance(tmp_path, prove):
    file, pages = tmp_path / "proof.jsonl", prove(INFLATED, *NOVEMBER, lock="lock", limit=2)
    file.write_text(lines(pages), encoding="utf-8")
    text = run("proof", "verify", file, trusting(file)).stdout
    assert "WARNING: The account never had a balance of 1500.00 EUR" in text
    assert "invoice-2" in text
    assert (prove is short) == ("Attested by 1 of 2 members (node2)" in text)
    found = run("proof", "verify", file, trusting(file), "--json").document
    assert ("0.37", 3) == (found["recorded_balance"], len(found["entries"]))
    assert (prove is short) == found["locked"]
    assert "never above 500.00 EUR" in found["warnings"]["balance_never_held"]
    file.write_text(lines(pages[:-1]), encoding="utf-8")
    truncated = run("proof", "verify", file, trusting(file))
    assert (ExitCode.VERIFY_FAILED, "") == (truncated.code, truncated.stdout)


@pytest.mark.parametrize("prove", [short, by_date])
@pytest.mark.parametrize("period", LATE_COUNTS)
def test_entries_that_were_recorded_late_are_counted(prove, period):
    warnings = verify_statement(lines(prove(BACKDATED, *period, limit=1))).warnings
    assert str(LATE_COUNTS[period]) == warnings.get("recorded_late", "0").split()[0]


@pytest.mark.parametrize(("day", "count"), [("2025-04-30", "2"), ("2025-11-02", "0"), (None, "0")])
def test_late_entries_before_the_day_of_a_balance_are_counted(day, count):
    warnings = verify_statement(lines(by_date(BACKDATED, None, day, balance_only=True))).warnings
    assert count == warnings.get("recorded_late", "0").split()[0]


@pytest.mark.parametrize("prove", [short, by_date])
def test_command_shows_that_a_month_was_recorded_later(tmp_path, prove):
    file = tmp_path / "march.jsonl"
    file.write_text(lines(prove(BACKDATED, "2025-03-01", "2025-03-31")), encoding="utf-8")
    result = run("proof", "verify", file, trusting(file))
    assert ExitCode.OK == result.code
    assert re.search(r"2025-03-28 +2025-12-17T\S+ +posted .* Salary", result.stdout)
    assert "authentic, but read the warnings" in result.stdout
    assert re.search("WARNING: 2 entries were recorded .* as late as 2025-12-17", result.stdout)


@pytest.mark.parametrize(("day", "codes"), [("2025-11-01", ["recorded_late"]), ("2025-11-02", [])])
def test_proof_of_one_transfer_warns_if_it_was_recorded_late(day, codes):
    assert codes == list(verify_decision(json.dumps(BACKDATED.decision(day))).warnings)


@pytest.mark.parametrize(("first", "balance_only"), [("2025-04-01", False), (None, True)])
def test_short_proof_without_the_late_entries_states_its_limit(tmp_path, first, balance_only):
    file = tmp_path / "april.jsonl"
    file.write_text(lines(short(BACKDATED, first, "2025-04-30", balance_only=balance_only)))
    assert "balance may be backdated" in " ".join(
        run("proof", "verify", file, trusting(file)).stdout.split()
    )


def test_command_lists_every_member_that_attested(tmp_path):
    (page,), (other,) = (short(DATED, *NOVEMBER, by=name) for name in ("node1", "node2"))
    page["head"] += other["head"].partition("\n\n")[2]
    page["summary"]["note"] += other["summary"]["note"].partition("\n\n")[2]
    (file := tmp_path / "proof.jsonl").write_text(lines([page]), encoding="utf-8")
    command = "proof", "verify", file, "--majority", "--cluster-id", page["cluster_id"]
    assert re.search(r"(?m)^attested by +node1, node2$", run(*command).stdout)
    assert "node1" == run(*command, "--json").document["attested_by"]
