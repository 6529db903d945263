"""Exports of chains with accounts: their lines, their verification, and their import."""

import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.offline import export as export_module
from bitnexus.cluster.offline.export import What
from bitnexus.cluster.offline.export_audit import ExportFaultError, audit_export
from tests.node.archive_stage import export_blocks, json_lines, proof_format
from tests.storage.bank import ANN, BALANCES, BEN, EVE, Bank, replaced_in, signed
from tests.storage.builders import make_transaction

each_kind = pytest.mark.parametrize("what", list(What))


@pytest.fixture
def bank():
    bank = Bank()
    bank.trade()
    return bank


@pytest.fixture
def file(tmp_path):
    return tmp_path / "export.jsonl"


@each_kind
def test_an_export_is_verified_and_shows_the_balances(bank, file, what):
    assert 1 == export_blocks(bank.chain, file, what)[1]
    proved = audit_export(file, cluster_id=bank.genesis.hash)
    assert bank.chain[-1].hash == proved.tally.block_hash
    assert "bitnexus-export/2" == proof_format(file)
    lines = json_lines(file)
    decisions = [line["decision"] for line in lines if "decision" in line]
    decisions += [one for line in lines for one in line.get("decisions", ())]
    results = [result for one in decisions for result in one["results"] if "balance" in result]
    balances = {result["account"]: result["balance"] for result in results}
    assert {name: str(balance) for name, balance in BALANCES.items()} == balances
    declined = next(one for one in decisions if one["terms"].get("reference") == "order-18")
    assert ("transfer", "insufficient_funds") == (declined["operation"], declined["verdict"])
    posting = {"account": "ada", "amount": "-500", "currency": "EUR"}
    assert posting == declined["terms"]["postings"][0]
    assert [{"account": "ada", "available": "60.01", "last": None}] == declined["results"]
    records = [one for line in lines for one in line.get("transactions", [line]) if "kind" in one]
    assert ["deposit", "deposit", "shipped", "deposit"] == [one["kind"] for one in records[1:]]


@each_kind
@pytest.mark.parametrize("secret", [None, bytes(32)])
def test_a_resumed_export_changes_its_format_at_the_switch(bank, file, what, secret, monkeypatch):
    if secret is not None:  # authentic marks need no verification of the existing lines
        monkeypatch.setattr(export_module, "audit_export", None)
    for block in bank.chain:
        export_blocks(bank.chain[: block.index + 1], file, what, secret=secret)
        assert f"bitnexus-export/{1 if block.index < 2 else 2}" == proof_format(file)
        assert block.hash == audit_export(file).tally.block_hash
    export_blocks(bank.chain, whole := file.with_name("whole.jsonl"), what)
    assert whole.read_bytes() == file.read_bytes()


@each_kind
def test_a_changed_readable_field_is_found(bank, file, what, monkeypatch):
    """The proof's checksums are no defence, because a forger writes them too."""
    honest = export_module.lines_of
    monkeypatch.setattr(
        export_module,
        "lines_of",
        lambda *given: [line.replace(b'"39.99"', b'"99.99"') for line in honest(*given)],
    )
    export_blocks(bank.chain, file, what)
    with pytest.raises(ExportFaultError, match=r"block 4: the field .* does not match the block"):
        audit_export(file)


@each_kind
def test_a_wrong_balance_that_a_member_signed_is_found(bank, file, what):
    (decision,) = bank.decided(bank.transfer("ada", "shop", "1"))
    bank.seal([replaced_in(decision, "4299", "9299")])
    export_blocks(bank.chain, file, what)
    with pytest.raises(ExportFaultError, match="block 8: decision: transaction 0: results: differ"):
        audit_export(file)


@each_kind
def test_an_export_shows_signers_and_keys(file, what):
    export_blocks(Bank().trade_signed(), file, what)
    assert 8 == audit_export(file).tally.through
    lines = [line for line in json_lines(file) if line["index"] == 8]
    decisions = lines[0].get("decisions") or [line["decision"] for line in lines]
    signers = [[], [BEN, ANN], [], [ANN, EVE], [EVE], [ANN], [], [EVE]]
    assert signers == [one["signers"] for one in decisions]
    opening, *_, removal = decisions
    for fields in (opening["terms"], opening["results"][0]):
        assert ([BEN, ANN], 2) == (fields["keys"], fields["threshold"])
    assert ([], None) == (removal["terms"]["keys"], removal["results"][0].get("keys"))
    records = [one for line in lines for one in line.get("transactions", [line]) if "kind" in one]
    assert ["notary", "parcel"] == [one["user_id"] for one in records]


@each_kind
def test_a_signature_for_another_cluster_is_found(bank, file, what):
    bank.decide(signed(bytes(32), bank.transfer("ada", "shop", "1"), ANN))
    export_blocks(bank.chain, file, what)
    with pytest.raises(ExportFaultError, match=f"block 8: .*signature of key {ANN} is not valid"):
        audit_export(file)


@each_kind
def test_a_chain_with_a_duplicate_id_is_exported_and_resumed(file, what):
    bank, duplicates = Bank(), []
    twice = make_transaction(bank.random)
    for transaction in (twice, twice, make_transaction(bank.random)):
        bank.seal([transaction])
    export_blocks(bank.chain[:3], file, what, on_duplicate=duplicates.append)
    assert [2] == [one.index for one in duplicates]
    assert 1 == export_blocks(bank.chain, file, what)[0]
    with pytest.raises(ExportFaultError, match=r"block 2: transaction 0: id: .* is already in"):
        audit_export(file)


@each_kind
def test_an_export_with_account_operations_is_not_imported(bank, file, what, submit):
    export_blocks(bank.chain, file, what)
    refused = submit(file)
    assert ExitCode.INPUT == refused.code
    assert "the export holds account operations" in refused.stderr
    export_blocks(bank.chain[:3], plain := file.with_name("plain.jsonl"), what)
    imported = submit(plain)
    assert 0 == imported.code
    assert "already" not in imported.stdout + imported.stderr


@each_kind
def test_conditional_and_signed_records_are_imported_as_plain_records(file, what, submit):
    bank = Bank()
    bank.switch()
    bank.decide(bank.conditional("order", None), bank.conditional("order", None))
    bank.decide(signed(bank.genesis.hash, make_transaction(bank.random, user_id="notary"), ANN))
    export_blocks(bank.chain, file, what)
    result = submit(file, "--dry-run", "--json")
    assert 0 == result.code, result.stderr
    assert 1 == result.stdout.count('"shipped"') == result.stdout.count('"notary"')
